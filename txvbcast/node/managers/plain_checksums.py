"""Checksum plain resource managers, which provide only ``snapshot()``, and measure how long that call blocks the node.

The checksums are exchanged and compared in :mod:`txvbcast.core.replication.plain_results`.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import Final, cast

from twisted.logger import Logger
from zlib_ng.zlib_ng import crc32

from txvbcast.node.databases.database_dumps import is_unsupported, problem_of
from txvbcast.node.databases.doubt_record import DoubtRecord
from txvbcast.node.manager_kinds import AdaptedManager

log = Logger("txvbcast.node.manager_snapshots")

#: A ``snapshot()`` is slow if it takes more than this fraction of the heartbeat timeout.
SLOW_FRACTION: Final = 0.5


class PlainChecksums:
    """Calls ``snapshot()`` of one node's plain resource managers.

    :param managers: all resource managers, by name.
    :param held_at_start: the seq that each manager had already applied at startup.
    :ivar seconds: reads the node's clock.
    """

    def __init__(self, managers: Mapping[str, AdaptedManager], held_at_start: Mapping[str, int]) -> None:
        self.seconds: Callable[[], float] = lambda: 0.0
        self._managers = managers
        self._held_at_start = held_at_start
        self._took_s: dict[str, float] = {}  # the duration of each manager's latest call
        self._left_out: dict[str, str] = {}  # the reason that was logged for each manager
        self._record: DoubtRecord | None = None
        self._timeout_s: Callable[[], float] = lambda: inf

    def keep_durations(self, record: DoubtRecord, timeout_s: Callable[[], float]) -> None:
        """Adopt the durations of earlier processes' slow calls, and store those of this one.

        :param timeout_s: returns the heartbeat timeout.
        """
        self._record, self._timeout_s = record, timeout_s
        self._took_s |= record.saved.slow_snapshots_s

    @property
    def names(self) -> list[str]:
        """The names of the plain managers that have not opted out of corruption checks."""
        return sorted(name for name, manager in self._managers.items() if manager.has_compared_snapshot)

    def snapshot(self, name: str) -> object:
        """Return the result of a manager's ``snapshot()``, or its exception."""
        began_s = self.seconds()
        try:
            return self._managers[name].original.snapshot()
        except Exception as error:  # noqa: BLE001 - an application's snapshot() may raise anything
            return error
        finally:
            self._note_duration(name, self.seconds() - began_s)

    def _note_duration(self, name: str, took_s: float) -> None:
        """Record a call's duration. A write blocks, so it is stored only if the manager has become slow or quick."""
        self._took_s[name], limit_s = took_s, SLOW_FRACTION * self._timeout_s()
        if self._record is None or (took_s > limit_s) == (self._record.saved.slow_snapshots_s.get(name, 0.0) > limit_s):
            return
        slow = {rm: each_s for rm, each_s in self._took_s.items() if each_s > limit_s and rm in self._managers}
        self._record.update(slow_snapshots_s=slow)

    def compute(self, seq: int, includes_slow: bool) -> tuple[tuple[str, int | None], ...]:
        """Return each manager's name and checksum after entry ``seq``. The checksum is None if it is left out.

        :param includes_slow: also call a manager whose latest ``snapshot()`` was slow.
        """
        limit_s = inf if includes_slow else SLOW_FRACTION * self._timeout_s()
        return tuple((name, self._checksum(name, seq, limit_s)) for name in self.names)

    def _checksum(self, name: str, seq: int, limit_s: float) -> int | None:
        if seq <= self._held_at_start[name]:  # its own data may be from a later entry
            return None
        if (took_s := self._took_s.get(name, 0.0)) > limit_s:
            self._log_once(
                name,
                f"its snapshot() took {took_s:.2f} s, which is over half the heartbeat timeout; "
                "vbcast check-corruption still compares it",
            )
            return None
        state = self.snapshot(name)
        if is_unsupported(state) or not hasattr(self._managers[name].original, "snapshot"):
            return None
        if problem := problem_of(state):
            self._log_once(name, problem)
            return None
        self._left_out.pop(name, None)
        return crc32(cast(bytes, state))

    def _log_once(self, name: str, reason: str) -> None:
        if self._left_out.get(name) != reason:
            self._left_out[name] = reason
            log.warn("leaving resource manager {rm} out of the corruption check: {reason}", rm=name, reason=reason)
