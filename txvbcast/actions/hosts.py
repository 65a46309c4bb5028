"""Select the members that take part in actions. Such a member is called a host."""

from collections.abc import Iterable

from txvbcast.core.base.membership_table import Member
from txvbcast.node.driver import Driver
from txvbcast.wire.actions import NO_RESULT, HostAlarm
from txvbcast.wire.messages import Role, Standing


def all_hosts(driver: Driver) -> dict[int, Member]:
    """Return the members other than witnesses, by node ID, according to the applied log."""
    members = driver.view.dispatched_table.members
    return {member.node_id: member for member in members if member.role is not Role.WITNESS}


def present_hosts(driver: Driver) -> tuple[int, ...]:
    """Return the IDs of the hosts whose standing is normal. Only they are waited for."""
    return tuple(node_id for node_id, member in all_hosts(driver).items() if member.standing is Standing.NORMAL)


def former_alarms(driver: Driver, alarms: Iterable[HostAlarm]) -> list[HostAlarm]:
    """Return the alarms of former hosts that are still reported, because their machines may rejoin under new IDs.

    A restore or a forced quorum removes hosts that are still in use, whereas an operator's removal ends the report.
    The membership table cannot tell the two apart once it has the record of a forced quorum, so then all are reported.
    """
    table, hosts = driver.view.dispatched_table, all_hosts(driver)
    retired = () if table.records else (*table.removed, *(member.node_id for member in table.members))
    former = (alarm for alarm in alarms if alarm.node_id not in hosts)
    return [alarm for alarm in former if alarm.problem == NO_RESULT or alarm.node_id not in retired]
