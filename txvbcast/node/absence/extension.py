"""The terms on which an absence is extended while its reporter says that the operation continues.

A reporter is an adapter, a stalled write, or a job: a block in ``Service.inactive`` or ``vbcast inactive run``.

A member that is paused for longer than a step misses an extension. What happens when it resumes depends on the
reporter:

* If the reporter is a job on another node, that proxy announces the absence again, unless the absence was ended or the
  member has restarted. The member may be listed as catching up or normal for a moment.
* If it is a job on the paused node, the node takes one more step, in which the job can report again. Until then, the
  others may list the node as failed, and ``vbcast inactive end`` finds no absence.
* If it is a built-in adapter on a proxy, the member may return at once.

The member's absence history lists each of a proxy's steps separately, but its summary counts the job only once.
"""

from math import inf
from typing import Final

import attrs

#: The interval at which an absence polls a reporter in the node's own process.
POLL_INTERVAL_S: Final = 0.25
#: The step for a job. It covers a pause of the job or its node, and is the price of a job that is killed.
JOB_STEP_S: Final = 20.0


@attrs.frozen
class Extension:
    """A report that an absence's operation continues.

    :ivar step_s: the new estimate, from now.
    :ivar lead_s: the rest of the current estimate at which the step is due.
    :ivar limit_s: the age after which the absence gets no more steps.
    :ivar is_exact: whether the step replaces the estimator, instead of being a fact for it.
    :ivar job_allowed_s: the time until a job reaches ``inactivity.max``, or None if the reporter is not a job.
    """

    step_s: float
    lead_s: float
    limit_s: float = inf
    is_exact: bool = False
    job_allowed_s: float | None = None

    @classmethod
    def ahead(cls, step_s: float) -> Extension:
        """Return the extension that keeps most of ``step_s`` in reserve, for a pause that may begin at any time."""
        return cls(step_s, lead_s=0.8 * step_s)

    @classmethod
    def of_job(cls, allowed_s: float) -> Extension:
        """Return the extension of a job whose absence reaches ``inactivity.max`` in ``allowed_s``."""
        step_s = min(JOB_STEP_S, allowed_s)
        return cls(step_s, lead_s=step_s / 2, is_exact=True, job_allowed_s=allowed_s)

    def is_due(self, age_s: float, expected_s: float) -> bool:
        """Return whether to extend an absence that has lasted ``age_s`` of its estimated ``expected_s``."""
        return self.step_s > 0 and expected_s - self.lead_s <= age_s <= self.limit_s
