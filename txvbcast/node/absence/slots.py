"""Decide when a deferrable VM change may proceed, given the other members' absences.

A change with ``during_copies`` takes turns with others of its sort, but does not wait for a responsive member that is
only being copied. The master cannot confirm it then, so the log order alone releases it.

If two members announce simultaneously, the log order decides. At the caller's deadline, the change either proceeds or
is refused, as the caller has chosen.
"""

from collections.abc import Iterable

from txvbcast.config.units import format_duration
from txvbcast.core.base.membership_table import Member, is_quorum
from txvbcast.core.base.notice import Notice
from txvbcast.core.view import ReplicaView
from txvbcast.wire.messages import Standing


def refusal(view: ReplicaView, member: int, notice: Notice) -> str:
    """Return why the cluster cannot tolerate a member's absence now, or an empty string if it can."""
    master, max_s = view.master, view.config.inactivity.max_s
    if not master:
        return "no master is known, so the absence cannot be checked"
    if master != member and not _is_usable_master(view, notice):
        return f"the master, node {master}, is absent, and no member has taken over"
    if notice.expected_s is not None and notice.expected_s > max_s:
        expected, longest = format_duration(notice.expected_s), format_duration(max_s)
        return f"{expected} is longer than inactivity.max ({longest}), the limit for an absence"
    unsafe = view.unsafe_without(member)
    if unsafe and not _others_can_commit(view, member, notice):
        return unsafe
    absent = [
        _describe(other, view.standing_of(other), view.absence_kind_of(other))
        for other in view.member_ids
        if other != member
        and view.standing_of(other) in (Standing.INACTIVE, Standing.CATCHING_UP)
        and _occupies_slot(view.table[other], notice)
    ]
    return _slots_full(view, absent)


def came_before(view: ReplicaView, member: int, notice: Notice, unsafe: str) -> str:
    """Return why an announced change must give way to absences that the log has before it, or an empty string.

    :param unsafe: the master's reason for not confirming the change, if it has given one.
    """
    own = view.table[member]
    position = _position(own) if own.standing is Standing.INACTIVE else view.tail + 1
    others = [each for each in view.table.members if each is not own and each.standing is Standing.INACTIVE]
    later = [each.node_id for each in others if _position(each) >= position]
    if unsafe and not _others_can_commit(view, member, notice, later):
        return unsafe
    before = [each for each in others if each.node_id not in later and _occupies_slot(each, notice)]
    return _slots_full(view, [_describe(each.node_id, each.standing, each.kind) for each in before])


def has_turn(view: ReplicaView, member: int, notice: Notice) -> bool:
    """Return whether an announced change that was reported as unsafe, and need not be withdrawn, may proceed."""
    is_recorded = view.is_absence_applied(member) and holds_slot(view, member, notice)
    return is_recorded and _is_usable_master(view, notice) and _others_can_commit(view, member, notice)


def holds_slot(view: ReplicaView, member: int, notice: Notice) -> bool:
    """Return whether the applied log makes other changes like ``notice`` wait for ``member``.

    Two proxies can choose the same key at once, and the log then has only one announcement's traits at first.
    """
    return _occupies_slot(view.dispatched_table[member], notice)


def _is_usable_master(view: ReplicaView, notice: Notice) -> bool:
    if view.standing_of(view.master) is Standing.INACTIVE:
        return notice.policy.during_copies and view.table[view.master].is_copying
    return bool(view.master)


def _others_can_commit(view: ReplicaView, member: int, notice: Notice, also: Iterable[int] = ()) -> bool:
    """Return whether a quorum runs without ``member``, for a change that may count on members that are being copied."""
    table = view.table
    copying = [each.node_id for each in table.members if each.is_copying]
    running = {*table.normal, *copying, *also}.intersection(table.voters) - {member}
    return (
        notice.policy.during_copies and bool(copying) and is_quorum(table.voters, running) and table.can_lead(running)
    )


def _occupies_slot(other: Member, notice: Notice) -> bool:
    if notice.policy.during_copies and other.traits and other.traits.copying:
        return notice.policy.copying and other.traits.has_turn  # deferrable copies take turns among themselves
    return True


def _position(member: Member) -> int:
    return member.traits_since or member.since


def _slots_full(view: ReplicaView, absent: list[str]) -> str:
    at_once = view.config.inactivity.at_once
    if len(absent) < at_once:
        return ""
    return f"{', '.join(absent)}; inactivity.at_once allows only {at_once} absent at a time"


def _describe(member: int, standing: Standing, kind: str) -> str:
    return f"node {member} is {standing.value}" + (f" ({kind})" if kind else "")
