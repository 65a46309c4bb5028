"""What is left of the disk under a data directory, and when it will be full."""

from __future__ import annotations

import os
from collections import deque
from pathlib import Path
from typing import Final, Self

import attrs

from txvbcast.config.units import format_duration

#: A disk with less than this is short of space, however slowly it fills.
FREE_BYTES_MIN = 1 << 30
#: A node that a full disk has stopped goes on when so much is free, or a tenth of a disk that is small.
BUDGET_BYTES: Final = 64 << 20
#: How fast it fills is seen from so long ago on.
SEEN_S = 3600.0
#: And counts for so many times as long ahead: what an hour has shown, for a day.
AHEAD = 24
#: Between two of the figures that are kept.
_STEP_S = 10.0


@attrs.frozen
class Space:
    """Of a file system, in bytes: what this user may still write, and how large it is."""

    free: int
    size: int

    @classmethod
    def at(cls, path: Path) -> Self:
        """As it is now; a disk that stands still may keep the caller waiting.

        :raises OSError: it cannot be had.
        """
        found = os.statvfs(path)
        return cls(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)

    @property
    def missing(self) -> int:
        """How much more must be free before a node that a full disk has stopped may go on."""
        return max(0, min(BUDGET_BYTES, self.size // 10) - self.free)


class Filling:
    """How a disk fills."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int]] = deque(maxlen=round(SEEN_S / _STEP_S))
        self._now_s = 0.0
        self.space = Space(0, 0)

    def saw(self, now_s: float, space: Space) -> None:
        """Take note of what there is at a time of the monotonic clock."""
        self._now_s, self.space = now_s, space
        if not self._seen or now_s - self._seen[-1][0] >= _STEP_S:
            self._seen.append((now_s, space.free))

    @property
    def _for_s(self) -> float:
        return self._now_s - self._seen[0][0] if self._seen else 0.0

    @property
    def bytes_per_s(self) -> float:
        """How much less there has been each second."""
        return max(0.0, (self._seen[0][1] - self.space.free) / self._for_s) if self._for_s else 0.0

    @property
    def full_in_s(self) -> float | None:
        """When it is full if that goes on; None if it does not fill, or that is too far ahead to be foretold."""
        if not self.bytes_per_s:
            return None
        left_s = self.space.free / self.bytes_per_s
        return left_s if left_s <= AHEAD * self._for_s else None

    @property
    def shortage(self) -> str:
        """Why there is too little, for people; empty if there is enough."""
        if not self._seen:
            return ""
        left, left_s = about_size(self.space.free), self.full_in_s
        if left_s is not None:
            return f"{left} are left, which last for {format_duration(round(left_s))} if it fills on as it does"
        return f"{left} are left" if self.space.free < FREE_BYTES_MIN else ""


def about_size(size_bytes: float) -> str:
    """A size to about two digits, in the unit that makes it short."""
    for unit in ("B", "KiB", "MiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.1f}".removesuffix(".0") + unit
        size_bytes /= 1024
    return f"{size_bytes:.1f}GiB"
