"""Record absences that span a restart of the node, such as a reboot.

The process that began such an absence never sees it end. So a record is written whenever an absence begins, and the
next process completes it at startup. Monotonic clocks restart with the machine, so the duration is measured by the wall
clock and is only as accurate as that clock.

Records are written with the next log entries, or in a handover with the election promise, so a crash can lose the
latest one. A node that cannot read or write them continues without them.
"""

from collections.abc import Sequence
from itertools import takewhile
from typing import Final

import msgspec

from txvbcast.core.base.inputs import PastAbsence

#: The ``outcome`` of a record that was written when its absence began.
BEGUN: Final = "begun"


def unfinished(records: Sequence[PastAbsence]) -> list[PastAbsence]:
    """Return the absences that were in progress when the process exited: the trailing ``BEGUN`` records.

    :param records: the stored records, oldest first.
    """
    return list(takewhile(lambda record: record.outcome == BEGUN, reversed(records)))[::-1]


def concluded(begun: PastAbsence, now_unix_s: float, margin: float, unsafe: str) -> PastAbsence:
    """Return the final record of an absence that ends now.

    If the wall clock has gone backwards, the outcome is ``failed``, so that estimates ignore the record.

    :param margin: the value of ``inactivity.margin``. An absence that exceeds its estimate times this is ``overdue``.
    :param unsafe: the reason why the absence was unsafe, or an empty string.
    """
    actual_s = now_unix_s - begun.began_unix_s
    outcome = "done" if actual_s <= margin * begun.expected_s else "overdue"
    return msgspec.structs.replace(
        begun,
        actual_s=max(0.0, actual_s),
        confirmed=not unsafe,
        unsafe=unsafe,
        outcome=outcome if actual_s > 0 else "failed",
    )
