"""Validate the Hello messages that two nodes exchange at the start of a link.

Both sides call :func:`check_hello`. A side that finds a problem sends the reason and closes the connection.
"""

import hashlib
from itertools import zip_longest
from typing import Final

import msgspec

from txvbcast.wire.messages import Hello, MemberLine

_QUOTED_CHARS_MAX: Final = 80


def members_digest(lines: tuple[MemberLine, ...]) -> str:
    """Return the SHA-256 of a member list as 64 lower-case hex digits. The order of the members is irrelevant."""
    rows = [_order(line) for line in _sorted(lines)]
    return hashlib.sha256(msgspec.msgpack.encode(rows)).hexdigest()


def certified_cluster_id(hello: Hello) -> str:
    """Return the cluster ID that the certificate of the sender of ``hello`` must name, which has no generation."""
    return hello.cluster_id.removesuffix(f"/{hello.generation}") if hello.generation else hello.cluster_id


def difference(
    ours: tuple[MemberLine, ...], theirs: tuple[MemberLine, ...], here: str = "here", there: str = "there"
) -> str | None:
    """Describe the first difference between two member lists, in node ID order. Return None if they are equal.

    :param here: the phrase for the origin of ``ours`` in the description.
    :param there: the phrase for the origin of ``theirs``.
    """
    for one, other in zip_longest(_sorted(ours), _sorted(theirs)):
        if one == other:
            continue
        if one is not None and other is not None and one.id == other.id:
            return _changed(one, other, here, there)
        first = min((line for line in (one, other) if line is not None), key=_order)
        return _missing(first, here, there) if first is one else _missing(first, there, here)
    return None


def check_hello(ours: Hello, theirs: Hello) -> str | None:
    """Return a human-readable reason for rejecting the link, or None if the two Hello messages are compatible."""
    if theirs.version_max < ours.version_min or ours.version_max < theirs.version_min:
        return (
            f"no common protocol version: node {ours.node_id} supports {ours.version_min} to {ours.version_max}, "
            f"node {theirs.node_id} supports {theirs.version_min} to {theirs.version_max}"
        )
    reason = _check_cluster(ours, theirs) or _check_sender(ours, theirs)
    if reason or ours.names_members or theirs.names_members:
        return reason  # the log defines the members, so either side's list may be outdated
    return _check_members(ours, theirs)


def is_other_generation(ours: Hello, theirs: Hello) -> bool:
    """Return whether two nodes have the same cluster ID, but a recovery has separated them."""
    return ours.cluster_id != theirs.cluster_id and certified_cluster_id(ours) == certified_cluster_id(theirs)


def _check_cluster(ours: Hello, theirs: Hello) -> str | None:
    if is_other_generation(ours, theirs):
        return (
            f"the cluster generation differs: {ours.generation or 0} at node {ours.node_id}, {theirs.generation or 0} "
            f"at node {theirs.node_id}; stop the nodes that remain from before a restore or a forced quorum"
        )
    for what, one, other in (
        ("id", ours.cluster_id, theirs.cluster_id),
        ("name", ours.cluster_name, theirs.cluster_name),
    ):
        if one != other:
            return (
                f"the cluster {what} differs: {_quoted(one)} at node {ours.node_id}, "
                f"{_quoted(other)} at node {theirs.node_id}"
            )
    return None


def _check_sender(ours: Hello, theirs: Hello) -> str | None:
    if theirs.node_id == ours.node_id:
        return f"both sides claim to be node {ours.node_id}: give each node its own id"
    if theirs.members_digest != members_digest(theirs.members):
        return f"the member list of node {theirs.node_id} does not match its digest"
    return None


def _check_members(ours: Hello, theirs: Hello) -> str | None:
    if theirs.node_id not in (line.id for line in ours.members):
        return f"node {theirs.node_id} is not in the member list of node {ours.node_id}"
    found = difference(ours.members, theirs.members, f"at node {ours.node_id}", f"at node {theirs.node_id}")
    return None if found is None else f"the member lists differ: {found}"


def _changed(one: MemberLine, other: MemberLine, here: str, there: str) -> str:
    if one.name != other.name:
        return f"member {one.id} is named {_quoted(one.name)} {here} but {_quoted(other.name)} {there}"
    return f"member {one.id} has the peer address {_quoted(one.peer)} {here} but {_quoted(other.peer)} {there}"


def _missing(line: MemberLine, where: str, not_where: str) -> str:
    return f"member {line.id} ({_quoted(line.name)}, {_quoted(line.peer)}) is listed {where} but not {not_where}"


def _sorted(lines: tuple[MemberLine, ...]) -> list[MemberLine]:
    return sorted(lines, key=_order)


def _order(line: MemberLine) -> tuple[int, str, str]:
    return (line.id, line.name, line.peer)


def _quoted(text: str) -> str:
    """Truncate and quote a peer's string, so that its control characters cannot reach a log."""
    return repr(text if len(text) <= _QUOTED_CHARS_MAX else f"{text[:_QUOTED_CHARS_MAX]}...")
