"""Random runs: a workload under faults drawn from a seed, followed by a fault-free phase that checks liveness."""

from collections.abc import Iterator, Sequence
from itertools import permutations
from random import Random

import attrs

from tests.simulation.bookings.run import BookingRun
from tests.simulation.checks.dropped_proposals import DroppedProposals
from tests.simulation.checks.lasting_state import UNTIL_NEXT_WRITES
from tests.simulation.checks.leaks import Leaks
from tests.simulation.checks.progress import WritesCommit
from tests.simulation.checks.read_progress import ReadsProgress
from tests.simulation.checks.restarts import Recovery
from tests.simulation.checks.retention import LogSizes
from tests.simulation.checks.verdict import Exemption
from tests.simulation.copies.options import Difference
from tests.simulation.copies.run import CopyRun
from tests.simulation.faults.bad_reads import BadReads
from tests.simulation.faults.chosen_masters import REINSTATEMENT, ChosenMasters
from tests.simulation.faults.full_disks import FullDisks
from tests.simulation.faults.injection import FaultInjector, disk_failed
from tests.simulation.faults.lasting_faults import LastingFaults
from tests.simulation.faults.level_holds import LevelHolds
from tests.simulation.faults.member_reverts import MemberReverts
from tests.simulation.faults.platform_operations import PlatformOperations
from tests.simulation.faults.recoveries import Recoveries
from tests.simulation.faults.revert_signs import SignedReverts
from tests.simulation.faults.reverts import Reverts
from tests.simulation.faults.starved_masters import StarvedMasters
from tests.simulation.faults.unhealthy_members import OCCASIONS, UnhealthyMembers
from tests.simulation.machines.capacities import shrunk
from tests.simulation.machines.custom_managers import has_custom_managers
from tests.simulation.machines.databases import Databases
from tests.simulation.machines.differences import Differences
from tests.simulation.machines.scarcity import Resources
from tests.simulation.machines.short_timers import ShortTimers
from tests.simulation.machines.slices import SlowApplies
from tests.simulation.options import MEMBER_FAULTS, Options
from tests.simulation.workloads.aimed_faults import AimedFaults
from tests.simulation.workloads.clients import Clients
from tests.simulation.workloads.compactions import Compactions
from tests.simulation.workloads.kv_clients import RATE_MAX, KvClients
from tests.simulation.workloads.lease_holders import Holders
from tests.simulation.workloads.operators import Operators
from tests.simulation.workloads.queries import Querier
from tests.simulation.workloads.remote import RemoteClients, RemoteLoad
from tests.simulation.world import World
from txvbcast.config.settings import KvConfig, LeasesConfig, QueueConfig
from txvbcast.core.queue.catchup import WINDOW_ENTRIES
from txvbcast.errors import Committed, SubmissionError
from txvbcast.interfaces import Tx
from txvbcast.kv.watches.cursor import CHANGES_AT_ONCE
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.client_links import ClientConditions
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import Mode

#: All nodes must be normal and caught up within this many heartbeat timeouts after the faults end.
SETTLE_TIMEOUTS = 75
#: A run with disks that lose entries is watched for this many heartbeat timeouts after the faults have ended.
LOSSY_END_TIMEOUTS = 15
#: The fraction of faults that are membership changes, in runs that enable them.
MEMBERS_CHANGE = 0.4
#: While the cluster recovers, a simulated operator checks ``OPERATOR_CHECKS - 1`` times whether it is waiting for a
#: lost disk.
OPERATOR_CHECKS = 5
#: The quality of remote clients' connections while faults are injected.
CLIENT_CONDITIONS = ClientConditions(link_break=0.002, clog=0.002)
#: The shortest mean time between aimed faults. Most moments occur only in a cluster that has recovered.
AIMED_EVERY_S_MIN = 2.5
#: The largest cluster whose run ends with aimed faults alone. Larger ones cost more time, and offer no further points
#: for a fault.
AIMED_IN_TURN_NODES_MAX = 5
#: Interval between checks whether the cluster has settled, in virtual seconds.
POLL_INTERVAL_S = 0.05
#: An idle node must release everything within this time, which exceeds its longest delay for a retry.
RELEASE_S = 40.0
LEAK_POLL_INTERVAL_S = 1.0
#: What a node keeps until its next writes, it must release within this many. With the smallest capacities, each
#: frees only four key events, and a bulk put and its deletion can leave twice ``CHANGES_AT_ONCE`` of them.
RELEASE_WRITES = CHANGES_AT_ONCE
WRITES_PER_POLL = 20
#: A time in 2027.
BEGAN_UNIX_S = 1_800_000_000.0
#: The delays after which a node releases what a peer or client might still ask for, shortened for that wait.
IDLE_TIMERS = {
    "core.queue.catchup.SERVED_S": 0.5,
    "kv.retention.POLL_INTERVAL_S": 0.05,
    "node.snapshots.snapshot_monitor.POLL_INTERVAL_S": 0.5,
}


class _Windows(SimObserver):
    """An observer that limits how many log entries each node transfers at a time during catch-up."""

    def __init__(self, entries: int) -> None:
        self._entries = entries

    def on_life(self, node: SimNode) -> None:
        node.driver.replica.server.window = self._entries

    def stop_faults(self) -> None:
        """Restore the production defaults for the log transfer size and for log retention."""
        self._entries, queue = WINDOW_ENTRIES, QueueConfig()
        self.world.config = attrs.evolve(self.world.config, queue=queue)
        for node in self.world.nodes.values():
            self.on_life(node)
            node.driver.reconfigure(attrs.evolve(node.driver.config, queue=queue))


class _KvLimits(SimObserver):
    """An observer that sets ``leases.hold_max`` and ``kv.history_changes`` before the nodes start."""

    def __init__(self, options: Options) -> None:
        self._options = options

    def on_world(self, world: Cluster) -> None:
        world.leases_config = LeasesConfig(hold_max_s=self._options.hold_max_s)

    def on_life(self, node: SimNode) -> None:
        node.kv_config = KvConfig(history_changes=self._options.history_changes)


class _WallClock(SimObserver):
    """An observer that sets the date, from which recoveries take their seqs. Otherwise each skips a fixed number."""

    def on_world(self, world: Cluster) -> None:
        world.began_unix_s = BEGAN_UNIX_S


class Swarm:
    """One random simulation run.

    :param seed: determines the workload, the faults and all delays.
    :param options: the options to use instead of those drawn from the seed.
    :param observers: further observers of the run, besides the invariant checks.
    :ivar is_excused: whether the run has ended early, at a violation that a limit of the product excuses.
    """

    def __init__(self, seed: int, options: Options | None = None, observers: Sequence[SimObserver] = ()) -> None:
        self.seed = seed
        self.is_excused = False
        options = options or Options.draw(seed)
        scarce = tuple(k for k in options.scarcity.scarce_nodes if k <= options.nodes)  # a caller may reduce the nodes
        if scarce != options.scarcity.scarce_nodes:
            scarcity = attrs.evolve(options.scarcity, scarce_nodes=scarce or (options.nodes,))
            options = attrs.evolve(options, scarcity=scarcity)
        self.options = options
        self._random = Random(f"applications {seed}")
        self._clients = Clients(options, Random(f"clients {seed}"))
        self._windows = _Windows(options.window)
        self._timers = ShortTimers(options.checkpoint_ms, options.pin_s)
        self.resources = Resources(options.scarcity) if options.scarcity.scarce_nodes or options.replayed else None
        observers = (*observers, self.resources) if self.resources else observers
        is_passing = options.has_passing_faults and not options.bookings
        self._further_faults: list[SlowApplies | Databases | FullDisks | BadReads] = []
        if is_passing and options.apply_s and not any(isinstance(observer, SlowApplies) for observer in observers):
            self._further_faults.append(SlowApplies(seed, options.apply_s))
        self._databases = Databases(seed, options.databases) if is_passing and options.databases else None
        if self._databases:
            self._further_faults.append(self._databases)
        if is_passing and options.full_disks:
            full_disks = FullDisks(Random(f"disk space {seed}"), lambda node_id: disk_failed(self._injector, node_id))
            self._further_faults.append(full_disks)
        if is_passing and options.bad_reads:
            self._further_faults.append(BadReads(Random(f"corrupt reads {seed}")))
        self._operators = Operators(Random(f"operators {seed}"))
        operators = (self._operators,) if is_passing and options.operators else ()
        queried = self._databases if options.databases and options.databases.has_linearizable_queries else None
        self._querier = Querier(Random(f"queries {seed}"), queried)
        observers = (*observers, *self._further_faults, *operators, self._querier)
        load = RemoteLoad(options.programs, options.rate, options.keys, options.modes)
        self._remote = RemoteClients(load, Random(f"remote clients {seed}"), CLIENT_CONDITIONS)
        remote = (self._remote, self._remote.links) if options.programs else ()
        is_slowed = any(isinstance(observer, SlowApplies) for observer in observers)  # that is a second fault
        progress = (WritesCommit(),) if options.must_commit and not is_slowed else ()
        has_holders = any(isinstance(observer, Holders) for observer in observers)
        holders = (Holders(hold_max_s=None),) if options.lasting and not has_holders else ()
        self.compactions = Compactions(Random(f"compactions {seed}"))
        loses_nothing = not (options.lossy or options.reverts)
        compactions = (self.compactions,) if options.compactions and loses_nothing else ()
        self._kv_clients = KvClients(options, Random(f"key-value requests {seed}"))
        kv_clients = self._kv_clients.observers if options.kv_clients and loses_nothing else ()
        reads = (ReadsProgress(),) if loses_nothing else ()
        self.bookings = BookingRun(seed, options.bookings, CLIENT_CONDITIONS) if options.bookings else None
        bookings = self.bookings.observers if self.bookings else ()
        self.copies = CopyRun(seed, options.copies) if options.copies else None
        observers = (*observers, *self.copies.observers) if self.copies else observers
        if self._databases or options.copies:
            may_differ = options.copies is not None and options.copies.difference is not Difference.NONE
            observers = (*observers, Differences(may_differ))
        self._log_sizes = LogSizes()
        self._leaks = Leaks(self._kv_clients.services)
        clients = (self._log_sizes, self._clients, *remote, *compactions, *kv_clients, self._leaks, *bookings, *reads)
        with shrunk(options.small_capacities):
            self.world = self._make_world((self._windows, self._timers, *clients, *progress, *holders, *observers))
        self.world.refuse = self._refuse
        self._injector = FaultInjector(
            self.world, Random(f"faults {seed}"), options.pauses_lose_packets, options.traits
        )
        self._faults_stopped = False

    def _make_world(self, observers: Sequence[SimObserver] = ()) -> World:
        options = self.options
        return World(
            self.seed,
            options.nodes,
            options.conditions,
            options.disk_s,
            options.config(),
            observers=(
                _KvLimits(options),
                *((_WallClock(),) if options.recoveries or options.reverts else ()),
                *((LevelHolds(Random(f"holds {self.seed}"), options.seconds),) if options.level_holds else ()),
                *observers,
            ),
            vote_delay=self._vote_delay if options.vote_s else None,
            upgraded=options.upgraded,
            witnesses=frozenset({options.nodes} if options.witness else ()),
            lossy=options.lossy or (options.lasting and options.reverts),
            strict=True,
        )

    def run(self) -> World:
        """Inject faults, let the cluster recover, run the final checks, and return the simulated cluster.

        :raises Violation: if an invariant is violated, or the cluster makes no progress after the faults end.
        """
        with shrunk(self.options.small_capacities):
            return self._run()

    def _run(self) -> World:
        self._remote.begin()
        self.world.count_check("single steps", self.world.lossy)
        if self.options.lasting and self.options.reverts:
            return self._run_reverts()
        if self.options.lasting:
            kinds, is_replayed = self.options.lasting_kinds, self.options.replayed
            LastingFaults(self._injector, self._make_world, kinds, self.resources, is_replayed).run(
                self.options.seconds
            )
        elif self.options.platforms:
            PlatformOperations(self._injector).run(self.options.seconds)
        elif self.options.starved == REINSTATEMENT and not self.options.faults:
            ChosenMasters(self.world, self._injector.random).run()
        elif self.options.starved and not self.options.faults:
            runner = UnhealthyMembers if self.options.starved in OCCASIONS else StarvedMasters
            runner(self.world, self._injector.random, self.options.starved).run()
        elif self.bookings:
            if self.options.faults:
                self.world.clock.post(1.5, self._inject)
            self.bookings.run(self._injector, self.options.seconds)
        else:
            self._run_passing_faults()
        return self._finish()

    def _run_passing_faults(self) -> None:
        world, options, aimed = self.world, self.options, None
        world.clock.post(1.5, self._inject)
        if options.upgraded and options.upgrade_fault:
            self._injector.delay_upgrade(options.upgrade_fault, options.seconds * self._injector.random.random())
        if options.has_passing_faults and not self.copies:
            Recoveries(self._injector, Random(f"recoveries {self.seed}"), options.recoveries).begin(options.seconds)
        if self.copies:
            self.copies.begin(self._injector)
        if options.aimed and not (options.must_commit or options.lossy):
            every_s = max(options.fault_every_s, AIMED_EVERY_S_MIN)
            aimed = AimedFaults(self._injector, Random(f"moments {self.seed}"), every_s, self._kv_clients)
            world.observers.add(aimed)
        world.run(options.seconds)
        if aimed and options.kv_clients and options.nodes <= AIMED_IN_TURN_NODES_MAX:
            self._faults_stopped = True
            self._clients.stop()
            self._remote.stop()
            self._operators.stop()
            self._kv_clients.rate = RATE_MAX
            aimed.strike_in_turn()

    def _reverts(self) -> Reverts:
        def make_twin() -> Reverts:
            return Swarm(self.seed, self.options)._reverts()

        options = self.options
        if options.revert_signs:
            return SignedReverts(self._injector, make_twin, options.lasting_kinds, options.revert_signs)
        return (MemberReverts if options.comings else Reverts)(self._injector, make_twin, options.lasting_kinds)

    def _run_reverts(self) -> World:
        reverts = self._reverts()
        try:
            reverts.run(self.options.seconds)
            self._finish()
        except Violation as violation:
            exemption = reverts.exemption(violation)
            if exemption is None:
                raise
            self.world.exemptions[exemption.value] += 1
            self.world.count_check("end of the run", is_skipped=True)
            self.is_excused = True
        self.world.exemptions.update(Exemption.FALSE_ABORT.value for _ in self.world.falsely_aborted)
        return self.world

    def _finish(self) -> World:
        world = self.world
        self._faults_stopped = True
        self._clients.stop()
        self._remote.stop()
        self._kv_clients.stop()
        self._querier.stop()
        self.compactions.stop()
        self._operators.stop()
        for observer in self._further_faults:
            observer.stop_faults()
        if self.copies:
            self.copies.stop_faults()
        self._injector.stop_faults()
        self._windows.stop_faults()
        self._timers.stop_faults()
        world.network.conditions = attrs.evolve(self.options.conditions, link_break=0.0)
        if self.options.lossy:  # Only an operator can choose between diverged histories if none has a quorum.
            world.run(LOSSY_END_TIMEOUTS * world.config.heartbeat.timeout_s)
            world.count_check("end of the run", is_skipped=True)
            return world
        self._settle("a settled cluster and a response for every client")
        self._check_idle()
        if self.bookings:
            self.bookings.buy_unopposed()
            self._check_idle()
        if self.copies:
            self.copies.check_last_report()
        self._check_leaks()
        if self.options.final_restart:
            self._check_restart()
        self._check_progress()
        world.check()
        world.count_check("end of the run", is_skipped=False)
        return world

    def _inject(self) -> None:
        if not self._faults_stopped:
            kinds = self.options.faults
            if self.options.comings and self._injector.random.random() < MEMBERS_CHANGE:
                kinds = tuple(sorted(MEMBER_FAULTS))
            self._injector.inject(self._injector.random.choice(kinds))
            delay_s = self._injector.random.expovariate(1 / self.options.fault_every_s)
            self.world.clock.post(delay_s, self._inject)

    def _refuse(self, node_id: int, tx: Tx) -> str:
        refused = not self._faults_stopped and self._random.random() < self.options.refusal
        return "by chance" if refused else ""

    def _vote_delay(self) -> float:
        return 0.0 if self._faults_stopped else self._random.random() * self.options.vote_s

    def _has_recovered(self) -> bool:
        """Return whether the cluster is idle, and has replaced all connections that were silently dropped."""
        world = self.world
        return world.quiet() and not any(world.network.is_dropped(*pair) for pair in permutations(world.present, 2))

    def _settle(self, what: str) -> None:
        within_s = SETTLE_TIMEOUTS * self.world.config.heartbeat.timeout_s
        for part in range(1, OPERATOR_CHECKS):
            self.world.clock.post(within_s * part / OPERATOR_CHECKS / 4, self._injector.operate)
        # A batch of syncs that began on a slow disk keeps its duration after the fault has ended.
        within_s += max([0.0, *(node.disk_clock.busy_until_s - node.clock.seconds() for node in self.world.alive)])
        try:
            self.world.run_until(self._has_recovered, within_s, what, POLL_INTERVAL_S)
        except Violation:
            raise
        except AssertionError as error:
            busy = self.bookings.unfinished() if self.bookings and self.world.settled() else iter(())
            raise Violation(next(busy, f"invariant 15: {error}")) from error

    def _check_idle(self) -> None:
        """Wait until all clients have been served, and the nodes hold nothing for any request."""
        world = self.world
        until_s = world.clock.seconds() + SETTLE_TIMEOUTS * world.config.heartbeat.timeout_s
        while problem := next(self._unfinished(), ""):
            if world.clock.seconds() >= until_s:
                raise Violation(f"{problem}, long after the faults ended; {world.describe()}")
            world.run(POLL_INTERVAL_S)
        self._settle("a settled cluster after the last key-value request")

    def _unfinished(self) -> Iterator[str]:
        yield from self._kv_clients.unfinished()
        yield from self._operators.unfinished()
        yield from self._databases.unfinished() if self._databases else ()
        yield from self.bookings.unfinished() if self.bookings else ()
        yield from self.copies.unfinished() if self.copies else ()
        yield from (f"invariant 46: {log}" for log in self._log_sizes.oversized())

    def _check_leaks(self) -> None:
        """Require that the nodes release each thing that they hold. Some clients still renew their leases."""
        world, omitting = self.world, self.world.omitted_managers
        self._kv_clients.close()
        known = [each for each in world.alive if not (has_custom_managers(each) or each.node_id in omitting)]
        for node in world.alive:
            node.driver.replica.server.served_s = IDLE_TIMERS["core.queue.catchup.SERVED_S"]
            world.count_check("leaks", node not in known)
        until_s, writes = world.clock.seconds() + RELEASE_S, 0
        held = self._leaks.find(known)
        with shrunk(IDLE_TIMERS):
            while held:
                if world.clock.seconds() >= until_s:
                    if writes >= RELEASE_WRITES or not UNTIL_NEXT_WRITES.issuperset(name for _, name in held):
                        raise Violation(f"invariant 46: long after the faults ended, {'; '.join(held.values())}")
                    self._write_keys(range(writes, writes + WRITES_PER_POLL))
                    writes += WRITES_PER_POLL
                world.run(LEAK_POLL_INTERVAL_S * self._random.random())  # so as not to keep in step with a timer
                nodes = [node for node in world.alive if any(node is each for each, _ in held)]
                held = {name: text for name, text in self._leaks.find(nodes).items() if name in held}
        self._settle("a settled cluster after the nodes have released everything")

    def _write_keys(self, numbers: range) -> None:
        """Write a key in one entry after another. Only a write with a request ID reaches the deduplication table."""
        node, payload = next(iter(self.world.serving.values())), put_payload("release", b"")
        for number in numbers:
            written = node.driver.submit(node.kv_managers[0].name, payload, request_id=f"release {number}")
            written.addErrback(lambda failure: failure.trap(SubmissionError))
            self.world.run(POLL_INTERVAL_S)

    def _check_restart(self) -> None:
        """Cut the power of all machines, and check that each node recovers its state."""
        world = self.world
        world.observers.add(Recovery(world))
        for restart in (world.crash, world.restart):
            for node_id in world.present:
                restart(node_id)
        self._settle("a settled cluster after a restart of all nodes")

    def _check_progress(self) -> None:
        """Check that every node can serve a read and commit a transaction in every mode."""
        world, dropped = self.world, DroppedProposals(self.world)
        world.observers.add(dropped)
        asked = [
            world.submit(node_id, b"%d %b" % (node_id, mode.value.encode()), mode)
            for node_id in world.serving
            for mode in Mode
        ]
        reads = [world.read(node_id, b"k0") for node_id in world.serving]
        self._settle("responses to the requests made after the faults ended")
        asked = [dropped.repeat_if_excused(outcome) for outcome in asked]
        if any(outcome.answer is None for outcome in asked):
            self._settle("responses to the requests that were repeated after a dropped proposal")
        for program in self._remote.programs:  # one at a time, because they might all use the same node
            if program.is_stranded:
                continue
            asked += program.demand()
            self._settle("responses to a remote client's requests after the faults ended")
        for outcome in asked:
            if not isinstance(outcome.answer, Committed):
                raise Violation(
                    f"invariant 15: after the faults ended, a {outcome.mode.value} transaction on node "
                    f"{outcome.node_id} failed: {outcome.answer!r}"
                )
        for read in reads:
            if read.failed:
                raise Violation(
                    f"invariant 15: after the faults ended, a read on node {read.node_id} failed: {read.failed}"
                )
