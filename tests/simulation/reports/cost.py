"""Measure the cost of a log entry and of a heartbeat round, in messages, bytes and steps, at several cluster sizes."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import attrs

from tests.simulation.world import World
from txvbcast.core.base.context import TICK
from txvbcast.core.base.effects import Effect
from txvbcast.core.base.inputs import Input, Received, TimerFired
from txvbcast.sim.base.network import CLUSTER_ID, Conditions
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.datagram import encode_datagram
from txvbcast.wire.messages import Heartbeat, HeartbeatReply, Message, Mode

#: The cluster sizes in the table in docs/design/cost.md.
SIZES = (2, 3, 5, 7, 15, 31, 51, 101)
#: Number of transactions to average over, each in its own flight (log entry), and their payload size.
FLIGHTS, PAYLOAD_BYTES = 4, 128
#: Virtual seconds to wait for a flight's traffic to end, and virtual seconds over which heartbeats are counted.
REST_S, BEATS_S = 0.5, 2.0
#: Disk latency is constant and network delay nearly so, which makes the master the first to store each entry.
DISK_S, CONDITIONS = (0.001, 0.001), Conditions(delay_min_s=0.0002, delay_max_s=0.0004)
#: The master of a new cluster, and the node that serves as a non-master coordinator.
MASTER, OTHER = 1, 2

_BEATS = (Heartbeat, HeartbeatReply)


class Traffic(SimObserver):
    """An observer that counts messages, bytes and replica steps, either for heartbeats or for all other traffic.

    :ivar messages: the number of messages of each type.
    :ivar sent: the number of messages that each node sent.
    :ivar sent_bytes: the number of bytes that each node sent, including frame headers.
    :ivar steps: the number of replica steps on each node.
    """

    def __init__(self, beats: bool) -> None:
        self.beats = beats
        self.reset()

    def reset(self) -> None:
        """Reset all counters."""
        self.messages: Counter[str] = Counter()
        self.sent: Counter[int] = Counter()
        self.sent_bytes: Counter[int] = Counter()
        self.steps: Counter[int] = Counter()

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        """Add a delivered message to its sender's totals.

        This network loses nothing, so every sent message is counted.
        """
        if isinstance(message, _BEATS) is self.beats:
            data = encode_frame(message) if by_link else encode_datagram(sender, CLUSTER_ID, message)
            self.messages[type(message).__name__] += 1
            self.sent[sender] += 1
            self.sent_bytes[sender] += len(data)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        """Count one event processed by a replica. Heartbeat messages and timer ticks count as heartbeat traffic."""
        of_beats = isinstance(event.message, _BEATS) if isinstance(event, Received) else _is_tick(event)
        if of_beats is self.beats:
            self.steps[node.node_id] += 1


def _is_tick(event: Input) -> bool:
    return isinstance(event, TimerFired) and event.key == TICK


@attrs.frozen
class Cost:
    """The average cost of committing one log entry or of one round of heartbeats.

    ``messages`` (by type), ``sent``, ``sent_bytes`` and ``steps`` are totals over all nodes. Each ``busiest_`` field is
    the maximum on any one node.
    """

    messages: Mapping[str, float]
    sent: float
    sent_bytes: float
    steps: float
    busiest_sent: float
    busiest_bytes: float
    busiest_steps: float

    @classmethod
    def of(cls, traffic: Traffic, count: int) -> Cost:
        """Divide the counters in ``traffic`` by ``count``, the number of log entries or heartbeat rounds measured."""
        counters = (traffic.sent, traffic.sent_bytes, traffic.steps)
        messages = {name: number / count for name, number in sorted(traffic.messages.items())}
        totals = [sum(counter.values()) / count for counter in counters]
        return cls(messages, *totals, *(max(counter.values()) / count for counter in counters))


class QuietCluster:
    """A simulated cluster without background load, used to count the messages that one operation needs."""

    def __init__(self, nodes: int, seed: int = 1) -> None:
        self._flights, self._beats = Traffic(beats=False), Traffic(beats=True)
        self.world = World(seed, nodes, CONDITIONS, DISK_S, observers=(self._flights, self._beats))
        self.world.run_until(self.world.quiet, 30.0, "settled", 0.05)
        self.world.run(self.world.config.heartbeat.interval_s / 5)  # counting begins and ends between two ticks

    def flight(self, mode: Mode, coordinator: int) -> Cost:
        """Measure the average cost of committing one transaction that is submitted on the node ``coordinator``."""
        self._flights.reset()
        for _ in range(FLIGHTS):
            outcome = self.world.submit(coordinator, b"x" * PAYLOAD_BYTES, mode)
            self.world.run(REST_S)
            assert outcome.kind == "committed", outcome
        return Cost.of(self._flights, FLIGHTS)

    def beat(self) -> Cost:
        """Measure the cost of one round of heartbeats, including every node's ticks during that interval."""
        self._beats.reset()
        self.world.run(BEATS_S)
        return Cost.of(self._beats, round(BEATS_S / self.world.config.heartbeat.interval_s))


# --- the formula --------------------------------------------------------------------------


def flight_messages(nodes: int, mode: Mode, coordinator: int) -> dict[str, int]:
    """Return the expected number of messages of each type for committing one log entry in a healthy cluster.

    A node never sends to itself. The master announces a commit to all members immediately. It sends the fully
    replicated watermark immediately to a coordinator that waits for it, and the others learn it from a heartbeat. With
    two nodes, a committed entry is already fully replicated.
    """
    others = nodes - 1
    messages = {"Order": others, "Stored": others, "Committed": others}
    if mode.voted or coordinator != MASTER:
        messages["Propose"] = others
    if mode.voted:
        messages["Vote"] = others
    if coordinator != MASTER and mode.voted:
        messages["Decide"] = 1
    if coordinator != MASTER and mode is Mode.THREE_PHASE and nodes > 2:
        messages["Committed"] += 1
    return messages


def beat_messages(nodes: int) -> dict[str, int]:
    """Return the expected number of messages of each type for one round of heartbeats."""
    return {"Heartbeat": nodes - 1, "HeartbeatReply": nodes - 1}


# --- the table ----------------------------------------------------------------------------

_HEAD = (
    "nodes", "broadcast, via the master", "broadcast, via another", "3pc, via the master", "3pc, via another",
    "heartbeat",
)  # fmt: skip


def table(sizes: Sequence[int]) -> Iterator[str]:
    """Yield a Markdown table with one row per cluster size. Each cell is total messages / kilobytes / steps."""
    yield f"| {' | '.join(_HEAD)} |"
    yield f"|{' --- |' * len(_HEAD)}"
    for nodes in sizes:
        cluster = QuietCluster(nodes)
        costs = [
            cluster.flight(mode, node_id) for mode in (Mode.BROADCAST, Mode.THREE_PHASE) for node_id in (MASTER, OTHER)
        ]
        costs.append(cluster.beat())
        cells = (f"{cost.sent:.0f} / {cost.sent_bytes / 1000:.1f} / {cost.steps:.0f}" for cost in costs)
        yield f"| {nodes} | {' | '.join(cells)} |"
