"""One seeded run of the model-based test: random commands, watches and faults on a simulated cluster."""

from collections import Counter
from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any

from tests.kv.model.client import UNLIMITED, Client
from tests.kv.model.etcd_client import EtcdClient
from tests.kv.model.http_client import HttpClient
from tests.kv.model.native_client import NativeClient
from tests.kv.model.nodes import TURN_S, Ports
from tests.kv.model.reference import Mismatch, Reference
from tests.simulation.world import World
from txvbcast.api.etcd import watch as etcd_watch
from txvbcast.api.http2 import streams
from txvbcast.config import ProtocolConfig, QueueConfig
from txvbcast.kv import event_index, executor, history
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.kv.watches import engine as watches
from txvbcast.runtime import pacer
from txvbcast.wire.key_names import range_of, range_of_prefix
from txvbcast.wire.kv_operations import (
    Compact,
    Compare,
    DeleteRangeOp,
    GrantLease,
    PutOp,
    Relation,
    RevokeLease,
    Target,
    Txn,
    TxnCommand,
)

#: Module constants to patch, so that a few small keys fill buffers, split batches and make entries apply in slices.
SMALL_LIMITS = (
    (streams, "FULL_BYTES", 600),
    (etcd_watch, "FRAGMENT_BYTES", 300),
    (watch_cursor, "CHANGES_AT_ONCE", 4),
    (watch_cursor, "UNSORTED_EVENTS", 2),
    (watch_cursor, "SEARCH_EVENTS", 0),
    (event_index, "SEGMENT_EVENTS", 8),
    (watch_cursor, "BYTES_AT_ONCE", 1000),
    (watches, "EVENTS_PER_TURN", 6),
    (watches, "BATCHES_PER_TURN", 3),
    (watches, "QUIET_CHANGES", 25),
    (executor, "STEP_KEYS", 4),
    (history, "PART_CHANGES", 8),
    (pacer, "WORK_PER_TURN", 60),
    (etcd_watch, "RESUMED_PER_TURN", 2),
    (etcd_watch, "SHARED_EVENTS_MIN", 2),
)
#: A node in a quiet partition keeps its clients but is sent no commands, and no key changes after it has rejoined.
FAULTS = ("partition", "partition", "quiet partition", "quiet partition", "crash", "handover")
GROUPS = (b"a", b"b", b"c")
KEYS_PER_GROUP = 6
WATCHES_PER_CLIENT = 4
ACTIONS_PER_ROUND = 120
#: The virtual time in which a healthy cluster must deliver everything that is due.
DELIVERY_S = 3.0


class Run:
    """Three nodes and two clients of each port. Everything that happens is determined by the seed.

    :ivar counts: how often each situation of interest has occurred.
    """

    def __init__(self, seed: int) -> None:
        random = self.random = Random(seed)
        self.counts: Counter[str] = Counter()
        self.reference = Reference(history_changes=random.choice((60, 100_000)))
        ports = Ports(self.reference, self.counts)
        # With so little log, a node that misses a few dozen entries needs a snapshot.
        config = ProtocolConfig(1, (), state_bytes=10_000, queue=QueueConfig(max_bytes=1000))
        world = self.world = World(seed, config=config, observers=(ports,))
        store = world.nodes[1].managers[0].store
        world.run_until(lambda: store.has_kv_limits and world.quiet(), 10.0, "the cluster has started", 0.01)
        self.reference.revision = store.revision
        self.etcd_clients = [EtcdClient(ports, random) for _ in range(2)]
        self.clients: list[Client] = [*self.etcd_clients]
        self.clients += [kind(ports, random) for kind in (HttpClient, NativeClient) * 2]
        self._numbers = count(1)
        self._unused_node = 0  # the node in a quiet partition
        for client in self.clients * WATCHES_PER_CLIENT:
            self._watch(client)

    def play(self, rounds: int) -> None:
        """Play rounds of random actions, each with one fault, and check after each that no watch has stalled."""
        random = self.random
        actions = {self._submit: 60, self._compact: 2, self._watch: 6, self._move: 3, self._pace: 10, self._progress: 6}
        for _ in range(rounds):
            master, fault = self.world.master(), random.choice(FAULTS)
            node_id = random.choice(self.etcd_clients).node.node_id  # the other clients leave a node without a quorum
            self._unused_node = node_id if fault == "quiet partition" else 0
            fault_at, heal_at = random.randrange(ACTIONS_PER_ROUND // 2), random.randrange(80, 2 * ACTIONS_PER_ROUND)
            for number in range(ACTIONS_PER_ROUND):
                if number == fault_at:
                    self._inject_fault(fault, node_id)
                elif number == heal_at and not self._unused_node:
                    self._heal()
                (action,) = random.choices([*actions], [*actions.values()])
                action(random.choice(self.clients))
                self._advance(random.choice((0.0, TURN_S, 3 * TURN_S, 0.01, 0.05)))
                self.counts["master changes"] += self.world.master() not in (0, master)
                master = self.world.master() or master
            self._settle()
        self.counts["lease expiries"] = self.reference.expired

    def _advance(self, seconds: float) -> None:
        for client in self.clients:
            client.poll()
        self.world.run(seconds)

    # --- actions ---

    def _submit(self, client: Client) -> None:
        if client.node.node_id == self._unused_node:
            return
        kinds = {self._put: 10, self._delete: 3, self._transaction: 5, self._grant: 1, self._revoke: 0.5}
        (make,) = self.random.choices([*kinds], [*kinds.values()])
        client.submit(make())

    def _compact(self, client: Client) -> None:
        if not isinstance(client, HttpClient) and client.node.node_id != self._unused_node:  # HTTP cannot compact
            client.submit(Compact(max(1, self.reference.revision - self.random.choice((0, 1, 5, 20)))))

    def _watch(self, client: Client) -> None:
        random = self.random
        if len(client.subscriptions) == WATCHES_PER_CLIENT:
            client.unsubscribe(random.choice(client.subscriptions))
        offset = random.choice((-40, -5, 0, 1, 3 if client.unit == "revision" else 1))  # only etcd's may be far ahead
        first = random.choice((0, max(1, getattr(self.reference, client.unit) + offset)))
        client.subscribe(random.choice((b"", *GROUPS, self._key(), self._key())), first)

    def _move(self, client: Client) -> None:
        if client.node.node_id != self._unused_node:
            client.move()

    def _pace(self, client: Client) -> None:
        client.read_bytes = self.random.choice((0, 30, 150, UNLIMITED, UNLIMITED))

    def _progress(self, client: Client) -> None:
        self.random.choice(self.etcd_clients).request_progress()

    # --- commands ---

    def _key(self) -> bytes:
        return self.random.choice(GROUPS) + b"%d" % self.random.randrange(KEYS_PER_GROUP)

    def _lease(self) -> int:
        """Return a lease that exists now, or an unknown one if there is none."""
        return self.random.choice(sorted(self.reference.leases) or [next(self._numbers)])

    def _put(self, key: bytes = b"") -> PutOp:
        value = b"%d" % next(self._numbers) + b"." * self.random.choice((0, 0, 0, 50, 500))
        has_lease = self.random.random() < (0.2 if self.reference.leases else 0.02)
        return PutOp(key or self._key(), value, self._lease() if has_lease else 0)

    def _delete(self) -> DeleteRangeOp:
        return DeleteRangeOp(*self.random.choice((range_of(self._key()), range_of_prefix(self._key()[:1]))))

    def _transaction(self) -> TxnCommand:
        compare = Compare(*range_of(self._key()), Target.VERSION, Relation.GREATER, self.random.randrange(2))
        then, otherwise = self._branch(), self._branch()
        return TxnCommand((Txn((compare,), len(then), len(otherwise)), *then, *otherwise))

    def _branch(self) -> list[Any]:
        """Return writes that do not overlap, as etcd requires."""
        random = self.random
        written, deleted = random.sample(GROUPS, 2)
        numbers = random.sample(range(KEYS_PER_GROUP), random.randint(1, KEYS_PER_GROUP))
        steps: list[Any] = [self._put(written + b"%d" % number) for number in numbers]
        if random.random() < 0.3:
            steps.insert(random.randint(0, len(steps)), DeleteRangeOp(*range_of_prefix(deleted)))
        return steps

    def _grant(self) -> GrantLease:
        return GrantLease(next(self._numbers), self.random.choice((2, 2, 60)))

    def _revoke(self) -> RevokeLease:
        return RevokeLease(self._lease())

    # --- faults ---

    def _inject_fault(self, fault: str, node_id: int) -> None:
        if fault == "crash":
            self.world.crash(self.world.master() or node_id)
        elif fault == "handover":
            self.world.nodes[node_id].driver.move_master(node_id).addErrback(lambda refused: None)
        else:
            self.world.network.isolate(node_id)

    def _bury_writes(self) -> None:
        """Fill the log with another manager's entries, so that a lagging node's snapshot has the last key change.

        A later change would wake the watches even if the snapshot's installation did not.
        """
        node_id = min(self.world.nodes.keys() - {self._unused_node})
        for _ in range(20):
            self.world.submit(node_id, b"filler=%d" % next(self._numbers) + bytes(5000))
            self._advance(0.03)

    def _heal(self) -> None:
        self.world.network.heal()
        for node_id, node in tuple(self.world.nodes.items()):
            if not node.running:
                self.world.restart(node_id)

    def _settle(self) -> None:
        """End the fault, and check that everything arrives without the help of further requests."""
        for client in self.clients:
            client.read_bytes = UNLIMITED
        if self._unused_node:
            self._bury_writes()
        self._heal()
        self._wait(self.world.waiting_for, 30.0, "unsettled cluster")
        if self.random.random() < 0.3:
            self.random.choice(self.etcd_clients).request_progress()
            self._advance(0.01)
        self._wait(self._undelivered, DELIVERY_S, "stalled watch")
        for client in self.etcd_clients:
            client.request_progress(is_settled=True)
        self._wait(self._undelivered, DELIVERY_S, "stalled progress")

    def _undelivered(self) -> list[str]:
        return [what for client in self.clients for what in client.waiting_for()]

    def _wait(self, pending: Callable[[], Any], within_s: float, problem: str) -> None:
        """Run until nothing is pending. Fail if the same things have been pending for ``within_s``."""
        previous, deadline_s = None, 0.0
        for _ in range(10_000):
            current = pending()
            if not current:
                return
            if current != previous:
                previous, deadline_s = current, self.world.clock.seconds() + within_s
            if self.world.clock.seconds() > deadline_s:
                break
            self._advance(0.01)
        raise Mismatch(f"{problem}: {previous}")
