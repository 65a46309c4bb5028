"""Give simulated nodes a resource manager with a database, whose calls are slow, hang, or wait for an outage's end.

A database outlives its node's process. Some runs shorten the backlog's limit, so that nodes stop following the log.
Some managers stream their snapshots, and those streams sometimes fail. The bootstrap members' databases begin with a
row, which a new disk's database must receive.
"""

from collections.abc import Iterator
from itertools import count
from random import Random
from typing import Any, Final
from zlib import crc32

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.core.base.apply_progress import BACKLOG_BYTES_MAX
from txvbcast.core.base.inputs import InitialRows
from txvbcast.core.base.journal import BOOTSTRAP_SEQ
from txvbcast.errors import Committed, OutcomeUnknown, SubmissionError
from txvbcast.interfaces import (
    NO_ROWS,
    IDatabaseResourceManager,
    IQueryableResourceManager,
    ISnapshotReader,
    ISnapshotView,
    IStreamingResourceManager,
    Tx,
)
from txvbcast.node.databases.dump_waits import DumpWait
from txvbcast.sim.base.managers import SimManager
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.memory import Disk
from txvbcast.wire.levels import SNAPSHOTS_LEVEL
from txvbcast.wire.messages import Mode

#: The mean time between two transactions of the ledger's client, and between two faults of a database.
WRITE_EVERY_S: Final = 0.2
FAULT_EVERY_S: Final = 3.0
#: The mean time between two backups' requests for a dump.
BACKUP_EVERY_S: Final = 2.0
#: The longest hang or outage. It is long enough for a node to count as behind.
FAULT_S_MAX: Final = 4.0
#: The interval at which a waiting call checks whether the fault has ended.
POLL_INTERVAL_S: Final = 0.05

#: The size of a streamed dump's chunks, and the probability that reading one fails.
CHUNK_BYTES: Final = 500
READ_FAILS: Final = 0.02

Row = tuple[int, int, bytes]
#: The row with which the bootstrap members' databases begin.
INITIAL_ROW: Final = (0, 0, b"initial")


@attrs.frozen
class DatabaseOptions:
    """The parameters of a run's databases.

    :ivar call_s: the longest time that a call takes without a fault.
    :ivar backlog_bytes: the limit on each node's backlog, or None for the production value.
    :ivar streams: whether the managers stream their snapshots.
    :ivar has_linearizable_queries: whether clients also query the databases linearizably.
    """

    call_s: float
    backlog_bytes: int | None
    streams: bool = False
    has_linearizable_queries: bool = False

    @classmethod
    def draw(cls, random: Random) -> DatabaseOptions:
        """Draw random options."""
        call_s, backlog_bytes = random.choice([0.001, 0.01, 0.05]), random.choice([None, None, 5_000, 50_000])
        return cls(call_s, backlog_bytes, streams=random.random() < 0.5, has_linearizable_queries=True)


@attrs.define(eq=False)
class SimDatabase:
    """The rows beside one disk, which outlive a node's process.

    :ivar rows: the seq, index and payload of each committed transaction.
    :ivar fault: ``hang``, ``outage`` or an empty string. A manager reports only an outage.
    :ivar is_flaky: whether streams fail occasionally.
    """

    disk: Disk
    rows: list[Row] = attrs.Factory(list)
    fault: str = ""
    is_flaky: bool = True


def is_known_to_differ(node: SimNode) -> bool:
    """Return whether a node knows of a check that has blamed its ledger's database, or has found none right."""
    found = node.driver.view.database_results.differences([Ledger.name]).get(Ledger.name)
    return found is not None and (node.node_id in found.differing or found.differing == found.compared)


@implementer(IDatabaseResourceManager, IQueryableResourceManager)
class Ledger(SimManager):
    """A resource manager that adds a row for each transaction. :meth:`attach` must precede its start."""

    name = "ledger"
    required_mode = "broadcast"

    def __init__(self) -> None:
        self.applied_seq = 0
        self._status: Any = None
        self._pending: list[str] = []

    def attach(self, node: SimNode, database: SimDatabase, random: Random, call_s: float) -> None:
        """Connect the manager to its node and its database."""
        self._node, self.database, self._random, self._call_s = node, database, random, call_s

    def report(self) -> None:
        """Report to the node whether the database is available."""
        if self._status is not None:
            self._status.unavailable("it is down") if self.database.fault == "outage" else self._status.available()

    async def _work(self, method: str) -> None:
        if set(self._pending) - {"prepare"}:
            self._node.recorder.wrong(f"{method} during {self._pending}")
        self._pending.append(method)
        try:
            await self._sleep(self._random.random() * self._call_s)
            while self.database.fault:
                await self._sleep(POLL_INTERVAL_S)
        finally:
            self._pending.remove(method)

    def _sleep(self, delay_s: float) -> Deferred[None]:
        over: Deferred[None] = Deferred()
        self._node.clock.callLater(delay_s, over.callback, None)
        return over

    async def start(self, database_status: Any) -> None:
        """Wait for the database, which may hold only a part of its last entry."""
        await self._work("start")
        self._status, rows = database_status, self.database.rows
        self.applied_seq = max(0, rows[-1][0] - 1) if rows else 0

    def stop(self) -> None:
        """Do nothing."""

    async def prepare(self, tx: Tx) -> bool:
        """Vote yes."""
        if is_known_to_differ(self._node):
            what = f"node {self._node.node_id} asks its database for a vote, but knows that it differs"
            self._node.world.violated(Violation(f"invariant 59: {what}"))
        await self._work("prepare")
        return True

    async def commit(self, tx: Tx) -> bytes:
        """Add the transaction's row, unless an earlier process has done so."""
        await self._work("commit")
        rows, row = self.database.rows, (tx.seq, tx.index, tx.payload)
        if not rows or row[:2] > rows[-1][:2]:
            rows.append(row)
        return b""

    async def abort(self, tx: Tx) -> None:
        """Release nothing."""
        await self._work("abort")

    async def query(self, payload: bytes) -> bytes:
        """Return the rows as they are now, after a delay."""
        if unfinished := {"start", "commit", "restore"}.intersection(self._pending):
            self._node.recorder.wrong(f"answer a query during {min(unfinished)}")
        if is_known_to_differ(self._node):
            what = f"node {self._node.node_id} queries its database, but knows that it differs"
            self._node.world.violated(Violation(f"invariant 59: {what}"))
        rows = msgspec.msgpack.encode(self.database.rows)
        await self._sleep(self._call_s)
        return rows

    async def snapshot(self) -> bytes:
        """Serialize the rows."""
        await self._work("snapshot")
        return msgspec.msgpack.encode(self.database.rows)

    async def restore(self, state: bytes, seq: int) -> None:
        """Replace the rows."""
        await self._work("restore")
        self.database.rows = msgspec.msgpack.decode(state, type=list[Row])


@implementer(ISnapshotView)
@attrs.define(eq=False)
class LedgerView:
    """A view for a dump or a checksum, whose calls are slow, and sometimes fail."""

    ledger: StreamingLedger
    rest: bytes
    number: int
    is_dump: bool = True
    columns: str = "ledger"

    async def compute(self) -> int:
        """Return the checksum of the rows."""
        await self.ledger.read_chunk()
        return crc32(self.rest)

    async def read(self) -> bytes:
        """Return the next chunk."""
        await self.ledger.read_chunk()
        chunk, self.rest = self.rest[:CHUNK_BYTES], self.rest[CHUNK_BYTES:]
        if not chunk:
            self.ledger.completed = self.number
        return chunk

    def close(self) -> None:
        """Release the view."""
        self.ledger.views.remove(self)


@implementer(IStreamingResourceManager)
class StreamingLedger(Ledger):
    """A :class:`Ledger` that streams its snapshots.

    :ivar views: the open views.
    :ivar opened: the number of dumps that have begun.
    :ivar completed: the number of the latest dump that was read to its end.
    """

    def __init__(self) -> None:
        super().__init__()
        self.views: list[LedgerView] = []
        self.opened = self.completed = 0

    @property
    def initial_rows(self) -> str:
        """A digest of the row with which the database began."""
        return "initial" if INITIAL_ROW in self.database.rows[:1] else NO_ROWS

    async def open_snapshot(self) -> LedgerView:
        """Fix a view of the rows."""
        if any(view.is_dump for view in self.views):
            self._node.recorder.wrong("open_snapshot while a view is open")
        self.opened += 1
        self.views.append(LedgerView(self, await self.snapshot(), self.opened))
        return self.views[-1]

    async def open_checksum(self, is_periodic: bool = False) -> LedgerView:
        """Fix a view for a corruption check."""
        self.views.append(LedgerView(self, await self.snapshot(), 0, is_dump=False))
        return self.views[-1]

    async def read_chunk(self) -> None:
        """Wait for a chunk of a view, or raise OSError."""
        await self._sleep(self._random.random() * self._call_s)
        if self.database.fault or (self.database.is_flaky and self._random.random() < READ_FAILS):
            raise OSError("the connection was lost")

    async def restore_stream(self, reader: ISnapshotReader, seq: int) -> None:
        """Replace the rows."""
        if self.views:
            self._node.recorder.wrong("restore_stream while a view is open")
        state = b""
        while chunk := await reader.read():
            state += chunk
        await self.restore(state, seq)


def _can_send_rows(node: SimNode) -> bool:
    is_saved = node.driver.snapshotter.extra.initial_rows is InitialRows.SAVED
    return is_saved and node.driver.replica.journal.committed_table.level >= SNAPSHOTS_LEVEL


class Databases(SimObserver):
    """An observer that gives each node a :class:`Ledger`, writes to it, and injects faults into the databases.

    It checks invariant 59: a database has the committed rows up to its node's position, and all end with the same.
    A backup without a warning has a dump that began after its request.

    :ivar faults: the number of faults that were injected.
    """

    def __init__(self, seed: int, options: DatabaseOptions) -> None:
        self.faults = 0
        self._random = Random(f"databases {seed}")
        self._options = options
        self._databases: dict[int, SimDatabase] = {}
        self._ledgers: dict[int, Ledger] = {}
        self._answers: dict[bytes, object] = {}
        self._outstanding: dict[bytes, SimNode] = {}
        self._backups: dict[DumpWait, SimNode] = {}
        self._numbers = count()
        self._is_stopped = False

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        others = world.further_managers
        world.further_managers = lambda: [*others(), StreamingLedger() if self._options.streams else Ledger()]
        world.clock.post(1.0, self._write)
        world.clock.post(1.0, self._inject)
        world.clock.post(1.0, self._back_up)

    def on_life(self, node: SimNode) -> None:
        ledger = next((each for each in node.managers if isinstance(each, Ledger)), None)
        if ledger is None:  # a witness
            return
        database = self._databases.get(node.node_id)
        if database is None or database.disk is not node.disk:
            database = self._databases[node.node_id] = SimDatabase(node.disk, self._first_rows(node))
            database.is_flaky = not self._is_stopped
        self._ledgers[node.node_id] = ledger
        ledger.attach(node, database, self._random, self._options.call_s)
        if self._options.backlog_bytes is not None and not self._is_stopped:
            node.driver.view.apply_progress.bytes_max = self._options.backlog_bytes

    def _first_rows(self, node: SimNode) -> list[Row]:
        """Return the rows of a new disk's database: none, if the node is certain to receive them.

        It is not if it has a log already, or may get one from a witness or from a node that cannot send a snapshot.
        """
        others = [each for each in self.world.nodes.values() if each is not node]
        is_saved = others and all(map(_can_send_rows, others))
        return [] if is_saved and not node.assembled.environment.stored.last_seq else [INITIAL_ROW]

    @property
    def acknowledged(self) -> Iterator[bytes]:
        """The payloads whose commit was reported to the client."""
        return (payload for payload, answer in self._answers.items() if isinstance(answer, Committed))

    def stop_faults(self) -> None:
        """Stop the client, end the faults, and lift the shortened limit."""
        self._is_stopped = True
        for node_id, database in self._databases.items():
            database.is_flaky = False
            self._set_fault(node_id, "")
        for node in self.world.alive:
            node.driver.view.apply_progress.bytes_max = BACKLOG_BYTES_MAX

    def _write(self) -> None:
        if self._is_stopped:
            return
        self.world.clock.post(self._random.expovariate(1 / WRITE_EVERY_S), self._write)
        self._check_positions()
        if able := [node for node in self.world.serving.values() if node.able]:
            payload, mode = b"row %d" % next(self._numbers), self._random.choice(list(Mode))
            node = self._outstanding[payload] = self._random.choice(able)
            node.driver.submit(Ledger.name, payload, mode).addBoth(self._on_answer, payload)

    def _back_up(self) -> None:
        if self._is_stopped:
            return
        self.world.clock.post(self._random.expovariate(1 / BACKUP_EVERY_S), self._back_up)
        if able := [node for node in self.world.serving.values() if node.able and not node.driver.is_starting]:
            node = self._random.choice(able)
            if not node.driver.view.tail:
                return  # the HTTP API refuses to back up an empty disk
            wait, ledger = node.driver.database_guard.dump_waits.for_backup(), self._ledgers[node.node_id]
            self._backups[wait] = node
            self._poll_backup(wait, ledger, getattr(ledger, "opened", 0), node.driver.applied)

    def _poll_backup(self, wait: DumpWait, ledger: Ledger, opened: int, applied: int) -> None:
        node = self._backups[wait]
        if wait.is_over():
            covers = node.driver.snapshotter.to_json()["seq"] >= applied
            is_new = covers and (not isinstance(ledger, StreamingLedger) or ledger.completed > opened)
            if not (is_new or wait.warning()):
                raise Violation(f"invariant 59: a backup of node {node.node_id} has an earlier dump")
        elif wait.has_fallback or not node.driver.resource_managers.snapshot_problem:
            node.clock.callLater(POLL_INTERVAL_S, self._poll_backup, wait, ledger, opened, applied)
            return
        del self._backups[wait]

    def unfinished(self) -> Iterator[str]:
        """Describe what must still happen, each as the violation that it is if it never does."""
        for node in self._backups.values():
            if node.running:
                yield f"invariant 15: a backup of node {node.node_id} keeps waiting for its dump"
        for payload, node in self._outstanding.items():
            if node.running:
                yield f"invariant 15: node {node.node_id} does not respond to {payload!r}"
        for node_id, node in self.world.serving.items():
            if node.running and getattr(self._ledgers[node_id], "views", None):
                yield f"invariant 46: node {node_id} keeps a view of its database open"

    def _on_answer(self, answer: object, payload: bytes) -> None:
        del self._outstanding[payload]
        if isinstance(answer, Failure) and not answer.check(SubmissionError):
            self.world.clock.post(0.0, answer.raiseException)
        self._answers[payload] = answer.value if isinstance(answer, Failure) else answer

    def _inject(self) -> None:
        if self._is_stopped:
            return
        self.world.clock.post(self._random.expovariate(1 / FAULT_EVERY_S), self._inject)
        fault, lasts_s = self._random.choice(["hang", "outage"]), self._random.random() * FAULT_S_MAX
        ids = sorted(self._databases)
        for node_id in ids if self._random.random() < 0.15 else [self._random.choice(ids)]:
            self.faults += 1
            self._set_fault(node_id, fault)
            self.world.clock.post(lasts_s, self._set_fault, node_id, "")

    def _set_fault(self, node_id: int, fault: str) -> None:
        self._databases[node_id].fault = fault
        if (node := self.world.nodes.get(node_id)) is not None and node.running:
            node.clock.callLater(0.0, self._ledgers[node_id].report)

    def _check_positions(self) -> None:
        longest = max((each.rows for each in self._databases.values()), key=len)
        for node_id, node in self.world.serving.items():
            rows, seq = self._databases[node_id].rows, node.driver.applied
            if rows != longest[: len(rows)]:
                raise Violation(f"invariant 59: the database of node {node_id} differs from another one")
            if len(rows) < len(longest) and max(longest[len(rows)][0], BOOTSTRAP_SEQ + 1) <= seq:
                lacking = longest[len(rows)]
                raise Violation(f"invariant 59: node {node_id} has applied seq {seq}, but its database lacks {lacking}")

    def on_end(self) -> None:
        """Check that the databases have each committed transaction once, and none that has failed."""
        self._check_positions()
        payloads = [payload for _, _, payload in self._databases[min(self.world.serving)].rows]
        for payload, answer in self._answers.items():
            expected = (0, 1) if isinstance(answer, OutcomeUnknown) else (isinstance(answer, Committed),)
            if (times := payloads.count(payload)) not in expected:
                raise Violation(f"invariant 59: the databases have {payload!r} {times} times after {answer!r}")
