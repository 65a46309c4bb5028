"""Scan this node's databases for corruption checks, and limit the time that periodic scans take.

The checksums are exchanged and compared in :mod:`txvbcast.core.replication.database_results`.

If ``vbcast check-corruption`` runs repeatedly, only about one run per ``corruption_check_interval`` counts towards an
overdue comparison. The count begins again if all nodes restart at once.
"""

import math
from collections.abc import Callable, Collection, Mapping
from typing import Final

from twisted.logger import Logger
from zlib_ng.zlib_ng import crc32

from txvbcast.core.base.inputs import Input, ScanChanged
from txvbcast.node.databases.database_calls import DatabaseCalls
from txvbcast.node.databases.database_checksums import DatabaseChecksums
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.wire.messages import SnapshotChecksum

log = Logger("txvbcast.node.databases")

#: The largest part of the time that periodic scans may take.
TIME_FRACTION_MAX: Final = 0.01
#: A scan's duration is measured in ticks, of which a late one counts at most twice. Otherwise a pause of the node would
#: suspend the scans for a hundred times as long.
TICK_S: Final = 0.5
#: A scan is given up after this long, because the other members' scans wait for it.
SCAN_S_MAX: Final = 3600.0


class DatabaseScans:
    """Runs one scan of the databases at a time.

    :param step: passes an input to the replica.
    :ivar seq: the entry at which the latest scan began.
    :ivar latest: its checksums.
    """

    def __init__(self, clock: Clock, step: Callable[[Input], None]) -> None:
        self.seq = 0
        self.latest = DatabaseChecksums(self._on_progress)
        self._clock, self._step = clock, step
        self._timer: Timer | None = None  # set from the beginning of a scan until its end is reported
        self._took_s = self._measured_s = 0.0
        self._was_reading = False
        self._names: tuple[str, ...] = ()
        self._rest_until_s = -math.inf

    def begin(self, seq: int, databases: Mapping[str, DatabaseCalls], is_periodic: bool) -> None:
        """Begin a scan after entry ``seq``. A periodic one is skipped if it is too early, as during a catch-up."""
        if is_periodic and (self._timer or self._clock.seconds() < self._rest_until_s):
            return
        if not databases and not self.seq:
            return
        self.stop()
        self.seq, self._names, self._took_s = seq, tuple(databases), 0.0
        self._set_timer(0.0)
        self.latest = DatabaseChecksums(self._on_progress)
        self.latest.begin(databases, is_periodic)

    def stop(self) -> None:
        """Cancel the scan, without reporting its end."""
        self.latest.cancel()
        self._cancel_timer()

    def discard(self) -> None:
        """End the scan and withdraw its checksums, because a snapshot is about to replace the rows."""
        self.latest.cancel()
        if self.latest.results:
            self.latest.results.clear()
            self._took_s = self._took_s if self._timer else 0.0  # a finished scan has had its rest
            self._set_timer(0.0)

    def _cancel_timer(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = None

    def _set_timer(self, delay_s: float) -> None:
        self._cancel_timer()
        self._timer = self._clock.callLater(delay_s, self._on_tick)

    def _measure(self) -> None:
        now_s = self._clock.seconds()
        if self._was_reading:
            self._took_s += min(now_s - self._measured_s, 2 * TICK_S)
        self._measured_s, self._was_reading = now_s, self.latest.is_reading

    def _on_progress(self) -> None:
        self._measure()
        self._set_timer(0.0)

    def _on_tick(self) -> None:
        self._measure()
        now_s = self._measured_s
        if self._took_s >= SCAN_S_MAX:
            self.latest.give_up(f"its scan has not ended within {SCAN_S_MAX:.0f} s")
        if self.latest.is_pending:
            self._set_timer(TICK_S)
            self._step(ScanChanged(seq=self.seq, names=self._names))
            return
        self._cancel_timer()
        self._rest_until_s = max(self._rest_until_s, now_s - self._took_s + self._took_s / TIME_FRACTION_MAX)
        sums = tuple(
            (name, SnapshotChecksum(0, self.seq, crc32(columns.encode()), checksum))
            for name, (columns, checksum) in self.latest.results.items()
        )
        self._step(ScanChanged(self._rest_until_s - now_s, sums, self.seq, self._names))

    def log_tables(self, names: Collection[str]) -> None:
        """Log the checksum of each table of these managers, once for each scan."""
        for name in names:
            for table, (rows, checksum) in self.latest.tables.pop(name, {}).items():
                log.warn(
                    "resource manager {rm} at seq {seq}: table {table!r} has checksum {checksum} (rows: {rows})",
                    rm=name, seq=self.seq, table=table, checksum=checksum, rows=rows,
                )  # fmt: skip
