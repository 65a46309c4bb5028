"""Decide how far the cluster's feature level may rise, given the members' versions and their ``hold_level``.

A node states its hold in Hello, apart from the level that it supports. A hold therefore never decides whether a link is
accepted, and needs no log entry: the level rises only while every member is linked.
"""

from collections.abc import Collection
from typing import Final

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.inputs import Identity
from txvbcast.core.base.membership_table import MembershipTable
from txvbcast.wire.messages import LEVEL, LEVEL_MIN, MembersEntry

#: The lowest ``hold_level`` that has an effect. Nodes of 0.14.0 can be held there, and no master may override them. It
#: can rise to ``LEVEL_MIN`` once that release is no longer a peer.
HOLD_MIN: Final = 16


def is_in_force(hold_level: int, level: int) -> bool:
    """Return whether a hold limits a cluster at ``level``. A level never falls."""
    return hold_level >= max(level, HOLD_MIN)


def permitted_level(level: int, identities: Collection[Identity]) -> int:
    """Return the highest level that these members support and permit, in a cluster that is at ``level``."""
    holds = (each.hold_level for each in identities if each.hold_level and is_in_force(each.hold_level, level))
    return min(LEVEL, *(each.level for each in identities), *holds)


def prevents_writes(hold_level: int, level: int) -> bool:
    """Return whether a hold keeps a cluster at ``level`` from reaching ``LEVEL_MIN``."""
    return hold_level < LEVEL_MIN and is_in_force(hold_level, level)


def wait_reason(level: int, context: ReplicaContext) -> str:
    """Explain what keeps a log at ``level``, which is below ``LEVEL_MIN``, and how the operator ends that."""
    reason = f"this node takes no writes until the cluster's log rises from feature level {level} to {LEVEL_MIN}"
    holds = {context.me: context.config.hold_level} | {peer: each.hold_level for peer, each in context.links.items()}
    holders = [f"node {k}" for k, hold in sorted(holds.items()) if hold and prevents_writes(hold, level)]
    missing = [f"node {peer}" for peer in sorted(context.others) if peer not in context.links]
    if missing:
        reason += f", which needs every member: upgrade and start, or remove, {' and '.join(missing)}"
    if holders:
        reason += f"; remove hold_level on {' and '.join(holders)}, and run 'vbcast reload' there"
    return reason if missing or holders else f"{reason}, which needs a master that is connected to every member"


def evened_levels(table: MembershipTable) -> MembersEntry | None:
    """Return a log entry that lowers each member's row to the cluster's level, or None if no row is above it.

    A master of 0.13.0 records the level that a member supports, whatever its hold. The cluster's level is that of the
    lowest row, so it would then rise with the removal of one member.
    """
    level = table.level
    rows = tuple(member.row(level=level) for member in table.members if member.level > level)
    return MembersEntry(rows, reason=f"all members stay at feature level {level} for now") if rows else None
