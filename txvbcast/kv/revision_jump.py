"""Compute the revision at which a key-value store continues after a recovery that may have discarded writes.

A recovery knows nothing of other recoveries of the same data, so the clock alone must put it above them.

Each later jump is computed from the store's state before the first one. All recoveries thus follow the same rising
function of the time, whichever backup or disk they start from, and none has to wait.

A later jump leaves room for the writes since the previous one, which is under 10^9 for the first three hours. If the
revision is already that high, as after a clock has gone back, the jump adds 10^9 and begins a new series.
"""

from typing import Final, NamedTuple

#: How far the first recovery of some data raises the revision at least, so that no lost write's revision is reused.
REVISION_JUMP: Final = 10**9
#: Lua prints smaller numbers exactly.
SMALL_REVISION_LIMIT: Final = 10**14
#: The small revision jump counts time from the start of 2026, and reaches its limit after 31 years.
SMALL_JUMP_EPOCH_US: Final = 1_767_225_600 * 10**6


class JumpBase(NamedTuple):
    """The state of a store from which a jump is computed.

    :ivar jump_us: the Unix time of the last jump that the store has recorded, in microseconds.
    :ivar jump_revision: the revision after that jump.
    """

    revision: int
    jump_us: int
    jump_revision: int

    def target(self, unix_us: int, is_small: bool) -> int:
        """Return the revision after a jump at ``unix_us``. It rises with the time since ``jump_us``."""
        elapsed_us = max(0, unix_us - self.jump_us)
        by_clock = self.jump_revision + elapsed_us // 10
        # A revision from etcd can be ahead of that clock. The full rate on top of it would soon reach the limit.
        target = max(by_clock, self.revision + elapsed_us // 1000) + REVISION_JUMP
        return target if is_small and self.revision < SMALL_REVISION_LIMIT else max(target, unix_us)
