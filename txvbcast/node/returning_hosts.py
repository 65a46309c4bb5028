"""Choose the ID and the name of a host that joins a restored cluster.

Watchers and leaders refer to a member by its name, so a host at the address of a member of the backup gets that name
back. It does not get the ID, because the old member's certificate names that ID, and its key may be lost. Permissions
and hooks refer to IDs, and follow the name through :func:`former_id`.
"""

import itertools

from txvbcast.core.base.former_members import FormerMember
from txvbcast.core.base.membership_table import MembershipTable
from txvbcast.wire.limits import NODE_ID_MAX


def awaited(table: MembershipTable) -> list[FormerMember]:
    """Return the former members whose hosts can still get their names back."""
    names = {member.name for member in table.members}
    return [each for each in table.former if not each.has_returned and each.name not in names]


def reserved(table: MembershipTable) -> tuple[FormerMember, ...]:
    """Return the former members whose IDs and names no other host gets by default.

    There are none until a member has a former address, so that a cluster on new hosts is numbered from 1.
    """
    is_matched = (
        each.has_returned or any(each.is_at(member.peer) for member in table.members) for each in table.former
    )
    return table.former if any(is_matched) else ()


def name_for(table: MembershipTable, peer: str, node_id: int) -> str:
    """Return the name of a new member."""
    former = _awaited_at(table, peer)
    return _default_name(node_id) if former is None else former.name


def id_for(table: MembershipTable, peer: str, invited_id: int, highest_invited: int) -> int:
    """Return the ID of a new member whose invitation leaves the ID open.

    :param invited_id: the ID that the invitation has for now.
    :param highest_invited: the highest ID of any invitation.
    """
    if not table.former:
        return invited_id
    used = {*table.removed, *(member.node_id for member in table.members)}
    former = _awaited_at(table, peer)
    others = reserved(table) if former is None else table.former
    ids = {each.node_id for each in others}
    names = {member.name for member in table.members} | {each.name for each in others}
    unused = range(max(highest_invited, *used, *ids) + 1, NODE_ID_MAX + 1)
    free = (each for each in itertools.chain([invited_id], unused) if each not in ids)
    return next((each for each in free if former is not None or _default_name(each) not in names), invited_id)


def former_id(table: MembershipTable, node_id: int) -> int:
    """Return the ID by which the backup's permissions and hooks refer to a member, which is usually its own.

    An ID that now belongs to a member with a former name refers only to that member.
    """
    ids = {each.name: each.node_id for each in table.former}
    found = ids.get(table[node_id].name, node_id)
    return node_id if table[found].name in ids else found


def _awaited_at(table: MembershipTable, peer: str) -> FormerMember | None:
    return next((each for each in awaited(table) if each.is_at(peer)), None)


def _default_name(node_id: int) -> str:
    return f"node{node_id}"
