"""Invariants 25, 29 to 31, 38 and 40: judge a cluster by the injected faults and by what clients see.

The output's ``exemptions`` line counts how often each limit has excused a round. Its ``none`` counts the rounds in
which the cluster had to serve, including those that were excused only from ending a lease.

A node must not be able to excuse itself. A cleared vote therefore counts only if an injected absence or fault explains
it, and a backlog counts only up to what the clients have written.

With ``last_man_standing``, any member can look silent to an impaired master. An earlier fault of a master or a
candidate therefore explains every cleared vote, and so does a revert. That explanation ends when a verdict finds all
machines healthy and all members voting.

The verdict allows for the faults of whichever nodes have been a master or a candidate since the cluster last recovered,
because any voter may win an election. The nodes gain little by that choice. The time allowed never exceeds that for the
slowest connected machine, and a leader excuses a round only if an injected cut separates it from a working majority.
Invariants 38 and 49 limit the number of terms and the choice of a successor.
"""

import enum
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby

import attrs

from tests.simulation.machines.allowances import RECOVERY_TIMEOUTS, Allowances, log_bytes
from tests.simulation.machines.impairments import Machines
from tests.simulation.machines.scarcity import LOAD_MAX, Scarcity
from tests.simulation.machines.silent_members import SilentMembers
from txvbcast.api.http.health import why_not_ready
from txvbcast.config import QueueConfig
from txvbcast.errors import Committed
from txvbcast.sim.base.network import PACKET_BYTES
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.store.entry_lists import between, last_seq
from txvbcast.wire.kv_operations import GrantLease, encode_command
from txvbcast.wire.messages import Mode

#: The fraction of a machine's capacity up to which the cluster must become calm.
CALM_LOAD_MAX = 0.5
#: The period in which no request to a calm cluster fails, in heartbeat timeouts.
CALM_TIMEOUTS = 10
#: Each member may begin one term in a round. These are allowed in addition, for a failover and a handback.
EXTRA_TERMS = 2
#: The longest wait for a suspended lease, and for stopping machines to run together, in heartbeat timeouts.
PATIENCE_TIMEOUTS = 40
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
    PARTIAL_PARTITION = "a partial partition"
    OVERLOAD = "a load near the capacity"
    LONG_SYNCS = "syncs above the election limit"
    VOTES_TAKEN = "votes taken on request"
    LEASES_SUSPENDED = "leases suspended on request"
    SHORT_LOG = "a lag above the retained log"
    QUEUED_SNAPSHOT = "a snapshot that waits for ten timeouts"
    DROPPED_PROPOSAL = "a dropped proposal"
    NOT_READMITTED = "no majority without the reverted nodes"
    ALL_COPIES_REVERTED = "every copy of a write reverted"
    ACTED_UNAWARE = "a reverted node acted before evidence reached it"
    FALSE_ABORT = "a reverted node aborted a committed flight"
    LATER_MEMBERS_UNLINKED = "a bootstrap before a later member had a link"


@attrs.define(eq=False)
class Request:
    """A read or write of the verdict's clients.

    :ivar error: returns None until the request ends, and then its error or an empty string.
    """

    sent_s: float
    is_write: bool
    error: Callable[[], str | None] = lambda: None


class Verdict:
    """Acts as the clients of a cluster, and requires the service that the faults of ``machines`` permit.

    :ivar absent: the members whose absence a caller has announced, and not ended.
    :ivar copied: the members whose absences since they were last ready have all been copies.
    :ivar returning: the members that were absent, and have not been ready since.
    :ivar reverted: the members that were reverted, and have not been seen as voters of a working cluster since.
    :ivar learners: the members that are not meant to vote.
    :ivar may_take_votes: whether the configuration allows the cluster to shrink its quorum.
    :ivar silent: the members from which ``last_man_standing`` may have taken the vote.
    """

    def __init__(self, world: Cluster, machines: Machines, scarcity: Scarcity | None = None) -> None:
        quorum = world.config.quorum
        self.absent: set[int] = set()
        self.copied: set[int] = set()
        self.returning: set[int] = set()
        self.reverted: set[int] = set()
        self.learners: set[int] = set()
        self.may_take_votes = quorum.has_planned_floor or quorum.last_man_standing
        self.allowances = Allowances(world, machines, scarcity or Scarcity())
        self.silent = SilentMembers(world)
        self._world = world
        self._machines = machines
        self._timeout_s = world.config.heartbeat.timeout_s
        self._steady: list[Request] = []
        self._majority = set(world.present)
        self._may_lack_vote: set[int] = set()
        self._writers: Sequence[int] = ()
        self._polls = 0
        self._was_ready: set[int] = set()
        self._stayed_ready: set[int] = set()

    def on_members_changed(self, learners: set[int]) -> None:
        """Judge the cluster by its present members, after a membership change on healthy machines."""
        self.learners, self._majority = learners, set(self._world.present)
        self.returning.clear()
        self.allowances.reset()

    def note_slowness(self) -> None:
        """Allow for the machines' current faults until the cluster has next recovered. Call this when one begins."""
        self.allowances.note_faults()
        impaired = {k for k, faults in self._machines.faults.items() if faults.active() or self.allowances.load(k)}
        self._may_lack_vote |= impaired | self.absent | self.returning | self.reverted
        if self._world.config.quorum.last_man_standing:
            # Only the machines' faults can have begun at this very moment. A revert can bring back any earlier table.
            self.silent.note_faults(self._world.present if self.reverted else self.absent | self.returning)
            self.silent.note_faults(filter(self.allowances.load, self._machines.faults))
            self.silent.note_votes(self.lacking_votes(), self.allowances.leaders)
            self.silent.note_faults(impaired | self._machines.cut_nodes())

    def limit(self) -> Exemption | None:
        """Return the limit of the product that the current faults exceed, if there is one."""
        self.note_slowness()
        return self._exemption(self._able())

    @property
    def recovery_s(self) -> float:
        """The time within which every connected machine must serve again."""
        return self.allowances.recovery_s(self._machines.connected())

    @property
    def request_s(self) -> float:
        """The time within which a request that needs every connected machine must succeed."""
        return self.allowances.request_s(self._machines.connected())

    def check(self, choose_writers: Callable[[list[int]], Sequence[int]] = list) -> Exemption | None:
        """Let the cluster recover under steady writes, and judge it. Return the reason if it need not commit.

        :param choose_writers: selects the nodes whose clients write, from those that must serve.
        :raises Violation: if the cluster serves less than its faults permit.
        """
        world = self._world
        self.note_slowness()
        began_s, first_seq, able = world.clock.seconds(), last_seq(world.applied), self._able()
        serving = sorted(able[Exemption.LONG_SYNCS] - world.witnesses - self._machines.cut_nodes())
        self._writers, self._steady = choose_writers(serving) if serving else (), []
        self._wait(lambda: False, RECOVERY_TIMEOUTS * self._timeout_s)
        self._check_lone_masters()
        exemption = self._await_service(serving, began_s)
        world.count_check("service", exemption is not None)
        if exemption is Exemption.OVERLOAD:
            self._check_overloaded()
        has_committed = exemption is Exemption.LONG_STOPS and self._check_between_stops()
        has_writers = not exemption and bool(self._writers)
        world.count_check("abandoned lease", not (has_writers and self._check_abandoned_lease()))
        world.count_check("calm", not (has_writers and self._check_calm(first_seq)))
        if not has_committed:
            world.exemptions[exemption.value if exemption else "none"] += 1
        if not exemption:
            # A member that had to become ready has no excuse for lacking its vote.
            ready = set(serving) - self.absent
            voting = {k for k in able[Exemption.LONG_SYNCS] if k in ready or self._is_voter(k)}
            self.reverted -= voting
            self._may_lack_vote -= voting
            self.allowances.reset()
            is_healthy = not any(faults.active() for faults in self._machines.faults.values())
            if is_healthy and not (self._may_lack_vote or self.absent or self.lacking_votes()):
                self.silent.reset()
        return exemption

    def commits(self) -> bool:
        """Return whether a write through any connected node commits within the time for one request."""
        nodes = sorted(self._machines.connected() - self._world.witnesses)
        writes = [self._request(node_id, Mode.BROADCAST, timeout_s=self.request_s) for node_id in nodes]
        self._wait(lambda: _has_commit(writes) or _are_answered(writes), self.request_s)
        return _has_commit(writes)

    def violation(self, problem: str) -> Violation:
        """Return a violation that also describes the faults and the nodes."""
        absent = f"absences are announced for {sorted(self.absent)}"
        return Violation(f"{problem}; {self._machines.describe()}; {absent}; {self._world.describe()}")

    # --- what the faults permit ---------------------------------------------------------

    def _able(self, between_stops: bool = False) -> dict[Exemption, set[int]]:
        """Return the machines that are within each limit and all earlier ones."""
        faults, allowances, connected = self._machines.faults, self.allowances, self._machines.connected()
        writing = {k for k in connected if not faults[k].disk_hangs}
        responsive = {k for k in writing if allowances.latency_s(k, between_stops) < self._timeout_s}
        spare = {k for k in responsive if allowances.load(k) <= LOAD_MAX}
        return {
            Exemption.NO_MAJORITY: connected,
            Exemption.HUNG_DISKS: writing,
            Exemption.LONG_STOPS: responsive,
            Exemption.OVERLOAD: spare,
            Exemption.LONG_SYNCS: {k for k in spare if faults[k].sync_s <= SYNC_TIMEOUTS_MAX * self._timeout_s},
        }

    def _voters(self) -> set[int]:
        """Return the members whose majority must commit.

        Those are the configured voters, apart from any that have lost their vote after an injected absence or fault.
        """
        voters = self._world.present.keys() - self.learners
        if not self.may_take_votes:
            return voters
        remaining, excused = self._logged_voters(), self._may_lack_vote
        if self._world.config.quorum.last_man_standing and voters - remaining:
            excused = excused | self.silent.explained(self.allowances.leaders)
        return (voters - excused) | remaining

    def _logged_voters(self) -> set[int]:
        """Return the voters in the newest log of a connected machine, or the configured ones if none is connected."""
        views = [self._world.nodes[k].driver.view for k in sorted(self._machines.connected())]
        if not views:
            return self._world.present.keys() - self.learners
        return set(max(views, key=lambda view: (view.log_epoch, view.tail)).table.voters)

    def lacking_votes(self) -> set[int]:
        """Return the configured voters that have no vote in the newest log of a connected machine."""
        return self._world.present.keys() - self.learners - self._logged_voters()

    def _can_commit(self, machines: set[int], voters: set[int]) -> bool:
        """Return whether one of these machines can be the master, and reaches a majority among them."""
        present = machines & voters
        return any(2 * len(self._machines.reached(k, present)) > len(voters) for k in present - self._world.witnesses)

    def _exemption(self, able: dict[Exemption, set[int]]) -> Exemption | None:
        members, working = set(self._world.present), able[Exemption.LONG_SYNCS]
        is_complete = working == members and not self._machines.cut_nodes()
        limits = {**able, Exemption.NOT_READMITTED: working if is_complete else working - self.reverted}

        def limit_for(voters: set[int]) -> Exemption | None:
            return next((limit for limit, machines in limits.items() if not self._can_commit(machines, voters)), None)

        voters = self._voters()
        if limit_for(voters):
            return limit_for(members - self.learners) or Exemption.VOTES_TAKEN
        for node_id in self._machines.cut_nodes() & self.allowances.leaders:
            heard = self._machines.reached(node_id, able[Exemption.NO_MAJORITY] & voters)
            if 2 * len(heard & limits[Exemption.NOT_READMITTED]) <= len(voters) < 2 * len(heard):
                return Exemption.PARTIAL_PARTITION
        return None

    def _fastest_majority(self) -> set[int]:
        """Return the fastest machines that can commit, or all if cuts or reverts leave the cluster no choice."""
        if self.reverted or self._machines.cut_nodes():
            return self._machines.connected()
        voters, majority = self._voters(), set[int]()
        for node_id in sorted(
            self._able()[Exemption.LONG_SYNCS] & voters, key=lambda k: self.allowances.recovery_s([k])
        ):
            majority.add(node_id)
            if self._can_commit(majority, voters):
                return majority
        return self._machines.connected()

    def _needed(self, node_id: int, mode: Mode | None) -> set[int]:
        """Return the machines for which a write through a node, or without ``mode`` a read, may wait."""
        connected = self._machines.connected()
        if mode in (Mode.TWO_PHASE, Mode.THREE_PHASE):
            return connected
        return {node_id} | self._majority | (self.allowances.leaders & connected)

    def _lengthen_short_log(self, serving: Sequence[int]) -> bool:
        """Restore the default log retention if a node lags by more than a reduced one. Return whether that was so."""
        world, queue = self._world, QueueConfig()
        lags = (log_bytes(world, world.disks[node_id].last_seq) for node_id in serving)
        if world.config.queue == queue or max(lags, default=0) <= world.config.queue.max_bytes:
            return False
        journals = [world.nodes[node_id].driver.replica.journal for node_id in serving]
        if all(one.stored >= other.begin for one in journals for other in journals):
            return False
        world.exemptions[Exemption.SHORT_LOG.value] += 1
        world.config = attrs.evolve(world.config, queue=queue)
        for node in world.nodes.values():
            node.driver.reconfigure(attrs.evolve(node.driver.config, queue=queue))
        return True

    def _is_voter(self, node_id: int) -> bool:
        node = self._world.nodes[node_id]
        member = node.driver.view.dispatched_table[node_id]
        return (member.voter or node_id in self.learners) and member.disk_id == node.driver.peers.identity().disk_id

    # --- what clients see ---------------------------------------------------------------

    def _await_service(self, serving: Sequence[int], began_s: float) -> Exemption | None:
        """Repeat requests of each kind until all succeed. Each must, once the machines that it needs have recovered."""
        able = self._able()
        self._was_ready.clear()
        while not (exemption := self._exemption(able)):
            elapsed_s = self._world.clock.seconds() - began_s
            problems = list(self._problems(serving))
            if not problems:
                break
            late = [(text, needed) for text, needed in problems if elapsed_s >= self.allowances.recovery_s(needed)]
            if late and not self._exemption(able):
                text, needed = late[0]
                if not self._lengthen_short_log(sorted(able[Exemption.LONG_SYNCS] & needed)):
                    raise self.violation(text)
                began_s = self._world.clock.seconds()
                self.note_slowness()
            if not any(map(self.allowances.load, self._world.present)):
                continue
            # Further requests of each kind would take the spare resources that a catch-up needs.
            if all(text.startswith("invariant 29") for text, _ in problems):
                left_s = began_s + self.recovery_s - self._world.clock.seconds()
                self._wait(lambda: set(serving) - self.absent <= self._was_ready, left_s)
            else:
                self._wait(lambda: False, len(self._writers) * self._timeout_s)
        return exemption

    def _problems(self, serving: Sequence[int]) -> Iterator[tuple[str, set[int]]]:
        """Send one request of each kind through the nodes. Yield each fault, with the machines that could delay it."""
        connected = self._machines.connected()
        if not self._writers and not self.commits():
            yield "invariant 25: no transaction commits, although a node reaches a majority of the voters", connected
        self._stayed_ready = set(filter(self._is_ready, self._world.serving))
        writes = {(k, mode): self._request(k, mode) for k in self._writers for mode in Mode}
        others = [(k, self._request(k, mode, 0)) for k in sorted(self._stayed_ready) for mode in (None, Mode.BROADCAST)]

        def is_answered() -> bool:
            return _are_answered([*writes.values(), *(each for k, each in others if k in self._stayed_ready)])

        self._wait(is_answered, self.request_s)
        for (node_id, mode), write in writes.items():
            if write.error() != "":
                text = (
                    f"invariant 25: a {mode.value} transaction of node {node_id} has not committed "
                    f"({write.error() or 'no result'}), although a majority of the voters is able to commit"
                )
                yield text, self._needed(node_id, mode)
        for node_id in set(serving) - self.absent - self._was_ready:
            yield f"invariant 29: node {node_id} keeps pace, but does not become ready", connected
        for node_id, request in others:
            if node_id in self._stayed_ready and request.error() != "":
                text = (
                    f"invariant 30: node {node_id} stays ready, but does not serve ({request.error() or 'no result'})"
                )
                yield text, self._needed(node_id, None)

    def _check_overloaded(self) -> None:
        """Require a commit if the load is the only limit, because it stays below the capacity."""
        machines, until_s = self._machines, self._world.clock.seconds() + self.recovery_s
        is_skipped = bool(self.reverted) or any(faults.active() for faults in machines.faults.values())
        self._world.count_check("commit under overload", is_skipped)
        if is_skipped:
            return
        while not self.commits():
            if self._world.clock.seconds() > until_s:
                raise self.violation("invariant 25: no transaction commits, although the load is below the capacity")
            self._wait(lambda: False, self._timeout_s)

    def _check_lone_masters(self) -> None:
        """Require that a master which hears no majority ends its term, unless stops keep restarting its timers."""
        world, machines = self._world, self._machines
        running = {k for k, faults in machines.faults.items() if faults.process == "running"}

        def is_timely(node_id: int) -> bool:
            return self.allowances.latency_s(node_id) < self._timeout_s / 2

        def lone_masters() -> Iterator[int]:
            for node_id in running:
                view = world.nodes[node_id].driver.view
                heard = [k for k in view.table.voters if k in running and not machines.is_cut(k, node_id)]
                if view.term is not None and 2 * len(heard) <= len(view.table.voters):
                    yield node_id

        for node_id in lone_masters():
            world.count_check("lone master", not is_timely(node_id))
        if any(map(is_timely, lone_masters())):
            self._wait(lambda: not any(map(is_timely, lone_masters())), self.allowances.recovery_s(world.present))
        for node_id in filter(is_timely, lone_masters()):
            raise self.violation(f"invariant 40: node {node_id} stays master, although it hears no majority")

    def _check_between_stops(self) -> bool:
        """Require a commit if a majority runs together for the recovery time. Return whether a write committed."""
        world, machines, able = self._world, self._machines, self._able(between_stops=True)
        exemption = self._exemption(able)
        world.count_check("commit between stops", exemption is not None)
        if exemption:
            return False
        began_s, working = world.clock.seconds(), able[Exemption.LONG_SYNCS]
        self._writers, self._steady = sorted(working - world.witnesses), []
        within_s = self.allowances.recovery_s(machines.connected(), between_stops=True)

        def is_overdue() -> bool:
            ran = {k for k in working if max(began_s, machines.resumes_s[k]) + within_s <= world.clock.seconds()}
            return not self._exemption({**able, Exemption.LONG_SYNCS: ran})

        self._wait(lambda: _has_commit(self._steady) or is_overdue(), PATIENCE_TIMEOUTS * self._timeout_s)
        if not _has_commit(self._steady) and is_overdue():
            raise self.violation(f"invariant 25: nothing commits, although a majority has run for {within_s:.1f} s")
        return _has_commit(self._steady)

    def _check_calm(self, first_seq: int) -> bool:
        """Require a period without a failed request, and few terms since ``first_seq``. Return False if skipped."""
        world, allowances, calm_s = self._world, self.allowances, CALM_TIMEOUTS * self._timeout_s
        if not allowances.is_steady() or max(map(allowances.load, self._machines.connected())) > CALM_LOAD_MAX:
            return False

        def is_calm() -> bool:
            streaks = [list(each) for is_good, each in groupby(self._steady, lambda r: r.error() == "") if is_good]
            failed_s = max((each.sent_s for each in self._steady if each.error()), default=0.0)
            return any(failed_s <= each[0].sent_s <= each[-1].sent_s - calm_s for each in streaks)

        self._wait(is_calm, self.recovery_s + calm_s)
        if self._exemption(self._able()):
            return False
        if not is_calm():
            errors = [each.error() or "no result" for each in self._steady if each.error() != ""]
            raise self.violation(f"invariant 38: no {calm_s:.1f} s pass without a failed request: {errors[-3:]}")
        terms = len({entry.epoch for entry in between(world.applied, first_seq - 1)}) - 1
        if terms > len(world.present) + EXTRA_TERMS:
            raise self.violation(f"invariant 38: {terms} terms have begun, although the faults have not changed")
        return True

    def _may_suspend_leases(self) -> bool:
        """Return whether a member is absent on request, other than in a copy during which it responds promptly."""
        away, machines = self.absent | self.returning, self._machines
        is_prompt = not (self.allowances.slowness_s(machines.faults) or machines.cut_nodes() or self.reverted)
        return bool(away - (self.copied & machines.connected() if is_prompt else set()))

    def _check_abandoned_lease(self) -> bool:
        """Require that a lease which nobody renews ends on time. Return False if that check is skipped."""
        world = self._world
        held_s = world.leases_config.hold_max_s if self._may_suspend_leases() else 0.0
        if held_s > PATIENCE_TIMEOUTS * self._timeout_s:
            world.exemptions[Exemption.LEASES_SUSPENDED.value] += 1
            return False
        node, lease = world.nodes[self._writers[0]], LEASE_IDS + self._polls
        kv, command = node.kv_managers[0], encode_command(GrantLease(lease, TTL_S))
        grants: list[Committed] = []

        def grant() -> None:
            result = node.driver.submit(kv.name, command, timeout_s=self.request_s)
            result.addCallbacks(grants.append, lambda _: node.clock.callLater(self._timeout_s, grant))

        def has_ended() -> bool:
            return any(node.driver.applied >= each.seq for each in grants) and lease not in kv.store.held

        node.deliver(grant)
        within_s = TTL_S + held_s + self.recovery_s
        self._wait(has_ended, within_s)
        if not has_ended() and not self._exemption(self._able()):
            problem = "has lasted" if grants else "could not be granted"
            raise self.violation(f"invariant 31: an abandoned lease of {TTL_S} s {problem} for {within_s:.1f} s")
        return has_ended()

    def _request(
        self, node_id: int, mode: Mode | None, size_bytes: int = PACKET_BYTES, timeout_s: float = 0.0
    ) -> Request:
        """Send a write, or without ``mode`` a read.

        :param size_bytes: the size of the payload. A path that drops large packets looks healthy until one is sent.
        :param timeout_s: by default, the time that the machines which it needs may take.
        """
        world, request = self._world, Request(self._world.clock.seconds(), mode is not None)
        timeout_s = timeout_s or self.allowances.request_s(self._needed(node_id, mode))

        def unless_late(error: str, ended_s: float) -> str:
            return error or ("answered too late" if ended_s > request.sent_s + timeout_s else "")

        def send() -> None:
            if mode is None:
                read = world.read(node_id, b"k0", timeout_s)
                request.error = lambda: unless_late(read.failed, read.ended_s) if read.ended_s else None
            else:
                payload = (b"progress %d" % len(world.outcomes)).ljust(size_bytes)
                write = world.submit(node_id, payload, mode, timeout_s)
                request.error = lambda: unless_late(_error_of(write.answer), write.ended_s) if write.ended_s else None

        world.nodes[node_id].deliver(send)
        return request

    def _is_ready(self, node_id: int) -> bool:
        is_running = self._machines.faults[node_id].process == "running"
        return is_running and not why_not_ready(self._world.nodes[node_id].driver.view)

    def _wait(self, condition: Callable[[], bool], within_s: float) -> None:
        """Write and read steadily and poll the nodes' readiness, until ``condition`` holds or the time has passed."""
        world = self._world
        until_s = world.clock.seconds() + within_s
        interval_s = max(
            POLL_TIMEOUTS * self._timeout_s, min(self.allowances.slowness_s(world.present) / 4, self._timeout_s)
        )
        working, self._majority = self._able()[Exemption.LONG_SYNCS], self._fastest_majority()
        while True:
            self._polls += 1
            if self._writers:
                turn, index = divmod(self._polls, len(self._writers))
                mode = None if turn % 4 == 3 else Mode.BROADCAST
                self._steady.append(self._request(self._writers[index], mode, 0 if turn % 2 else PACKET_BYTES))
            world.run(interval_s)
            self.allowances.note_leaders()
            ready = set(filter(self._is_ready, world.serving))
            self._was_ready |= ready
            self._stayed_ready &= ready
            self.returning -= ready & working
            if condition() or world.clock.seconds() >= until_s:
                return


def _error_of(answer: Committed | BaseException | None) -> str:
    return "" if isinstance(answer, Committed) else repr(answer)


def _are_answered(requests: Iterable[Request]) -> bool:
    return all(each.error() is not None for each in requests)


def _has_commit(requests: Iterable[Request]) -> bool:
    return any(each.is_write and each.error() == "" for each in requests)
