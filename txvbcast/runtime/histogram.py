"""A histogram of durations that is cheap enough to update for every request."""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate


def doubling(first_s: float, count: int) -> tuple[float, ...]:
    """Return ``count`` bucket bounds, each twice the previous one."""
    return tuple(first_s * 2**number for number in range(count))


class Histogram:
    """Counts durations by bucket. One thread may update it while another reads it.

    :param bounds_s: the upper bounds of the buckets. A final bucket counts everything above them.
    :ivar sum_s: the sum of all durations.
    """

    __slots__ = ("_bounds_s", "_counts", "sum_s")

    def __init__(self, bounds_s: Sequence[float]) -> None:
        self._bounds_s = bounds_s
        self._counts = [0] * (len(bounds_s) + 1)
        self.sum_s = 0.0

    @property
    def count(self) -> int:
        """The number of recorded durations."""
        return sum(self._counts)

    def observe(self, duration_s: float) -> None:
        """Record one duration."""
        self._counts[bisect_left(self._bounds_s, duration_s)] += 1
        self.sum_s += duration_s

    def buckets(self) -> list[tuple[str, float]]:
        """Return each upper bound, as Prometheus labels it, with the number of durations up to that bound."""
        return list(zip((*map(str, self._bounds_s), "+Inf"), accumulate(self._counts), strict=True))
