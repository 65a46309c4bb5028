"""The conditions on which a master has taken over, which limit its own optional handovers."""

from __future__ import annotations

import attrs

from txvbcast.wire.messages import Handoff, HandoverWhy

#: The probation after a starved master's handover, which doubles with each further one, and its limit. It exceeds the
#: time in which a node notices that the master's load starves it too.
PROBATION_MS_FIRST, PROBATION_MS_MAX = 15_000, 600_000


@attrs.frozen
class Mandate:
    """The conditions of one term. The defaults are those after an election, an absence, a shutdown or a handback.

    :ivar sticky: whether an operator or a starved master chose this master. It then does not hand back.
    :ivar probation_ms: for how long a sticky master must have led with enough CPU before it may leave for lack of CPU,
        or 0 if it never may.
    """

    sticky: bool = False
    probation_ms: int = 0

    @classmethod
    def of(cls, handoff: Handoff) -> Mandate:
        """Return the conditions that HANDOFF states."""
        return cls(handoff.sticky, handoff.probation_ms or 0)

    def passed_on(self, why: HandoverWhy) -> Mandate:
        """Return the conditions for this master's successor."""
        if why is HandoverWhy.STARVED:
            return Mandate(True, min(max(2 * self.probation_ms, PROBATION_MS_FIRST), PROBATION_MS_MAX))
        return Mandate(sticky=why is HandoverWhy.OPERATOR)
