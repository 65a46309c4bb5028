"""Simulated clients that read, write, watch and hold leases through each node's production key-value service."""

from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from tests.simulation.checks.kv_model import ModelResult, Rows
from tests.simulation.checks.kv_store import KvCheck
from tests.simulation.checks.leases import LeaseCheck
from tests.simulation.options import Options
from tests.simulation.workloads.kv_commands import ALL_KEYS, BULK_KEYS, LEASES, RandomCommands
from tests.simulation.workloads.kv_subscribers import POLL_INTERVAL_S, STALLED_POLLS_MAX, Subscriber
from txvbcast.errors import Aborted, Committed, NoQuorum, OutcomeUnknown, Overloaded, SubmissionError
from txvbcast.kv.reader import CommandFailed
from txvbcast.kv.service import REQUEST_S, KeyValueService
from txvbcast.kv.watches.cursor import ENTRY, REVISION
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire import kv_operations as ops
from txvbcast.wire.key_names import key_of
from txvbcast.wire.key_range import EVERYTHING, KeyRange
from txvbcast.wire.messages import LeaseTime

#: The most requests per second, from all clients together.
RATE_MAX: Final = 20.0
#: The fraction of requests that are cancelled if they take longer than a random time.
CANCELLED_SHARE: Final = 0.15
#: The fraction of the runs with passing faults in which one revision is very large, and in which a crowd watches.
BURST_SHARE: Final = 0.12
#: The size of that crowd, which a node cannot serve in one reactor turn, and the time for which it stays.
CROWD_WATCHES: Final = 600
CROWD_S: Final = 1.5
#: The largest command that clients send only to lengthen the log.
PADDING_BYTES_MAX: Final = 100_000
#: The fraction of the runs with passing faults and snapshots that put a large key early. Merges then leave the oldest
#: file of a snapshot alone, as in a large store.
LARGE_KEY_SHARE: Final = 0.5
#: The number of watches that clients keep open, per node.
WATCHES_PER_NODE: Final = 2

Request = Callable[[SimNode], Coroutine[Any, Any, None]]


class KvClients(SimObserver):
    """A random workload on the first key-value store, which runs until :meth:`stop` is called.

    It needs disks that lose nothing, and a store without a quota.

    :ivar services: each node's key-value service.
    :ivar rate: the number of requests per second.
    :ivar observers: this observer and its checks, in the order in which a cluster needs them.
    :ivar on_acknowledged: called when a node has reported the result of a write.
    """

    def __init__(self, options: Options, random: Random) -> None:
        self._options = options
        self._random = random
        self._check = KvCheck(options.history_changes)
        self._model = self._check.model
        self._leases = LeaseCheck(self._model, LEASES)
        self._commands = RandomCommands(random, self._model)
        self.services: dict[SimNode, KeyValueService] = {}
        self._subscribers: list[Subscriber] = []
        self._brief_subscribers: list[Subscriber] = []
        self._outstanding: dict[Deferred[None], SimNode] = {}
        self._request_ids = map("kv#{}".format, count(1))
        self._acknowledged: list[tuple[bytes, str, Committed]] = []
        self._is_stopped = False
        self.rate = min(2 * options.rate, RATE_MAX)
        self.observers = (self._check, self._leases.suspensions, self._leases.waits, self._leases, self)
        self.on_acknowledged: Callable[[SimNode], None] = lambda node: None
        weights: dict[Request, float] = {
            self._get: 3,
            self._get_local: 1,
            self._evaluate: 1,
            lambda node: self._execute(node, self._commands.put()): 3,
            lambda node: self._execute(node, self._commands.delete()): 0.5,
            lambda node: self._execute(node, self._commands.transaction()): 3,
            lambda node: self._execute(node, ops.GrantLease(random.choice(LEASES), random.randint(1, 2))): 1.5,
            lambda node: self._execute(node, ops.RevokeLease(self._commands.lease())): 0.3,
            lambda node: self._execute(node, ops.Compact(self._recent(self._model.revision))): 0.7,
            lambda node: self._ask_lessor(node, self._commands.lease(), renews=random.random() < 0.8): 2,
            self._write: 2,
            self._repeat: 1,
            self._tend_watches: 3,
            self._list_leases: 0.3,
            self._await_change: 0.5,
        }
        self._mix = {request: weight * random.choice([0.2, 1, 1, 2]) for request, weight in weights.items()}

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.clock.post(0.5, self._load)
        options = self._options
        if not options.faults or options.must_commit:
            return
        for burst in (self._bulk, self._crowd):
            if self._random.random() < BURST_SHARE:
                world.clock.post(self._random.uniform(1.0, options.seconds), self._send_anywhere, burst)
        has_snapshots = options.state_bytes <= PADDING_BYTES_MAX
        if has_snapshots and not options.scarcity.bytes_per_s and self._random.random() < LARGE_KEY_SHARE:
            world.clock.post(1.4, self._send_anywhere, self._put_large_key)  # before the first fault

    def on_life(self, node: SimNode) -> None:
        if node.kv_managers:
            lessor, later = node.assembled.leases, node.assembled.environment.turn.at_end
            self.services[node] = KeyValueService(node.driver, node.kv_managers[0], node.clock, lessor, later)

    def close(self) -> None:
        """End all watches."""
        for subscriber in (*self._subscribers, *self._brief_subscribers):
            subscriber.cancel()

    def stop(self) -> None:
        """Send no further request, which abandons the leases, and read all watches."""
        self._is_stopped = True
        for subscriber in self._subscribers:
            subscriber.node.deliver(subscriber.set_full, False)

    def unfinished(self) -> Iterator[str]:
        """Describe what the clients are waiting for, each as the violation that it is if it never happens."""
        for node in self._outstanding.values():
            if node.running:
                yield f"invariant 15: a key-value request to node {node.node_id} receives no response"
        for each in self._subscribers:
            if each.is_open and each.missing:
                yield f"invariant 42: a watch on node {each.node.node_id} does not receive {each.missing}"
        for lease in self._leases.live:
            yield f"invariant 31: the abandoned lease {lease} does not end"

    def probe(self, node: SimNode) -> None:
        """Read the keys on a running node at once, and ask it about each lease. Only ended ones are renewed."""
        self._begin(node, partial(self._get, keys=ALL_KEYS))
        for lease in LEASES:
            self._begin(node, partial(self._ask_lessor, lease=lease, renews=lease not in self._model.leases))

    def outdate_history(self) -> None:
        """Write and compact so much that the log and the key history leave an absent node behind, if both are short."""
        running = [node for node in self.services if node.able]
        if running and self._options.state_bytes <= PADDING_BYTES_MAX:
            self._begin(self._random.choice(running), self._outdate_history)

    # --- requests ---

    def _load(self) -> None:
        if not self._is_stopped:
            burst = self._random.choice([1, 1, 1, 5])
            self._send_anywhere(*self._random.choices(list(self._mix), list(self._mix.values()), k=burst))
            self.world.clock.post(self._random.expovariate(self.rate / 2), self._load)

    def _send_anywhere(self, *requests: Request) -> None:
        """Send requests to a random node. If that is paused, a few wait for it to resume."""
        node = self._random.choice(list(self.world.serving.values()))
        for request in requests if node.able or self._random.random() < 0.2 else ():
            node.deliver(self._begin, node, request)

    def _begin(self, node: SimNode, request: Request) -> None:
        if self._is_stopped or not self._check.first_revision or node not in self.services:
            return
        response = Deferred.fromCoroutine(request(node))
        self._outstanding[response] = node
        response.addBoth(self._on_response, response)
        if self._random.random() < CANCELLED_SHARE:
            node.clock.callLater(10 ** self._random.uniform(-4.0, 0.0), response.cancel)

    def _on_response(self, result: Failure | None, response: Deferred[None]) -> None:
        del self._outstanding[response]
        if result is not None and not result.check(SubmissionError, CancelledError):
            self.world.clock.post(0.0, result.raiseException)

    def _timeout_s(self) -> float:
        return self._random.choice([0.3, 4.0, REQUEST_S])

    def _recent(self, number: int) -> int:
        return max(1, number - self._random.choice([-1, 0, 0, 1, 3, 10, 300]))

    # --- reads ---

    async def _get(self, node: SimNode, keys: KeyRange | None = None) -> None:
        keys, committed = keys or self._commands.keys(), self._model.revision
        reader = await self.services[node].read(self._timeout_s(), is_range=not keys.is_single)
        revision, listing = reader.revision, reader.range(keys.key, keys.end)

        def consume() -> None:
            self._check.check_read(node, keys, revision, list(listing), committed)

        node.clock.callLater(self._random.choice([0.0, 0.0, 0.5]), consume)  # later writes must not affect a listing

    async def _get_local(self, node: SimNode) -> None:
        """Read a recent revision without a quorum."""
        service, keys = self.services[node], self._commands.keys()
        reader = await service.read(self._timeout_s(), is_local=True, is_range=True)
        current, revision = reader.revision, self._recent(reader.revision)
        try:
            rows = await service.run(reader.range_of_revision(keys.key, keys.end, revision))
        except CommandFailed as error:
            if revision <= current and not self._check.is_compacted(revision):
                raise Violation(f"invariant 41: node {node.node_id} cannot read revision {revision}") from error
        else:
            self._check.check_read(node, keys, revision, list(rows))

    async def _evaluate(self, node: SimNode) -> None:
        """Run a read-only transaction, which does not enter the log."""
        service, model, committed = self.services[node], self._model, self._model.revision
        compare, keys = self._commands.compare(), self._commands.keys()
        command = ops.TxnCommand((ops.Txn((compare,), 1, 1), *[ops.RangeOp(keys.key, keys.end)] * 2))
        reader = await service.read(self._timeout_s(), is_range=True)
        result, seen = await service.run(reader.evaluate(command))
        async for each in service.results(command, result, REQUEST_S, seen):
            self._check.check_read(node, keys, result.revision, list(each.keys or ()), committed)
        assert result.done is not None
        if result.done.steps[0].succeeded != model.holds(compare, model.position_after(result.revision)):
            raise Violation(f"invariant 41: node {node.node_id} misjudged {compare} at revision {result.revision}")

    # --- writes ---

    async def _submit(self, node: SimNode, payload: bytes, send: Callable[[], Awaitable[ModelResult]]) -> None:
        """Send a write, and compare its result or its failure with the log."""
        record = self._check.commands[payload]
        earlier = len(record.results)
        record.allowed += 1
        try:
            result = await send()
        except CommandFailed as error:
            result = ModelResult(failure=error.failure)
        except Aborted, NoQuorum, Overloaded:
            record.allowed -= 1
            self._check.check_count(payload)
            raise
        self._check.check_result(node, payload, earlier, result)
        self.on_acknowledged(node)

    async def _execute(self, node: SimNode, command: ops.Command) -> None:
        """Execute a command as the etcd port does."""
        service, payload = self.services[node], ops.encode_command(command)

        async def send() -> ModelResult:
            result = await service.execute(command)
            if result.revision > service.revision:
                raise Violation(f"invariant 41: node {node.node_id} responded before it applied {result}")
            if result.done is None or not isinstance(command, ops.TxnCommand):
                return ModelResult(result.revision, (result.done.count,) if result.done else ())
            steps: list[int | Rows] = [result.done.steps[0].succeeded]
            async for each in service.results(command, result, REQUEST_S):
                if each.keys is None and self._check.is_compacted(result.revision - 1):
                    raise OutcomeUnknown("the results have been compacted")
                steps.append(list(each.keys or ()) if isinstance(each.step, ops.RangeOp) else each.count)
            return ModelResult(result.revision, tuple(steps))

        if isinstance(command, ops.Compact):  # other workloads send the same payloads
            await service.execute(command)
        else:
            await self._submit(node, payload, send)

    async def _write(self, node: SimNode) -> None:
        """Write a key as the HTTP port does, in any mode, and repeat the request if its outcome is unknown."""
        payload, mode = self._commands.text_operation(), self._random.choice(self._options.modes)
        request_id = next(self._request_ids)
        attempt = partial(self.services[node].write, payload, mode, self._timeout_s(), request_id)

        async def send() -> ModelResult:
            try:
                committed, result = await attempt()
            except OutcomeUnknown as unknown:
                try:
                    committed, result = await attempt()
                except SubmissionError:
                    raise unknown from None
            self._acknowledged.append((payload, request_id, committed))
            if result.ok and result.version:
                self._check.check_version(node, payload, result.version)
            return ModelResult(steps=(result.ok, result.found_version))

        await self._submit(node, payload, send)

    async def _repeat(self, node: SimNode) -> None:
        """Send an acknowledged write again, as a client does that has lost the response."""
        if self._acknowledged:
            payload, request_id, first = self._random.choice(self._acknowledged)
            second, _ = await self.services[node].write(payload, self._options.modes[0], REQUEST_S, request_id)
            if second != first:
                raise Violation(f"invariant 5: request {request_id} was answered with {first}, and later with {second}")

    async def _outdate_history(self, node: SimNode) -> None:
        for _ in range(3):
            await self._write(node)
            await self.services[node].execute(ops.DeleteRangeOp(b"~" * self._options.state_bytes, b"\x7f"))
            await self._execute(node, ops.Compact(self._model.revision))

    async def _put_large_key(self, node: SimNode) -> None:
        await self._execute(node, ops.PutOp(b"e/large", bytes(PADDING_BYTES_MAX)))

    async def _bulk(self, node: SimNode) -> None:
        await self._execute(node, self._commands.bulk_put())
        await self._execute(node, ops.DeleteRangeOp(BULK_KEYS.key, BULK_KEYS.end))

    # --- leases and watches ---

    async def _ask_lessor(self, node: SimNode, lease: int, renews: bool) -> None:
        service, request = self.services[node], self._leases.suspensions.now()
        timeout_s = self._random.choice([None, self._timeout_s()])
        if renews:
            time = await self._leases.renewing(node, lease, service.keep(lease, timeout_s))
        else:
            time = await service.look_up(lease, timeout_s)
        self._leases.check_response(node, lease, request, time, renews)

    async def _list_leases(self, node: SimNode) -> None:
        request = self._leases.suspensions.now()
        listed = dict(await self.services[node].leases(self._timeout_s()))
        for lease in LEASES:
            self._leases.check_response(node, lease, request, listed.get(lease, LeaseTime(0, 0)), renews=False)

    async def _await_change(self, node: SimNode) -> None:
        """Wait for a key to change, as the waiter for a lock does, but give up if none does soon."""
        service, keys, model = self.services[node], self._commands.keys(), self._model
        clock: Any = node.clock
        revision, changed = service.revision, service.watches.next_change([keys])
        try:
            await deferLater(clock, POLL_INTERVAL_S)
            events = model.events[model.position_after(revision) : model.position_after(service.revision)]
            if revision >= self._check.first_revision and any(keys.has(key_of(event.name)) for event in events):
                for _ in range(STALLED_POLLS_MAX):
                    if changed.called:
                        return
                    await deferLater(clock, POLL_INTERVAL_S)
                raise Violation(f"invariant 42: a waiter for {keys} on node {node.node_id} misses {events}")
        finally:
            changed.addErrback(lambda failure: failure.trap(CancelledError)).cancel()

    async def _tend_watches(self, node: SimNode) -> None:
        """Open a watch on a node, resume another node's watch there, or change how a client reads its watch."""
        random = self._random
        subscribers = self._subscribers = [each for each in self._subscribers if not each.has_ended]
        if node.driver.applied <= self._check.first_seq:
            return
        self._resume_in_gap(node)
        for _ in range(WATCHES_PER_NODE - sum(each.node is node for each in subscribers)):
            subscribers.append(self._watch(node, random.choice([self._commands.keys(), EVERYTHING])))
        old = random.choice([each for each in subscribers if not each.is_open] or subscribers)
        if not old.is_open or random.random() < 0.2:
            subscribers.remove(old)
            old.node.deliver(old.cancel)
            if len(subscribers) < 2 * WATCHES_PER_NODE * len(self.world.serving):
                subscribers.append(Subscriber(self._check, node, self.services[node], old.keys, old.unit, old.next))
        else:
            old.node.deliver(old.set_full, random.random() < 0.3)
            old.node.deliver(old.request_progress)

    def _resume_in_gap(self, node: SimNode) -> None:
        """Watch each key from its last write that a node has trimmed, or from just after it."""
        store, model, random = node.kv_managers[0].store, self._model, self._random
        if store.watched_from > store.uncompacted_from:
            for name, value in model.rows(ALL_KEYS, model.position_after(store.watched_from - 1)):
                keys = KeyRange(key_of(name), key_of(name) + b"\0")
                first = max(value.modified + random.choice([0, 0, 1]), self._check.first_revision + 1)
                service, has_previous = self.services[node], random.random() < 0.3
                self._watch_briefly(Subscriber(self._check, node, service, keys, REVISION, first, has_previous))

    async def _crowd(self, node: SimNode) -> None:
        for _ in range(CROWD_WATCHES if node.driver.applied > self._check.first_seq else 0):
            self._watch_briefly(self._watch(node, ALL_KEYS))

    def _watch_briefly(self, subscriber: Subscriber) -> None:
        self._brief_subscribers.append(subscriber)
        subscriber.node.clock.callLater(CROWD_S, subscriber.cancel)

    def _watch(self, node: SimNode, keys: KeyRange) -> Subscriber:
        """Open a watch that starts in the recent past or the near future."""
        check = self._check
        unit, after = REVISION, max(self._recent(self._model.revision), check.first_revision)
        if self._random.random() < 0.25:
            unit, after = ENTRY, max(self._recent(check.seq), check.first_seq)
        return Subscriber(check, node, self.services[node], keys, unit, after + 1)
