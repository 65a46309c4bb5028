"""Watches the disk of a running node: whether it answers, what space is left, and whether the files are still there.

A write that stands still raises no error.  Who waits for every member's disk waits on, and a master whose own disk does
that cannot hand over, which takes a durable promise.  So the node announces its absence, as for any other change of its
storage: nobody waits for it, and if it was master the others choose another.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import apsw
from twisted.logger import Logger

from txvbcast.node.deferrable_changes import DeferrableChange, Notice
from txvbcast.node.driver import Driver
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.runtime.threads import start_thread
from txvbcast.store.corrupt_files import list_set_aside
from txvbcast.store.space import Filling, Space

log = Logger()

#: Between two looks at the files and the space.
POLL_INTERVAL_S = 1.0
#: For so many heartbeat timeouts a node waits for its disk before it leaves.  People are told after one.
LEAVES_AFTER_TIMEOUTS = 3


class MonitorReactor(Clock, Protocol):
    """What is needed of a Twisted reactor."""

    def callFromThread(self, call: Callable[..., object], /, *args: object) -> object:
        """Call in the thread of the reactor; may be called from any thread."""


class WatchedStore(Protocol):
    """What is needed of a store."""

    @property
    def work(self) -> int:
        """The number of the transaction that the disk is at, 0 for none."""

    def lost(self) -> str:
        """Which of its files is another one by now, or none, and what to do; empty if all are there."""


class DiskMonitor:
    """Looks from the thread of the reactor at what the disk is at, and from one of its own at what is on it.

    :param driver: the node, which works on ``store``.
    """

    def __init__(self, data_dir: Path, store: WatchedStore, driver: Driver, reactor: MonitorReactor) -> None:
        self._data_dir = data_dir
        self._store = store
        self._driver = driver
        self._reactor = reactor
        self._heartbeat = driver.config.heartbeat
        self._filling = Filling()
        self._set_aside = list_set_aside(data_dir)
        self._told_bytes = math.inf
        self._work = 0
        self._beats = 0
        self._leaves_at_s = LEAVES_AFTER_TIMEOUTS * self._heartbeat.timeout_s
        self._absence: DeferrableChange | None = None
        self._stopped = threading.Event()
        self._timer: Timer | None = None

    def start(self) -> None:
        """Start the timer and the thread that poll the disk."""
        self._timer = self._reactor.callLater(self._heartbeat.interval_s, self._on_beat)
        start_thread(threading.Thread(target=self._run, name="txvbcast-disk-watch", daemon=True))

    def stop(self) -> None:
        """Look no more."""
        self._stopped.set()
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def to_json(self) -> dict[str, object]:
        """What ``status`` says of the disk: bytes, and milliseconds."""
        full_in_s = self._filling.full_in_s
        return {
            "sqlite": apsw.sqlite_lib_version(),
            "free_bytes": self._filling.space.free,
            "size_bytes": self._filling.space.size,
            "filled_bytes_per_s": round(self._filling.bytes_per_s),
            "full_in_ms": None if full_in_s is None else round(full_in_s * 1000),
            "shortage": self._filling.shortage,
            "standing_ms": round(self._stands_s * 1000) if self._stands else 0,
            "set_aside": [folder.to_json() for folder in self._set_aside],
        }

    # --- whether it answers -------------------------------------------------------------------

    @property
    def _stands_s(self) -> float:
        # Counted in beats: while the whole node is stopped its disk is not to blame.
        return self._beats * self._heartbeat.interval_s

    @property
    def _stands(self) -> bool:
        return self._stands_s > self._heartbeat.timeout_s

    def _on_beat(self) -> None:
        self._timer = self._reactor.callLater(self._heartbeat.interval_s, self._on_beat)
        stood, work = self._stands, self._store.work
        if work and work == self._work:
            self._beats += 1
            if self._stands and not stood:
                text = "the disk of {data_dir} stands still: a write has taken longer than a heartbeat timeout"
                log.warn(text, data_dir=str(self._data_dir))
            if self._stands_s > self._leaves_at_s:
                self._leave()
            return
        if stood:
            log.warn("the disk of {data_dir} goes on, after {s:.1f} s", data_dir=str(self._data_dir), s=self._stands_s)
        self._work, self._beats = work, 0
        self._leaves_at_s = LEAVES_AFTER_TIMEOUTS * self._heartbeat.timeout_s
        absence, self._absence = self._absence, None
        if absence is not None:
            absence.end("done")

    def _leave(self) -> None:
        """Announce that this node is absent; nothing tells for how long, so for as long again as it has been."""
        absence, stands_s = self._absence, self._stands_s
        if absence is None:
            if self._driver.replica.own.state != "normal":
                return
            notice = Notice("storage", {}, source="disk", holdable=False, expected_s=stands_s)
            self._absence = self._driver.absences.hold(notice)
        elif absence.change_id is not None and not absence.over:
            self._driver.absences.update(absence.change_id, stands_s)
        self._leaves_at_s = 2 * stands_s

    # --- what is on it ------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._stopped.is_set():
            lost = self._store.lost()
            if lost:
                self._reactor.callFromThread(self._on_lost, lost)
                return
            with contextlib.suppress(OSError):  # whether the disk works is for the store to say, which uses it
                space = Space.at(self._data_dir)
                self._reactor.callFromThread(self._on_space, time.monotonic(), space)
            self._set_aside = list_set_aside(self._data_dir, self._set_aside)
            self._stopped.wait(POLL_INTERVAL_S)

    def _on_lost(self, lost: str) -> None:
        if not self._stopped.is_set():
            self._driver.stop_for(lost)

    def _on_space(self, now_s: float, space: Space) -> None:
        self._filling.saw(now_s, space)
        if space.free > 2 * self._told_bytes:
            self._told_bytes = math.inf
        if self._filling.shortage and space.free <= self._told_bytes / 2:
            self._told_bytes = space.free
            text = "the disk of {data_dir} is running full: {shortage}; make room on it, or this node will have to stop"
            log.warn(text, data_dir=str(self._data_dir), shortage=self._filling.shortage)
