"""etcd's Watch service and the native port's watches against a model, with the limits of each run drawn small.

One store applies log entries in slices, while clients create watches, stop reading and ask for progress.
"""

from collections import Counter, deque
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.tiers import cpu_bound, thorough
from tests.turns import turn
from txvbcast.api.etcd import watch as etcd_watch
from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.proto.messages import WatchRequest, WatchResponse
from txvbcast.api.grpc.dispatch import ServedStream
from txvbcast.api.grpc.framing import MessageReader, prefix
from txvbcast.api.listeners import response_budget, send_queue, watch_memory
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.api.native.kv import KeyQueries
from txvbcast.kv import event_index, executor, history
from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.service import KeyValueService
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.kv.watches import delivery as watch_delivery
from txvbcast.kv.watches import engine as watches
from txvbcast.kv.watches import event_buffer
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.runtime import pacer
from txvbcast.wire.client_messages import AskChanges, Changes
from txvbcast.wire.kv_limits import SetLimits, StoreLimits, encode_internal
from txvbcast.wire.kv_operations import Compact, DeleteRangeOp, PutOp, Txn, TxnCommand, encode_command
from txvbcast.wire.labels import INTERNAL_PREFIX
from txvbcast.wire.messages import LEVEL, Entry, Flight, FlightId, Label, Mode

#: Each run gives a limit one of these values, or leaves it unchanged.
LIMITS = (
    (pacer, "WORK_PER_TURN", (30, 120)),
    (watches, "EVENTS_PER_TURN", (5, 60)),
    (watches, "BATCHES_PER_TURN", (1,)),
    (watches, "CHEAP_WORK", (0, 30)),
    (watch_delivery, "TURN_WORK", (1, 1)),
    (watch_delivery, "BYTES_PER_WORK", (4,)),
    (watches, "HURRY_WORK_MAX", (100,)),
    (watches, "QUIET_CHANGES", (7,)),
    (watch_cursor, "CHANGES_AT_ONCE", (3,)),
    (watch_cursor, "MERGED_BYTES", (1, 700)),
    (watch_cursor, "SHARED_BYTES_MAX", (3000,)),
    (watch_cursor, "UNSORTED_EVENTS", (2,)),
    (event_index, "SEGMENT_EVENTS", (8,)),
    (history, "PART_CHANGES", (2, 3, 8)),
    (event_buffer, "EVENTS_MAX", (10, 50)),
    (executor, "STEP_KEYS", (1, 2, 3)),
    (response_budget, "BUDGET_BYTES", (400,)),
    (send_queue, "SMALL_BYTES", (100,)),
    (watch_memory, "SMALL_BYTES", (100,)),
    (etcd_watch, "FRAGMENT_BYTES", (80,)),
    (etcd_watch, "SHARED_BYTES_MIN", (80,)),
)
KEYS = [b"%c%d" % (letter, number) for letter in b"abc" for number in range(3)]
RANGES = ((b"a", b"b"), (b"a", b"b"), (b"a", b"d"), (b"a1", b"b2"), (b"c0", b"c0\0"))
SITUATIONS = {"events", "native events", "gaps", "native gaps", "progress", "feeds", "debts", "hidden compactions"}


class Event(NamedTuple):
    """A key event of the model. A deletion has no value."""

    seq: int
    revision: int
    key: bytes
    value: bytes | None


class Expected:
    """The events that one watch by revision has yet to receive."""

    def __init__(self, run: Run, low: bytes, high: bytes, first: int) -> None:
        self.run, self.low, self.high, self.reached = run, low, high, first - 1
        self.last_sent, self.is_created = 0, False
        self.parts: list[Any] = []

    def advance(self, revision: int, received: list[Any]) -> None:
        """Check that a response completes the events up to ``revision``, and does not move the watch backwards."""
        due = [each for each in self.run.events if self.reached < each.revision <= revision]
        expected = [each[1:] for each in due if self.low <= each.key < self.high]
        found = [(each.kv.mod_revision, each.kv.key, None if each.type else each.kv.value) for each in received]
        self.run.check(found == expected, f"got {found} instead of {expected} up to revision {revision}")
        self.run.check(revision >= self.last_sent, f"revision {revision} is before the last event, at {self.last_sent}")
        self.reached, self.last_sent = max(self.reached, revision), found[-1][0] if found else self.last_sent


class Stream:
    """The transport and the client of a Watch stream. Implements :class:`txvbcast.api.grpc.dispatch.StreamSink`."""

    def __init__(self, run: Run, is_json: bool) -> None:
        self.is_json = is_json  # only changes the size of the batches
        self.run, self.capacity_bytes, self.unsent_bytes = run, run.random.choice((1, 400, 10**9, 10**9)), 0
        self.watches_max = run.random.choice((1, 3, 8))
        self.expected: dict[int, Expected] = {}
        self.cancelling: set[int] = set()
        self.awaited_revision = self.last_id = 0
        self.reader = MessageReader(1 << 30, "")
        self.served = ServedStream(run.method, CallInfo({}, "client:1"), self)
        self.served.open()

    @property
    def is_full(self) -> bool:
        return self.unsent_bytes >= self.capacity_bytes

    def encode(self, message: Any) -> bytes:
        return message.SerializeToString()

    def abort(self) -> None:
        self.expected, self.awaited_revision, self.watches_max = {}, 0, 0

    def end(self, error: Any) -> None:
        self.run.check(False, f"the stream has ended with {error}")

    def send(self, chunks: list[bytes]) -> None:
        self.write(b"".join(self.frame(chunks)), 0)

    def frame(self, chunks: list[bytes]) -> list[bytes]:
        return [prefix(sum(map(len, chunks))), *chunks]

    def write(self, piece: bytes, left_bytes: int) -> None:
        self.unsent_bytes += len(piece)
        for message in self.reader.read(piece):
            self.received(WatchResponse.FromString(message))

    def received(self, response: Any) -> None:
        if response.canceled and response.compact_revision:
            expected = self.expected.pop(response.watch_id)
            self.run.on_gap("gaps", response.compact_revision > expected.last_sent)
        elif response.canceled:
            self.cancelling.remove(response.watch_id)
            self.expected.pop(response.watch_id, None)  # the request may have crossed a response about a compaction
        elif response.watch_id == -1:
            self.run.counts["progress"] += 1
            self.awaited_revision *= response.header.revision < self.awaited_revision
            for expected in self.expected.values():
                if expected.is_created:  # otherwise the response was sent before the node knew of this watch
                    expected.advance(response.header.revision, [])
        elif response.created:
            self.expected[response.watch_id].is_created = True
        else:
            self.run.counts["events"] += len(response.events)
            expected = self.expected[response.watch_id]
            expected.parts += response.events
            if not response.fragment:
                expected.advance(response.header.revision, expected.parts)
                expected.parts = []

    def read(self) -> bool:
        was_full, self.unsent_bytes = self.is_full, 0
        self.served.ready()
        return was_full

    def act(self) -> None:
        random, revision = self.run.random, self.run.kv.store.revision
        if len(self.expected) < self.watches_max:
            (low, high), self.last_id = random.choice(RANGES), self.last_id + 1
            start = random.choice((0, 0, max(2, revision - random.choice((0, 3, 30))) if revision > 1 else 0))
            self.expected[self.last_id] = Expected(self.run, low, high, start or revision + 1)
            options = {name: random.random() < 0.5 for name in ("prev_kv", "fragment", "progress_notify")}
            request = {"key": low, "range_end": high, "start_revision": start, "watch_id": self.last_id, **options}
            self.served.received(WatchRequest(create_request=request))
        elif self.expected and random.random() < 0.1:
            self.cancelling.add(watch_id := random.choice(list(self.expected)))
            self.served.received(WatchRequest(cancel_request={"watch_id": watch_id}))
        elif self.expected and random.random() < 0.3:
            self.awaited_revision = revision
            self.served.received(WatchRequest(progress_request={}))
        else:
            self.read()

    def finish(self) -> None:
        self.run.check(not self.awaited_revision, "a progress request has no response")
        for expected in self.expected.values():
            expected.advance(self.run.revision, [])
        self.served.lost()


class Poller:
    """A native client that watches the prefix ``a``, with one query at a time."""

    def __init__(self, run: Run) -> None:
        self.run, self.queries = run, KeyQueries(self.on_changes, lambda: False)
        self.first = self.next = 3
        self.told, self.is_asking = 0, False
        self.received: list[tuple[int, int, bytes]] = []

    def read(self) -> bool:
        was_idle, self.is_asking = not self.is_asking, True
        if was_idle:
            query = AskChanges(1, "kv", "a", self.next, self.told)
            self.queries.ask_changes(self.run.service, query, self.run.seq, self.run.budget)
        return was_idle

    act = read

    def on_changes(self, changes: Changes) -> None:
        self.next, self.told, self.is_asking = changes.next, changes.told, False
        if changes.lost:
            self.run.on_gap("native gaps", True)
            self.first, self.received = changes.next, []
            return
        self.received += [(entry.seq, key.revision, key.key) for entry in changes.entries for key in entry.keys]
        self.run.counts["native events"] += len(changes.entries)
        self.check_before(changes.next)

    def check_before(self, seq: int) -> None:
        expected = [each[:3] for each in self.run.events if self.first <= each.seq < seq and each.key[:1] == b"a"]
        found = [each for each in self.received if each[0] < seq]
        self.run.check(found == expected, f"the native watch got {found[-5:]} instead of {expected[-5:]}")

    def finish(self) -> None:
        self.check_before(self.run.seq + 1)
        self.queries.close()


class Run:
    """A store with its clients, and the model of its events.

    :ivar loses_history: whether the run compacts and trims the key history. If not, no watch may report a gap.
    """

    def __init__(self, random: Random) -> None:
        self.random, self.clock, self.kv = random, Clock(), KeyValueManager()
        self.managers = ResourceManagers([self.kv])
        self.managers.on_level(LEVEL, 1)
        self.service = KeyValueService(None, self.kv, self.clock)
        self.budget = response_budget.ResponseBudget(self.clock)
        driver = SimpleNamespace(view=SimpleNamespace(log_epoch=1))
        node = Backend(driver=driver, kv=self.service, cluster_id=1, node_id=1, addresses=dict)
        [self.method] = etcd_watch.WatchService(node, self.clock, 1.0, self.budget).methods()
        self.seq = self.revision = 1
        self.keys: set[bytes] = set()
        self.events: list[Event] = []
        self.problems: list[str] = []
        self.counts: Counter[str] = Counter()
        self.steps: Any = None
        self.compacts_at = 0
        self.loses_history = random.random() < 0.75
        limits = StoreLimits(0, random.choice((4, 30)) if self.loses_history else 100_000)
        self.seq += 1
        self.begin(INTERNAL_PREFIX + "kv", [encode_internal(SetLimits(1, limits))])

    def check(self, is_right: bool, problem: str) -> None:
        """Record a problem, because the service would catch an exception."""
        self.problems += [] if is_right else [problem]

    def on_gap(self, kind: str, is_plausible: bool) -> None:
        self.counts[kind] += 1
        self.check(self.loses_history and is_plausible, "a watch reports a gap that the history does not have")

    def command(self) -> bytes:
        """Return a random command, and add its events to the model."""
        random, (kind,) = self.random, self.random.choices(("put", "delete", "compact"), (20, 6, self.loses_history))
        if kind == "compact":
            self.compacts_at = max(1, self.revision - random.choice((0, 0, 1, 20)))
            return encode_command(Compact(self.compacts_at))
        if kind == "delete":
            low, high = random.choice(RANGES)
            changes = {key: None for key in sorted(self.keys) if low <= key < high}
            self.keys -= changes.keys()
            command: Any = DeleteRangeOp(low, high)
        else:
            keys = random.sample(KEYS, random.choice((1, 1, 1, 6)))
            changes = {key: random.randbytes(random.choice((2, 90))) for key in keys}
            self.keys |= changes.keys()
            command = TxnCommand((Txn((), len(keys)), *(PutOp(*each) for each in changes.items())))
        self.revision += bool(changes)
        self.events += [Event(self.seq, self.revision, *each) for each in changes.items()]
        return encode_command(command)

    def begin(self, manager: str, payloads: list[bytes]) -> None:
        labels = (Label(len(payloads), manager),)
        flight = Flight(FlightId(1, 1, self.seq), Mode.BROADCAST, 0, self.seq, tuple(payloads), labels=labels)
        result = self.managers.apply(Entry(self.seq, 1, flight=flight), False)
        self.steps = None if isinstance(result, ApplyResult) else result

    def apply(self) -> None:
        """Apply the next slice of the log."""
        if self.steps is None:
            self.seq += 1
            self.begin("kv", [self.command() for _ in range(self.random.choice((1, 1, 8)))])
        elif next(self.steps, self) is self:
            self.steps = None
        store = self.kv.store
        self.counts["hidden compactions"] += self.compacts_at > store.compacted_at == store.revision
        self.counts["feeds"] += len(self.service.watches._delivery.feeds)
        if self.service.debts.claim(watch_cursor.ENTRY, self.seq):
            self.counts["debts"] += 1

    def play(self) -> None:
        random = self.random
        clients = [*(Stream(self, is_json) for is_json in (False, True) * 2), Poller(self), Poller(self)]
        actions = (
            self.apply,
            lambda: turn(self.clock),
            lambda: random.choice(clients).act(),
            lambda: setattr(self.clock, "rightNow", self.clock.seconds() + (4 if self.loses_history else 0.3)),
        )
        for action in random.choices(actions, (10, random.choice((3, 10, 40)), 10, 0.5), k=500):
            action()
        deque(self.steps or (), 0)
        for _ in range(100_000):
            if not any([turn(self.clock), *(client.read() for client in clients)]):
                break
        else:
            self.check(False, "the node never becomes idle")
        for client in clients:
            client.finish()
        self.clock.pump([0] + [1] * 60)
        left = len(self.service.watches), self.budget.used_bytes, self.service.debts.claimed, self.clock.calls
        self.check(not any(left), f"watches, memory, writers or timers remain: {left}")


class WatchModelTests(SynchronousTestCase):
    def play(self, seeds: range) -> Counter[str]:
        counts: Counter[str] = Counter()
        defaults = [getattr(module, name) for module, name, _ in LIMITS]
        for seed in seeds:
            random = Random(seed)
            for (module, name, values), default in zip(LIMITS, defaults, strict=True):
                self.patch(module, name, random.choice((*values, default)))
            run = Run(random)
            run.play()
            self.assertEqual(run.problems[:1] + self.flushLoggedErrors(), [], f"seed {seed}")
            counts += run.counts
        return counts

    def test_fixed_seeds_match_the_model_and_reach_every_situation(self) -> None:
        self.assertEqual(SITUATIONS - set(self.play(range(30))), set())

    @thorough
    @cpu_bound
    def test_many_seeds_match_the_model(self) -> None:
        self.play(range(30, 300))
