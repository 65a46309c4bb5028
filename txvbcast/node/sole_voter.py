"""Warn when a cluster that was built to survive the loss of a machine depends on a single voter."""

import attrs
from twisted.logger import Logger

from txvbcast.core.base.membership_table import MembershipTable
from txvbcast.wire.messages import Role

log = Logger()


@attrs.define
class SoleVoterWarning:
    """Logs a warning each time that three or more members, not counting learners, are down to one voter.

    :ivar table: the membership table that was checked last.
    """

    table: MembershipTable | None = None
    _voter: int | None = None

    def check(self, table: MembershipTable) -> None:
        """Check a new membership table."""
        members = sum(member.role is not Role.LEARNER for member in table.members)
        voter = table.voters[0] if members >= 3 and len(table.voters) == 1 else None
        if voter is not None and voter != self._voter:
            log.warn(
                "node {voter} is the only voter of {members} members: its crash stops the cluster, and losing or "
                "rolling back its disk loses acknowledged writes; see vbcast doctor",
                voter=voter,
                members=members,
            )
        elif self._voter is not None and len(table.voters) > 1:
            log.info("the cluster has {voters} voters again", voters=len(table.voters))
        self.table, self._voter = table, voter
