"""The conditions on which a master has taken over, which limit its own optional handovers."""

import attrs

from txvbcast.wire.messages import Handoff, HandoverWhy

#: The probation after a starved master's handover, which doubles with each further one, and its limit. It exceeds the
#: time in which a node notices that the master's load starves it too.
PROBATION_MS_FIRST, PROBATION_MS_MAX = 15_000, 600_000


@attrs.frozen
class Mandate:
    """The conditions of one term. The defaults are those after an election.

    :ivar sticky: whether an operator's move or a starved master began this term. The master then does not hand back.
    :ivar probation_ms: for how long a sticky master must have led with enough CPU before it may leave for lack of CPU,
        or 0 if it never may.
    :ivar chosen: the member that an operator has chosen as master, or 0. It does not hand back, and any other master
        hands back to it. Only HANDOFF carries the choice, so an election ends it.
    """

    sticky: bool = False
    probation_ms: int = 0
    chosen: int = 0

    @classmethod
    def of(cls, handoff: Handoff) -> Mandate:
        """Return the conditions that HANDOFF states."""
        return cls(handoff.sticky, handoff.probation_ms or 0, handoff.chosen or 0)

    def passed_on(self, why: HandoverWhy, chosen: int = 0) -> Mandate:
        """Return the conditions for this master's successor.

        :param chosen: the choice with which an operator's move replaces the current one, or 0 if it leaves none.
        """
        if why is HandoverWhy.STARVED:
            return Mandate(True, min(max(2 * self.probation_ms, PROBATION_MS_FIRST), PROBATION_MS_MAX))
        if why is HandoverWhy.OPERATOR:
            return Mandate(sticky=True, chosen=chosen)
        return Mandate(chosen=self.chosen)
