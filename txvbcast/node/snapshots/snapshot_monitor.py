"""Drive the snapshot work that no log entry causes."""

from typing import Final, Protocol

from twisted.logger import Logger

from txvbcast.core.view import ReplicaView
from txvbcast.node.databases.copy_gate import CopyGate
from txvbcast.node.snapshots.snapshotter import Snapshotter
from txvbcast.runtime.clock import Clock, Timer

log = Logger("txvbcast.node.snapshotter")

POLL_INTERVAL_S: Final = 5.0


class SnapshotHost(Protocol):
    """The part of the driver that the snapshot monitor uses."""

    view: ReplicaView
    halted: bool
    snapshotter: Snapshotter

    @property
    def refused_copy(self) -> str:
        """Why the other members send this node no copy, or an empty string."""

    @property
    def applied(self) -> int:
        """The seq of the last entry that this node has applied."""


class SnapshotMonitor:
    """Polls the snapshotter of a running node."""

    def __init__(self, host: SnapshotHost, copy_gate: CopyGate, clock: Clock) -> None:
        self._host = host
        self._copy_gate = copy_gate
        self._clock = clock
        self._timer: Timer | None = None
        self._polled_seq = 0
        self._refused = ""

    def start(self) -> None:
        """Start polling."""
        self._timer = self._clock.callLater(POLL_INTERVAL_S, self._poll)

    def stop(self) -> None:
        """Stop polling."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _poll(self) -> None:
        if self._host.halted:
            return
        self.start()
        self._copy_gate.poll()
        logged, self._refused = self._refused, self._host.refused_copy
        if self._refused not in ("", logged):
            log.warn("waiting for a copy of the data: {refusals}", refusals=self._refused)
        if self._host.view.config.witness:  # it only copies the snapshots of others
            self._host.snapshotter.delete_unused_files()
            return
        previous, self._polled_seq = self._polled_seq, self._host.applied
        self._host.snapshotter.poll(self._polled_seq)
        # Busy nodes would retry at different seqs, and could not compare their checksums.
        if previous == self._polled_seq and self._host.view.apply_progress.applied is None:
            self._host.snapshotter.retry_skipped()
