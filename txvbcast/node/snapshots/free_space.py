"""Decide whether optional snapshot work fits on the disk, without taking the space that the log needs."""

from typing import Final

import attrs

from txvbcast.config.units import format_approximate_size
from txvbcast.errors import StoreError

#: A merge leaves at most this multiple of its own size as a reserve. A small merge is over before the log has grown
#: much, and may be what frees a nearly full disk.
RESERVE_TIMES: Final = 4


class InsufficientSpace(StoreError):
    """Optional work was refused or abandoned for lack of disk space. The store is unaffected.

    :ivar shortage: the message without its advice.
    """

    def __init__(self, shortage: str) -> None:
        super().__init__(f"{shortage}; free some space and try again")
        self.shortage = shortage


@attrs.frozen
class FreeSpace:
    """A measurement of the disk that holds the snapshot files, in bytes.

    :ivar reserve: the free space that optional work must leave.
    :ivar reclaimable: the size of the obsolete files that are being freed, or that the next file will overwrite.
    """

    free: int
    reserve: int = 0
    reclaimable: int = 0

    def for_merge(self, size: int) -> FreeSpace:
        """Return this measurement with the reserve that an automatic merge of ``size`` bytes must leave."""
        return attrs.evolve(self, reserve=min(self.reserve, RESERVE_TIMES * size))

    def fits(self, size: int) -> bool:
        """Return whether new files of ``size`` bytes leave the reserve."""
        return size + self.reserve <= self.free + self.reclaimable

    def require(self, size: int) -> None:
        """Raise :class:`InsufficientSpace` unless new files of ``size`` bytes leave the reserve."""
        if not self.fits(size):
            needed, reserve, free = map(format_approximate_size, (size, self.reserve, self.free + self.reclaimable))
            raise InsufficientSpace(
                f"the new snapshot needs {needed} of disk space and a reserve of {reserve}, but only {free} is free"
            )

    def check_write(self, size: int) -> None:
        """Raise :class:`InsufficientSpace` if work in progress must not write another ``size`` bytes.

        The log may use half of the reserve meanwhile, so that work which has just fitted can finish.
        """
        if self.free - size < self.reserve // 2:
            raise InsufficientSpace(f"the free disk space has fallen to {format_approximate_size(self.free)}")
