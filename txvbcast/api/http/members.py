"""What HTTP clients say of members, as the core understands it."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from txvbcast.api.http.problems import bad_field
from txvbcast.config.addresses import is_wildcard, parse_address
from txvbcast.config.validation import check_name
from txvbcast.wire.messages import NODE_ID_MAX, ChangeMember, MemberChange, Role

MemberId = Annotated[int, msgspec.Meta(ge=1, le=NODE_ID_MAX)]


class MemberBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/members."""

    node_id: MemberId
    peer: str
    name: str = ""
    role: Role = Role.MEMBER


class AddressBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """PATCH /v1/members/ID."""

    peer: str


class NoBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The path says everything."""


def addition(body: MemberBody) -> ChangeMember:
    """A new member.

    :raises Problem: its name or address cannot be used.
    """
    name = body.name or f"node{body.node_id}"
    try:
        check_name(name)
    except ValueError as error:
        raise bad_field("name", str(error)) from error
    return ChangeMember(MemberChange.ADD, body.node_id, name, _address(body.peer), body.role)


def relocation(member: int, body: AddressBody) -> ChangeMember:
    """Another address of a member.

    :raises Problem: it cannot be used.
    """
    return ChangeMember(MemberChange.SET_ADDRESS, member, peer=_address(body.peer))


def _address(text: str) -> str:
    try:
        address = parse_address(text)
    except ValueError as error:
        raise bad_field("peer", str(error)) from error
    if is_wildcard(address.host):
        raise bad_field("peer", f"the others cannot connect to {text}: name the machine's own address")
    return str(address)


def listed(status: dict[str, Any]) -> dict[str, Any]:
    """Who the members are, as somebody has to know who wants to join."""
    facts = ("node_id", "name", "peer", "role", "has_joined")
    members = [{name: member[name] for name in facts} for member in status["members"]]
    return {"cluster": status["cluster"], "cluster_id": status["cluster_id"], "members": members} | {
        name: status[name] for name in ("removed", "level", "heartbeat_interval_ms", "heartbeat_timeout_ms")
    }
