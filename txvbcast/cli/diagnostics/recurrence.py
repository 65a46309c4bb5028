"""Find the time of day at which unannounced pauses recur, which points to a scheduled job such as a backup."""

import time
from collections.abc import Sequence
from typing import Final

DAY_S: Final = 86_400
#: Pauses within this span count as the same time of day.
WINDOW_S: Final = 30 * 60
DAYS_MIN: Final = 3
#: The fraction of all pauses that must fall in the window. If pauses are frequent, some coincide anyway.
FRACTION_MIN: Final = 0.25


def recurring(times_s: Sequence[float]) -> tuple[str, int] | None:
    """Return the local time of day at which the most days had a pause, and the number of those days.

    :param times_s: the Unix times of the pauses.
    :return: None unless the pauses recur.
    """
    local_s = [each + time.localtime(each).tm_gmtoff for each in times_s]
    best: tuple[int, int, float] = (0, 0, 0.0)
    for start_s in local_s:
        days = [(each - start_s) // DAY_S for each in local_s if (each - start_s) % DAY_S <= WINDOW_S]
        best = max(best, (len(set(days)), len(days), start_s))
    day_count, count, start_s = best
    if day_count < DAYS_MIN or count < FRACTION_MIN * len(times_s):
        return None
    return time.strftime("%H:%M", time.gmtime(start_s)), day_count
