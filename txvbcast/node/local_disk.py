"""Connect a replica to its store: execute the effects that read and write the log and the snapshots."""

from collections.abc import Callable, Iterable
from typing import Any, Protocol

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from txvbcast import errors
from txvbcast.core.base import effects
from txvbcast.core.base.inputs import Input, PastAbsence, Persisted, StoredState
from txvbcast.core.replica import Replica
from txvbcast.events import Event
from txvbcast.node.databases.doubt_record import ComparisonStore
from txvbcast.node.formats.snapshot_format import Loaded
from txvbcast.node.log_reader import LogReader
from txvbcast.node.snapshots.snapshot_storage import SnapshotFileStore
from txvbcast.node.snapshots.snapshotter import Snapshotter
from txvbcast.wire.messages import Entry

log = Logger("txvbcast.node.driver")  # operators filter by this name


class LogStore(ComparisonStore, Protocol):
    """Durable storage for the log and its snapshots."""

    @property
    def snapshots(self) -> SnapshotFileStore:
        """The snapshot files."""

    def persist(self, write: effects.Persist, done: Callable[[int], None]) -> None:
        """Write atomically, and call ``done(token)`` once the write is durable.  Writes complete in order."""

    def read(
        self,
        first: int,
        last: int,
        bytes_max: int,
        done: Callable[[tuple[Entry, ...]], None],
        on_corrupt: Callable[[errors.StoreError], None] | None = None,
    ) -> None:
        """Read a range of the log.  The read sees every earlier ``persist``, and possibly later ones."""

    def remember(self, record: PastAbsence) -> None:
        """Store the record of an absence."""


class DiskHost(Protocol):
    """The parts of the driver that :class:`LocalDisk` uses."""

    replica: Replica
    snapshotter: Snapshotter
    halted: bool

    def emit_event(self, event: Event) -> None:
        """Emit an event about this node."""


class LocalDisk:
    """The node's side of its store.

    :param stored: the state that the store had when it was opened.
    :param step: passes an input to the replica.
    :param halt: halts the node with an error.
    """

    def __init__(
        self,
        host: DiskHost,
        store: LogStore,
        stored: StoredState,
        step: Callable[[Input], None],
        halt: Callable[[BaseException], None],
    ) -> None:
        self.store = store
        self.log_reader = LogReader(host.replica.journal, store.read, step, host.emit_event, halt)
        self._host = host
        self._stored = stored
        self._step = step

    def effect_handlers(self) -> dict[type, Callable[[Any], None]]:
        """Return the function that executes each of the store's effects."""
        snapshotter = self._host.snapshotter
        return {
            effects.Persist: lambda e: self.store.persist(e, self._on_persisted),
            effects.ReadLog: self.log_reader.read,
            effects.StopForRepair: self.log_reader.stop_for_repair,
            effects.ReadSnapshot: snapshotter.sender.read,
            effects.ReceiveSnapshotChunk: lambda e: snapshotter.receiver.take(e.chunk),
            effects.RetainSnapshot: lambda e: snapshotter.retain_received(e.seq),
        }

    def _on_persisted(self, token: int) -> None:
        self._step(Persisted(token))

    def wait_for_writes(self) -> Deferred[None]:
        """Return a Deferred that fires once all earlier writes are durable. On a halted node, it never fires."""
        durable: Deferred[None] = Deferred()
        if not self._host.halted:
            self.store.persist(effects.Persist(0), lambda _: durable.callback(None))  # writes complete in order
        return durable

    def read_snapshot(self, files: Iterable[tuple[str, Iterable[bytes]]]) -> Loaded | None:
        """Read and verify the store's snapshot, without changing any resource manager.

        :param files: the name and the chunks of each snapshot file.
        :returns: None if the log is to be replayed from its beginning.
        :raises StoreError: the snapshot is required but unusable.
        """
        stored = self._stored
        if not stored.state and not stored.begin:
            return None
        try:
            loaded = self._host.snapshotter.load(files)
            if loaded.prefix.seq < stored.begin:
                raise errors.CorruptStore(f"the snapshot only covers entries up to seq {loaded.prefix.seq}")
        except errors.StoreError as error:
            if stored.begin:
                remedy = "move the data directory aside, and the node will fetch all data from the other members"
                raise type(error)(f"the log starts after seq {stored.begin}, but {error}; {remedy}") from error
            log.warn("cannot load the snapshot ({why}); replaying the whole log", why=str(error))
            return None
        return loaded
