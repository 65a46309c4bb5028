"""Select the members that take part in actions. Such a member is called a host."""

from __future__ import annotations

from txvbcast.core.membership_table import Member
from txvbcast.node.driver import Driver
from txvbcast.wire.messages import Role, Standing


def all_hosts(driver: Driver) -> dict[int, Member]:
    """Return the members other than witnesses, by node ID, according to the applied log."""
    members = driver.replica.journal.applied_table.members
    return {member.node_id: member for member in members if member.role is not Role.WITNESS}


def present_hosts(driver: Driver) -> tuple[int, ...]:
    """Return the IDs of the hosts whose standing is normal. Only they are waited for."""
    return tuple(node_id for node_id, member in all_hosts(driver).items() if member.standing is Standing.NORMAL)
