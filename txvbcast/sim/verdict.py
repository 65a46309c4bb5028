"""Invariants 25 and 29 to 31: judge a cluster on impaired machines by the injected faults and by what clients see."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Sequence

import attrs
from twisted.python.failure import Failure

from txvbcast.api.http.health import why_not_ready
from txvbcast.config import QueueConfig
from txvbcast.errors import Committed
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.machines import Machines
from txvbcast.sim.network import PACKET_BYTES
from txvbcast.sim.violations import Violation
from txvbcast.wire.kv_operations import GrantLease, encode_command
from txvbcast.wire.messages import Mode

#: The time to recover from several faults at once: heartbeat timeouts, plus a multiple of the injected slowness.
RECOVERY_TIMEOUTS = 10
RECOVERY_FACTOR = 60
#: The time for one request, in the same units.
REQUEST_TIMEOUTS = 3
REQUEST_FACTOR = 16
#: The slowness that a hung disk counts as, in heartbeat timeouts. The cluster waits for it before it carries on.
HUNG_DISK_TIMEOUTS = 0.25
#: The longest mean sync with which an election is sure to end, in heartbeat timeouts.
SYNC_TIMEOUTS_MAX = 5
#: The interval of the steady writes and of the clients' polls, in heartbeat timeouts.
POLL_TIMEOUTS = 0.25
#: The TTL of an abandoned lease, and the number above which its ID lies.
TTL_S = 1
LEASE_IDS = 1 << 40


class Exemption(enum.Enum):
    """The limits of the product that excuse a part of the verdict. ``docs/design/slow-machines.md`` describes them."""

    NO_MAJORITY = "no connected majority"
    HUNG_DISKS = "no majority of working disks"
    LONG_STOPS = "stops or round trips above the timeout"
    LONG_SYNCS = "syncs above the election limit"
    VOTES_TAKEN = "votes taken on request"
    LEASES_SUSPENDED = "leases suspended on request"
    SHORT_LOG = "a lag above the retained log"
    NOT_READMITTED = "no majority without the reverted nodes"
    ALL_COPIES_REVERTED = "every copy of a write reverted"
    ACTED_UNAWARE = "a reverted node acted before evidence reached it"


class Verdict:
    """Acts as the clients of a cluster, and requires the service that the faults of ``machines`` permit.

    :ivar absent: the members whose absence a caller has announced, and not ended.
    :ivar returning: the members that were absent, and have not been ready since.
    :ivar reverted: the members that were reverted, and have not been seen as voters of a working cluster since.
    :ivar may_take_votes: whether the configuration or a caller has allowed the cluster to shrink its quorum.
    """

    def __init__(self, world: Cluster, machines: Machines) -> None:
        quorum = world.config.quorum
        self.absent: set[int] = set()
        self.returning: set[int] = set()
        self.reverted: set[int] = set()
        self.may_take_votes = quorum.has_planned_floor or quorum.last_man_standing or len(world.nodes) == 2
        self._world = world
        self._machines = machines
        self._timeout_s = world.config.heartbeat.timeout_s
        self._slowness_s = 0.0
        self._writers: Sequence[int] = ()
        self._polls = 0
        self._was_ready: set[int] = set()
        self._stayed_ready: set[int] = set()

    def note_slowness(self) -> None:
        """Allow for the machines' current slowness until the cluster has next recovered."""
        for faults in self._machines.faults.values():
            hung_s = faults.disk_hangs * HUNG_DISK_TIMEOUTS * self._timeout_s
            self._slowness_s = max(self._slowness_s, faults.slowness_s + hung_s)

    @property
    def recovery_s(self) -> float:
        """The time within which the cluster must serve again."""
        return RECOVERY_TIMEOUTS * self._timeout_s + RECOVERY_FACTOR * self._slowness_s

    @property
    def request_s(self) -> float:
        """The time within which a request must succeed."""
        return REQUEST_TIMEOUTS * self._timeout_s + REQUEST_FACTOR * self._slowness_s

    def check(self, choose_writers: Callable[[list[int]], Sequence[int]] = list) -> Exemption | None:
        """Let the cluster recover under steady writes, and judge it. Return the reason if it need not commit.

        :param choose_writers: selects the nodes whose clients write, from those that must serve.
        :raises Violation: if the cluster serves less than its faults permit.
        """
        world = self._world
        self.note_slowness()
        until_s = world.clock.seconds() + self.recovery_s
        able = self._able()
        serving = sorted(able[Exemption.LONG_SYNCS] - world.witnesses)
        self._writers = choose_writers(serving) if serving else ()
        self._wait(lambda: False, RECOVERY_TIMEOUTS * self._timeout_s)
        self._was_ready.clear()
        while not (exemption := self._exemption(able)) and (problem := self._problem(serving)):
            if world.clock.seconds() >= until_s and not self._exemption(able):
                if not (problem.startswith("invariant 29") and self._lengthen_short_log(serving)):
                    raise self.violation(problem)
                until_s = world.clock.seconds() + self.recovery_s
        if exemption:
            world.exemptions[exemption.value] += 1
            return exemption
        self._check_abandoned_lease()
        world.exemptions["none"] += 1
        self.reverted -= {k for k in able[Exemption.LONG_SYNCS] & self.reverted if self._is_voter(k)}
        self._slowness_s = 0.0
        self.note_slowness()
        return None

    def commits(self) -> bool:
        """Return whether a write through any connected node commits within the time for one request."""
        nodes = sorted(self._able()[Exemption.NO_MAJORITY] - self._world.witnesses)
        responses = [self._request(node_id, Mode.BROADCAST) for node_id in nodes]
        self._wait(lambda: any(each() == "" for each in responses) or _are_answered(responses), self.request_s)
        return any(each() == "" for each in responses)

    def violation(self, problem: str) -> Violation:
        """Return a violation that also describes the faults and the nodes."""
        absent = f"absences are announced for {sorted(self.absent)}"
        return Violation(f"{problem}; {self._machines.describe()}; {absent}; {self._world.describe()}")

    # --- what the faults permit ---------------------------------------------------------

    def _able(self) -> dict[Exemption, set[int]]:
        """Return the machines that are within each limit and all earlier ones."""
        faults = self._machines.faults
        connected = {k for k in faults if faults[k].is_connected}
        writing = {k for k in connected if not faults[k].disk_hangs}
        responsive = {k for k in writing if faults[k].latency_s < self._timeout_s}
        return {
            Exemption.NO_MAJORITY: connected,
            Exemption.HUNG_DISKS: writing,
            Exemption.LONG_STOPS: responsive,
            Exemption.LONG_SYNCS: {k for k in responsive if faults[k].sync_s <= SYNC_TIMEOUTS_MAX * self._timeout_s},
        }

    def _exemption(self, able: dict[Exemption, set[int]]) -> Exemption | None:
        world = self._world

        def limit_for(voters: set[int]) -> Exemption | None:
            working = able[Exemption.LONG_SYNCS]
            trusted = working if working == world.nodes.keys() else working - self.reverted
            for limit, machines in (*able.items(), (Exemption.NOT_READMITTED, trusted)):
                if 2 * len(machines & voters) <= len(voters) or machines & voters <= world.witnesses:
                    return limit
            return None

        limit = limit_for(set(world.nodes))
        views = [world.nodes[k].driver.view for k in sorted(able[Exemption.NO_MAJORITY])]
        if not self.may_take_votes or not views:
            return limit
        # Only the nodes' status tells which votes were taken. The remaining voters must then commit.
        voters = max(views, key=lambda view: (view.log_epoch, view.tail)).table.voters
        return limit_for(set(voters)) and (limit or Exemption.VOTES_TAKEN)

    def _lengthen_short_log(self, serving: Sequence[int]) -> bool:
        """Restore the default log retention if a node lags by more than a reduced one. Return whether that was so."""
        world, queue = self._world, QueueConfig()
        journals = [world.nodes[node_id].driver.replica.journal for node_id in serving]
        if world.config.queue == queue or min(each.tail for each in journals) >= max(each.begin for each in journals):
            return False
        world.exemptions[Exemption.SHORT_LOG.value] += 1
        world.config = attrs.evolve(world.config, queue=queue)
        for node in world.nodes.values():
            node.driver.reconfigure(attrs.evolve(node.driver.config, queue=queue))
        return True

    def _is_voter(self, node_id: int) -> bool:
        node = self._world.nodes[node_id]
        member = node.driver.view.applied_table[node_id]
        return member.voter and member.disk_id == node.driver.identity().disk_id

    # --- what clients see ---------------------------------------------------------------

    def _problem(self, serving: Sequence[int]) -> str:
        """Send one request of each kind through the nodes. Return the first fault in the results, if any."""
        self._stayed_ready = set(filter(self._is_ready, self._world.serving))
        writes = {(k, mode): self._request(k, mode) for k in self._writers for mode in Mode}
        others = [(k, self._request(k, mode, 0)) for k in sorted(self._stayed_ready) for mode in (None, Mode.BROADCAST)]

        def is_answered() -> bool:
            return _are_answered([*writes.values(), *(each for k, each in others if k in self._stayed_ready)])

        self._wait(is_answered, self.request_s)
        for (node_id, mode), error in writes.items():
            if error() != "":
                return (
                    f"invariant 25: a {mode.value} transaction of node {node_id} has not committed "
                    f"({error() or 'no result'}), although a majority of the voters is able to commit"
                )
        for node_id in set(serving) - self.absent - self._was_ready:
            return f"invariant 29: node {node_id} keeps pace, but does not become ready"
        for node_id, error in others:
            if node_id in self._stayed_ready and error() != "":
                return f"invariant 30: node {node_id} stays ready, but does not serve ({error() or 'no result'})"
        return ""

    def _check_abandoned_lease(self) -> None:
        world = self._world
        if self.absent or self.returning:
            world.exemptions[Exemption.LEASES_SUSPENDED.value] += 1
            return
        node, lease = world.nodes[self._writers[0]], LEASE_IDS + self._polls
        kv, grant = node.kv_managers[0], encode_command(GrantLease(lease, TTL_S))
        results: list[Committed | Failure] = []
        node.deliver(lambda: node.driver.submit(kv.name, grant, timeout_s=self.request_s).addBoth(results.append))

        def has_ended() -> bool:
            is_applied = any(isinstance(each, Failure) or node.driver.applied >= each.seq for each in results)
            return is_applied and lease not in kv.store.held

        within_s = TTL_S + self.recovery_s
        self._wait(has_ended, within_s)
        if not has_ended() and not self._exemption(self._able()):
            raise self.violation(f"invariant 31: an abandoned lease of {TTL_S} s has lasted for {within_s:.1f} s")

    def _request(self, node_id: int, mode: Mode | None, size_bytes: int = PACKET_BYTES) -> Callable[[], str | None]:
        """Send a write, or without ``mode`` a read. Return a function for its error, which is None until it ends.

        :param size_bytes: the size of the payload. A path that drops large packets looks healthy until one is sent.
        """
        world, errors = self._world, list[Callable[[], str | None]]()

        def send() -> None:
            if mode is None:
                read = world.read(node_id, b"k0", self.request_s)
                errors.append(lambda: read.failed if read.ended_s else None)
            else:
                payload = (b"progress %d" % len(world.outcomes)).ljust(size_bytes)
                write = world.submit(node_id, payload, mode, self.request_s)
                errors.append(lambda: None if write.answer is None else _error_of(write.answer))

        world.nodes[node_id].deliver(send)
        return lambda: errors[0]() if errors else None

    def _is_ready(self, node_id: int) -> bool:
        is_running = self._machines.faults[node_id].process == "running"
        return is_running and not why_not_ready(self._world.nodes[node_id].driver.view)

    def _wait(self, condition: Callable[[], bool], within_s: float) -> None:
        """Write steadily and poll the nodes' readiness, until ``condition`` holds or the time has passed."""
        world = self._world
        until_s = world.clock.seconds() + within_s
        while True:
            self._polls += 1
            if self._writers:
                turn, index = divmod(self._polls, len(self._writers))
                self._request(self._writers[index], Mode.BROADCAST, 0 if turn % 2 else PACKET_BYTES)
            world.run(max(POLL_TIMEOUTS * self._timeout_s, min(self._slowness_s / 4, self._timeout_s)))
            ready = set(filter(self._is_ready, world.serving))
            self._was_ready |= ready
            self._stayed_ready &= ready
            self.returning -= ready & self._able()[Exemption.LONG_SYNCS]
            if condition() or world.clock.seconds() >= until_s:
                return


def _error_of(answer: Committed | BaseException) -> str:
    return "" if isinstance(answer, Committed) else repr(answer)


def _are_answered(responses: Iterable[Callable[[], str | None]]) -> bool:
    return all(error() is not None for error in responses)
