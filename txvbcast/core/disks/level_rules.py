"""Decide how far the cluster's feature level may rise, given the members' versions and their ``hold_level``.

A node states its hold in Hello, apart from the level that it supports. A hold therefore never decides whether a link is
accepted, and needs no log entry: the level rises only while every member is linked.
"""

from collections.abc import Collection

from txvbcast.core.base.inputs import Identity
from txvbcast.core.base.membership_table import MembershipTable
from txvbcast.wire.messages import LEVEL, LEVEL_MIN, MembersEntry


def is_in_force(hold_level: int, level: int) -> bool:
    """Return whether a hold limits a cluster at ``level``. A level never falls, and writes need ``LEVEL_MIN``."""
    return hold_level >= max(level, LEVEL_MIN)


def permitted_level(level: int, identities: Collection[Identity]) -> int:
    """Return the highest level that these members support and permit, in a cluster that is at ``level``."""
    holds = (each.hold_level for each in identities if each.hold_level and is_in_force(each.hold_level, level))
    return min(LEVEL, *(each.level for each in identities), *holds)


def evened_levels(table: MembershipTable) -> MembersEntry | None:
    """Return a log entry that lowers each member's row to the cluster's level, or None if no row is above it.

    A master of 0.13.0 records the level that a member supports, whatever its hold. The cluster's level is that of the
    lowest row, so it would then rise with the removal of one member.
    """
    level = table.level
    rows = tuple(member.row(level=level) for member in table.members if member.level > level)
    return MembersEntry(rows, reason=f"all members stay at feature level {level} for now") if rows else None
