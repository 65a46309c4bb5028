"""The options of a random run, drawn from its seed.

Each run uses only a subset of the fault kinds, commit modes and network conditions, because runs that mix everything
tend to reach the same states. This is swarm testing (Groce et al., 2012).
"""

from collections.abc import Mapping
from random import Random

import attrs

from tests.simulation.bookings.options import BookingOptions
from tests.simulation.copies.options import CopyOptions
from tests.simulation.faults.chosen_masters import REINSTATEMENT
from tests.simulation.faults.injection import FAULTS, UPGRADE_FAULTS
from tests.simulation.faults.recoveries import Recoveries
from tests.simulation.faults.revert_signs import REVERT_SIGNS
from tests.simulation.faults.starved_masters import MOVING, STAYING
from tests.simulation.faults.unhealthy_members import OCCASIONS
from tests.simulation.machines import capacities
from tests.simulation.machines.databases import DatabaseOptions
from tests.simulation.machines.scarcity import Scarcity
from tests.simulation.machines.stored_logs import MIXED_LEVEL, STORED_LEVELS
from txvbcast.config import (
    HEARTBEAT_PRESETS,
    STATE_BYTES,
    KvConfig,
    LeasesConfig,
    LimitsConfig,
    MasterConfig,
    ProtocolConfig,
    QueueConfig,
    QuorumConfig,
    ResponseTimeoutConfig,
)
from txvbcast.core.queue.catchup import WINDOW_ENTRIES
from txvbcast.sim.base.network import Conditions
from txvbcast.wire.messages import Mode

#: The faults that add and remove members. ``Options.comings`` enables them independently of the other faults.
MEMBER_FAULTS = frozenset({"joined", "left"})
#: The fault that makes disks lose committed entries, and the kinds of fault injected in runs that include it.
LOSSY_FAULT = "rolled_back"
LOSSY_RUN_FAULTS = ("crashed", "isolated", LOSSY_FAULT, "split")
#: The fault of the runs that check progress during confirmed absences.
CONFIRMED_FAULT = "queued"
#: The fault of the runs that check progress while inactive nodes keep running.
EVACUATION_FAULT = "evacuated"
#: The faults that affect links but not datagrams, and the fraction of runs that have some in addition to their others.
LINK_FAULTS = ("connections_dropped", "small_mtu", "tcp_blocked")
LINK_SHARE = 0.3
#: The fault that ends an absence before its member resumes, and the fraction of runs with passing faults that add it.
WATCHED_FAULT = "watched"
WATCHED_SHARE = 0.3
#: The fraction of the runs with lasting faults that have at most five nodes and the default quorum rules.
DEFAULTS_SHARE = 0.7
#: The fraction of runs whose absences have traits, apart from those that always have them.
TRAITS_SHARE = 0.4
#: The fraction of runs whose clients also compact the key-value store and defragment their nodes.
COMPACTIONS_SHARE = 0.2
#: The fraction of runs with clients of the key-value store, and of those with passing faults that also aim some.
KV_CLIENTS_SHARE = 0.75
AIMED_SHARE = 0.75
#: The fraction of runs with scarce resources, among those with lasting faults and no reverts, and with passing faults.
SCARCE_LASTING_SHARE = 0.7
SCARCE_PASSING_SHARE = 0.1
#: The fraction of runs with passing faults in which a manager applies in slices, and in which one has a database.
SLICES_SHARE = 0.2
DATABASES_SHARE = 0.4
#: The fraction of booking runs with group commit.
GROUP_COMMIT_SHARE = 0.25
#: The fraction of runs with passing faults in which disks fill up, reads fail, and an operator is at work.
FULL_DISKS_SHARE = 0.4
BAD_READS_SHARE = 0.4
OPERATORS_SHARE = 0.4
#: The fraction of runs with passing faults in which the cluster also recovers with gaps in its log.
RECOVERIES_SHARE = 0.3
#: The fraction of runs with passing faults in which members hold the feature level.
LEVEL_HOLDS_SHARE = 0.1
#: The largest cluster with lasting faults and scarce resources. Such runs are long.
SCARCE_NODES_MAX = 5
#: The log between two snapshots, and the shorter retention, in a run with thin links. Its writes are large.
THIN_STATE_BYTES = 200_000
THIN_QUEUE_BYTES = 500_000
#: The ``leases.hold_max`` whose end a verdict can await, and the fraction of runs with lasting faults that have it.
SHORT_HOLD_S = 1.5
SHORT_HOLD_SHARE = 0.7
#: Maximum transactions per second by minimum cluster size, since transactions cost more in larger clusters.
RATE_MAX = {7: 5.0, 5: 10.0}
#: The faults of which a copy run has one, besides announced pauses.
COPY_RUN_FAULTS = ("crashed", "frozen", "isolated", "moved", "stopped")
#: The kind of run for each seed, in turn, so that even a short campaign has every kind. The length is a prime, so
#: that every nth seed has them all too.
ROTATION = (
    *("passing", "platforms", "passing", "passing", "passing", "bookings", "passing", "passing", "lasting"),
    *("member reverts", "passing", "bookings", "starved", "lasting", "confirmed", "lossy", "bookings", "passing"),
    *("passing", "reverts", "evacuations", "lasting", "bookings", "starved", "member reverts", "lasting", "platforms"),
    *("passing", "bookings", "confirmed", "member reverts", "lasting", "starved", "passing", "bookings", "passing"),
    *("reverts", "lossy", "lasting", "bookings", "evacuations"),
)
#: The fraction of runs with :mod:`.revert_signs`, among those with reverts and the default quorum rules.
SIGNED_REVERTS_SHARE = 0.35
#: The situations of the ``starved`` runs. Each group has its turn, and within it each situation.
SITUATIONS = (MOVING, STAYING, (*OCCASIONS, REINSTATEMENT))


@attrs.frozen
class Options:
    """The parameters of a random run.

    :ivar seconds: the virtual time during which faults are injected.
    :ivar faults: the kinds of fault to inject.
    :ivar fault_every_s: the mean time between faults.
    :ivar rate: the total number of transactions per second.
    :ivar keys: the number of registers that transactions write to.
    :ivar refusal: the probability that a node votes against a transaction.
    :ivar vote_s: the maximum time that a vote takes.
    :ivar retries: the probability that a client gives a transaction a request ID and retries it on another node.
    :ivar reads: the number of linearizable reads per transaction.
    :ivar planned_floor: ``quorum.planned_floor``, or None to leave it unset.
    :ivar programs: the number of clients that run the production client code over faulty connections. Together they
        double the load.
    :ivar upgraded: the feature level of the stored log on which the nodes start, or 0 if their disks are empty.
    :ivar upgrade_fault: the one of ``UPGRADE_FAULTS`` that keeps a member from starting with the others, if any.
    :ivar window: the number of log entries that nodes transfer at a time.
    :ivar state_bytes: the amount of log between two snapshots.
    :ivar queue_bytes: the amount of log that is retained for absent members.
    :ivar comings: whether members are added and removed, in addition to the other faults.
    :ivar witness: whether the last node is a witness.
    :ivar pauses_lose_packets: whether a pause stops a node's whole machine, and not only its process.
    :ivar lasting: whether the faults of :mod:`.lasting_faults` take the place of ``faults``.
    :ivar platforms: whether those of :mod:`.platform_operations` do.
    :ivar traits: whether announcements have random traits.
    :ivar lasting_kinds: the kinds of lasting fault. By default, the run draws a few.
    :ivar reverts: whether the run with lasting faults begins with those of :mod:`.reverts`.
    :ivar revert_signs: if not empty, one of these reveals the revert, as :mod:`.revert_signs` describes.
    :ivar compactions: whether the clients of :mod:`.compactions` run too, unless disks lose entries.
    :ivar kv_clients: whether the clients of :mod:`.kv_clients` run, unless disks lose entries.
    :ivar aimed: whether the faults of :mod:`.aimed_faults` are added, in a run that permits any fault.
    :ivar scarcity: the CPU quota, the bandwidth and the steady load.
    :ivar replayed: whether the lasting faults are replayed without announcements, to compare the gaps between commits.
    :ivar hold_max_s: the longest time for which absences suspend a lease.
    :ivar starved: the situation of :mod:`.starved_masters`, :mod:`.unhealthy_members` or :mod:`.chosen_masters`
        that takes the place of ``faults``, if any.
    :ivar bookings: the options of :mod:`.bookings`, if its workload and faults are added to ``faults``.
    :ivar checkpoint_ms: the interval between the checkpoints of a lease, if it is shortened.
    :ivar pin_s: for how long the log stays pinned for a silent member, if that is shortened.
    :ivar apply_s: the longest time for which :mod:`.slices` draws out one transaction, if at all.
    :ivar databases: the options of :mod:`.databases`, if its manager and faults are added to ``faults``.
    :ivar batches: the small values of some of :data:`.capacities.BATCHES`.
    :ivar limits: those of :data:`.capacities.LIMITS`, which apply only to runs with passing faults.
    :ivar history_changes: the number of changes that the key history keeps.
    :ivar full_disks: whether the faults of :mod:`.full_disks` are added to ``faults``.
    :ivar bad_reads: whether those of :mod:`.bad_reads` are.
    :ivar operators: whether the commands of :mod:`.operators` are.
    :ivar recoveries: the kinds of the :mod:`.recoveries` that are added to ``faults``.
    :ivar level_holds: whether members have the holds of :mod:`.level_holds`.
    :ivar final_restart: whether all nodes are restarted after the cluster has recovered, for invariant 60.
    :ivar copies: the options of :mod:`~tests.simulation.copies`, if its workload and faults are added to ``faults``.
    """

    nodes: int
    seconds: float
    preset: str
    conditions: Conditions
    disk_s: tuple[float, float]
    faults: tuple[str, ...]
    fault_every_s: float
    rate: float
    keys: int
    modes: tuple[Mode, ...]
    refusal: float
    vote_s: float
    retries: float
    reads: float
    flights: int
    flight_bytes: int
    pending: int
    planned_floor: int | None
    last_man_standing: bool
    handback: bool
    inactive_s: float
    programs: int = 0
    upgraded: int = 0
    upgrade_fault: str = ""
    window: int = WINDOW_ENTRIES
    state_bytes: int = STATE_BYTES
    queue_bytes: int = QueueConfig().max_bytes
    comings: bool = False
    witness: bool = False
    pauses_lose_packets: bool = False
    lasting: bool = False
    platforms: bool = False
    traits: bool = False
    lasting_kinds: tuple[str, ...] = ()
    reverts: bool = False
    revert_signs: tuple[str, ...] = ()
    compactions: bool = False
    kv_clients: bool = False
    aimed: bool = False
    scarcity: Scarcity = attrs.field(factory=Scarcity)
    replayed: bool = False
    hold_max_s: float = LeasesConfig().hold_max_s
    starved: str = ""
    bookings: BookingOptions | None = None
    checkpoint_ms: int | None = None
    pin_s: float | None = None
    apply_s: float = 0.0
    databases: DatabaseOptions | None = None
    batches: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    limits: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    history_changes: int = KvConfig().history_changes
    full_disks: bool = False
    bad_reads: bool = False
    operators: bool = False
    recoveries: tuple[str, ...] = ()
    level_holds: bool = False
    final_restart: bool = False
    copies: CopyOptions | None = None

    @classmethod
    def draw(cls, seed: int, soak: bool = False, may_book: bool = True) -> Options:
        """Draw the options for a seed. A ``soak`` run is much longer, with rarer faults and a lower load.

        :param may_book: whether this may be a booking run, which has its own resource managers.
        """
        options = cls._draw_common(seed, soak)
        # A long run's log grows faster than it could be sent within small limits.
        limits = {} if soak else capacities.draw(Random(f"limits {seed}"), capacities.LIMITS)
        turn, slot = divmod(seed, len(ROTATION))
        match kind := "passing" if soak else ROTATION[slot]:
            case "bookings" if may_book:
                # The checks expect no abort because a database has too many calls.
                limits = {path: each for path, each in limits.items() if not path.endswith("database_calls.CALLS_MAX")}
                return attrs.evolve(options._draw_bookings(Random(f"booking mode {seed}")), limits=limits)
            case "lossy":
                return options.with_lossy_disks()
            case "confirmed":
                return options.with_confirmed_absences()
            case "evacuations":
                return options.with_evacuations()
            case "lasting" | "reverts" | "member reverts":
                return options._draw_lasting(Random(f"lasting faults {seed}"), kind)
            case "platforms":
                return options.with_platform_operations(rolls_back=Random(f"platforms {seed}").random() < 0.2)
            case "starved":
                group = SITUATIONS[ROTATION[:slot].count(kind) % len(SITUATIONS)]
                size = Random(f"starved masters {seed}").choice([3, 3, 4, 5])
                return options.with_starved_master(group[turn % len(group)], size)
        return attrs.evolve(options, limits=limits)._draw_passing(seed, soak)

    @classmethod
    def draw_copies(cls, seed: int) -> Options:
        """Draw the options of a copy run. These runs have their own series of seeds."""
        random = Random(f"copy mode {seed}")
        nodes = random.choice([2, 3, 3, 3, 3, 4, 5, 4, 4, 5])
        options = attrs.evolve(
            cls._draw_common(seed, soak=False).with_default_quorum(nodes),
            witness=nodes > 2 and random.random() < 0.2,
            faults=(random.choice(["announced", "punctual"]), random.choice(COPY_RUN_FAULTS)),
            fault_every_s=random.choice([4.0, 15.0]),
            state_bytes=random.choice([5_000, 10_000, STATE_BYTES]),  # whether regular snapshots fall within the run
            queue_bytes=random.choice([3000, QueueConfig().max_bytes]),
        )
        return options.with_copies(CopyOptions.draw(random))

    def with_copies(self, copies: CopyOptions) -> Options:
        """Return a copy of these options with the databases of a copy run, a good network and little other load.

        There is no final restart, because its check requires that all nodes have the same state.
        """
        calm = attrs.evolve(self.with_confirmed_absences(), faults=self.faults, fault_every_s=self.fault_every_s)
        quiet = attrs.evolve(calm, rate=1.0, reads=0.0, vote_s=0.0, kv_clients=False, compactions=False, aimed=False)
        return attrs.evolve(quiet, copies=copies, seconds=20.0, disk_s=(0.0002, 0.002), batches={}, final_restart=False)

    @classmethod
    def _draw_common(cls, seed: int, soak: bool) -> Options:
        random = Random(f"options {seed} {soak}")
        nodes = random.choice([2, 2, 2, 3, 3, 3, 3, 3, 4, 4, 4, 5, 5, 6, 7, 8, 9])
        rates = [1.0, 3.0] if soak else [2.0, 2.0, 5.0, 10.0, 10.0, 30.0, 100.0]
        most = min((rate for least, rate in RATE_MAX.items() if nodes >= least), default=100.0)
        special = {LOSSY_FAULT, CONFIRMED_FAULT, EVACUATION_FAULT, WATCHED_FAULT, *LINK_FAULTS}
        kinds = sorted(FAULTS.keys() - MEMBER_FAULTS - special)
        stored_level = Random(f"stored level {seed} {soak}").choice((1, 1, 7, 15, *STORED_LEVELS))
        return cls(
            nodes=nodes,
            seconds=random.uniform(1500.0, 2500.0) if soak else random.choice([8.0, 15.0, 15.0, 40.0]),
            preset=random.choice(["lan", "lan", "lan", "lan", "test", "wan"]),
            conditions=_conditions(random),
            disk_s=random.choice([(0.0002, 0.002), (0.001, 0.03)]),
            faults=tuple(sorted(random.sample(kinds, random.choice([1, 2, 3, 5, len(kinds)])))),
            fault_every_s=random.choice([5.0, 20.0]) if soak else random.choice([0.3, 0.8, 2.0]),
            rate=min(random.choice(rates), most),
            keys=random.choice([1, 5, 50]),
            modes=random.choice([(Mode.BROADCAST,), (Mode.TWO_PHASE,), (Mode.THREE_PHASE,), tuple(Mode)]),
            refusal=random.choice([0.0, 0.0, 0.1]),
            vote_s=random.choice([0.0, 0.0, 0.02, 1.5]),
            retries=random.choice([0.0, 0.3, 1.0]),
            reads=random.choice([0.0, 0.1, 0.5]),
            flights=random.choice([1, 2, 8]),
            flight_bytes=random.choice([40, 1 << 20]),
            pending=random.choice([5, 10_000, 10_000, 10_000, 10_000]),
            planned_floor=random.choice([None, 1, 2]),
            last_man_standing=random.random() < 0.15,
            handback=random.random() < 0.85,
            inactive_s=random.choice([0.0, 0.0, 0.2]),
            # These options have their own generators, so that adding one does not change what existing seeds draw.
            programs=Random(f"programs {seed} {soak}").choice([0, 0, 1, 3]),
            upgraded=stored_level if Random(f"upgraded {seed} {soak}").random() < 0.2 else 0,
            # A long run's log grows faster than it could be sent entry by entry.
            window=WINDOW_ENTRIES if soak else Random(f"window {seed} {soak}").choice([1, 3, 10, WINDOW_ENTRIES]),
            state_bytes=Random(f"states {seed} {soak}").choice([10_000, 30_000, 100_000, STATE_BYTES]),
            witness=nodes > 2 and Random(f"witness {seed} {soak}").random() < 0.15,
            comings=Random(f"members {seed} {soak}").random() < 0.25,
            queue_bytes=Random(f"queue {seed} {soak}").choice([1000, 10_000, QueueConfig().max_bytes]),
            pauses_lose_packets=Random(f"pauses {seed} {soak}").random() < 0.5,
            traits=Random(f"traits {seed} {soak}").random() < TRAITS_SHARE,
            compactions=Random(f"compactions {seed} {soak}").random() < COMPACTIONS_SHARE,
            kv_clients=Random(f"key-value clients {seed} {soak}").random() < KV_CLIENTS_SHARE,
            aimed=Random(f"aimed faults {seed} {soak}").random() < AIMED_SHARE,
            checkpoint_ms=None if soak else Random(f"lease checkpoints {seed}").choice([None, None, 300, 700]),
            pin_s=None if soak else Random(f"log pins {seed}").choice([None, None, 0.2, 1.0]),
            batches=capacities.draw(Random(f"batches {seed} {soak}"), capacities.BATCHES),
            history_changes=Random(f"key history {seed} {soak}").choice([3, 20, KvConfig().history_changes]),
            final_restart=True,
        )

    def _draw_passing(self, seed: int, soak: bool) -> Options:
        options = self._draw_slow_managers(Random(f"slow managers {seed} {soak}"))
        full_disks = Random(f"full disks {seed} {soak}").random() < FULL_DISKS_SHARE
        operators = Random(f"operators' commands {seed} {soak}").random() < OPERATORS_SHARE
        bad_reads = Random(f"bad reads {seed} {soak}").random() < BAD_READS_SHARE
        options = attrs.evolve(options, full_disks=full_disks, bad_reads=bad_reads, operators=operators)
        if (recoveries := Random(f"recoveries {seed} {soak}")).random() < RECOVERIES_SHARE:
            options = attrs.evolve(options, recoveries=Recoveries.draw_kinds(recoveries))
        if (holds := Random(f"holds of the level of {seed} {soak}")).random() < LEVEL_HOLDS_SHARE:
            options = attrs.evolve(options, level_holds=True, upgraded=self.upgraded or holds.choice((0, MIXED_LEVEL)))
        if self.upgraded:
            options = attrs.evolve(options, upgrade_fault=Random(f"upgrade {seed}").choice(("", *UPGRADE_FAULTS)))
        if not soak and (scarce := Random(f"scarcity {seed}")).random() < SCARCE_PASSING_SHARE:
            options = options.with_scarcity(Scarcity.draw(scarce, self.nodes))
        if Random(f"watchers {seed} {soak}").random() < WATCHED_SHARE:
            options = attrs.evolve(options, faults=(*options.faults, WATCHED_FAULT))
        if (links := Random(f"link faults {seed} {soak}")).random() < LINK_SHARE:
            return attrs.evolve(options, faults=(*options.faults, *links.sample(LINK_FAULTS, links.randint(1, 3))))
        return options

    def _draw_slow_managers(self, random: Random) -> Options:
        apply_s = random.choice([0.05, 1.5]) if random.random() < SLICES_SHARE else 0.0
        databases = DatabaseOptions.draw(random) if random.random() < DATABASES_SHARE else None
        return attrs.evolve(self, apply_s=apply_s, databases=databases)

    def _draw_bookings(self, random: Random) -> Options:
        nodes = random.choice([2, 2, 3, 3, 3, 3, 4, 5])
        options = attrs.evolve(
            self,
            nodes=nodes,
            seconds=18.0,
            preset="lan",
            witness=nodes > 2 and random.random() < 0.25,
            faults=self.faults if random.random() < 0.3 else (),
            fault_every_s=2.0,
        )
        if random.random() < 0.7:  # most votes should end before the next fault
            conditions = Conditions(delay_max_s=random.choice([0.001, 0.005]))
            options = attrs.evolve(options, conditions=conditions, disk_s=(0.0002, 0.002), window=WINDOW_ENTRIES)
        bookings = BookingOptions.draw(random)
        return options.with_bookings(bookings.with_group_commit() if random.random() < GROUP_COMMIT_SHARE else bookings)

    def with_bookings(self, bookings: BookingOptions) -> Options:
        """Return a copy of these options with rivals for seats, and with little other load.

        The other clients use no request IDs, because their checks assume that no session is forgotten.
        """
        quiet = attrs.evolve(self, rate=1.0, retries=0.0, programs=0, kv_clients=False, compactions=False, aimed=False)
        return attrs.evolve(quiet, bookings=bookings, vote_s=min(self.vote_s, 0.02), upgraded=0)

    def _draw_lasting(self, random: Random, kind: str) -> Options:
        has_defaults = random.random() < DEFAULTS_SHARE
        options = self.with_default_quorum(nodes=random.choice([2, 2, 3, 3, 3, 3, 4, 5])) if has_defaults else self
        options = options.with_lasting_faults() if kind == "lasting" else options.with_reverts()
        if random.random() < SHORT_HOLD_SHARE:
            options = attrs.evolve(options, hold_max_s=SHORT_HOLD_S)
        if options.reverts and has_defaults and random.random() < SIGNED_REVERTS_SHARE:
            return attrs.evolve(options, comings=False, revert_signs=REVERT_SIGNS)
        if options.reverts:
            return attrs.evolve(options, comings=kind == "member reverts")
        if random.random() < SCARCE_LASTING_SHARE and options.nodes <= SCARCE_NODES_MAX:
            options = attrs.evolve(
                options, queue_bytes=THIN_QUEUE_BYTES if random.random() < 0.5 else QueueConfig().max_bytes
            )
            options = options.with_scarcity(Scarcity.draw(random, options.nodes))
        return attrs.evolve(options, replayed=not options.last_man_standing)

    def with_scarcity(self, scarcity: Scarcity) -> Options:
        """Return a copy of these options with scarce resources, and with snapshots that suit their load."""
        if not scarcity.bytes_per_s:
            return attrs.evolve(self, scarcity=scarcity)
        queue_bytes = max(self.queue_bytes, THIN_QUEUE_BYTES)
        thin = attrs.evolve(self, scarcity=scarcity, state_bytes=THIN_STATE_BYTES, queue_bytes=queue_bytes)
        return attrs.evolve(thin, pauses_lose_packets=True)  # a paused process would receive without any limit

    def with_platform_operations(self, rolls_back: bool = False) -> Options:
        """Return a copy of these options with three nodes, the default quorum rules and overlapping operations."""
        calm = attrs.evolve(self.with_confirmed_absences(), faults=(), platforms=True, seconds=25.0, rate=5.0)
        usual = calm.with_default_quorum()
        return usual.with_lossy_disks() if rolls_back else usual

    def with_starved_master(self, situation: str, nodes: int = 3) -> Options:
        """Return a copy of these options with a throttled master, and with no other reason for an election."""
        calm = self.with_confirmed_absences().with_default_quorum(nodes)
        return attrs.evolve(calm, faults=(), starved=situation, rate=5.0, handback=True, disk_s=(0.0002, 0.002))

    def with_default_quorum(self, nodes: int = 3) -> Options:
        """Return a copy of these options with the default quorum rules, and with announcements from platforms."""
        return attrs.evolve(self, nodes=nodes, planned_floor=None, last_man_standing=False, traits=True, upgraded=0)

    def with_lasting_faults(self) -> Options:
        """Return a copy of these options in which faults persist, and nothing else can make a write fail."""
        return attrs.evolve(
            self.with_confirmed_absences(), faults=(), lasting=True, reverts=False, seconds=30.0, rate=2.0
        )

    def with_reverts(self) -> Options:
        """Return a copy of these options with lasting faults, in which machines are reverted to VM snapshots."""
        return attrs.evolve(self.with_lasting_faults(), reverts=True, seconds=15.0, rate=5.0, upgraded=0)

    @property
    def has_passing_faults(self) -> bool:
        """Whether the run neither judges the time that the cluster needs, nor loses entries."""
        return bool(self.faults) and not (self.must_commit or self.lossy)

    @property
    def small_capacities(self) -> Mapping[str, int]:
        """The constants that the run changes."""
        return {**self.batches, **(self.limits if self.has_passing_faults or self.bookings else {})}

    @property
    def must_commit(self) -> bool:
        """Whether confirmed absences or mere announcements are the only fault, so that every write must commit."""
        return self.faults in ((CONFIRMED_FAULT,), (EVACUATION_FAULT,))

    def with_evacuations(self) -> Options:
        """Return a copy of these options in which nodes announce absences, but none is paused and nothing fails."""
        # A wait for the votes of inactive members would limit the rate of flights, and so overload the cluster.
        calm = attrs.evolve(self.with_confirmed_absences(), inactive_s=0.0)
        return attrs.evolve(calm, faults=(EVACUATION_FAULT,), fault_every_s=3.0, reads=max(self.reads, 0.1))

    def with_confirmed_absences(self) -> Options:
        """Return a copy of these options with queued absences, and without any other reason for a write to fail."""
        limits = LimitsConfig()
        return attrs.evolve(
            self,
            faults=(CONFIRMED_FAULT,),
            fault_every_s=0.3,
            preset="lan",
            conditions=Conditions(delay_max_s=min(self.conditions.delay_max_s, 0.005)),
            rate=max(self.rate, 150.0 / self.nodes),
            seconds=min(self.seconds, 15.0),
            refusal=0.0,
            vote_s=min(self.vote_s, 0.02),
            flights=limits.flights,
            flight_bytes=limits.flight_bytes,
            pending=limits.pending,
            window=WINDOW_ENTRIES,
            pin_s=None,
            programs=0,
            comings=False,
        )

    @property
    def lossy(self) -> bool:
        """Whether disks silently lose committed entries."""
        return LOSSY_FAULT in self.faults

    def with_lossy_disks(self) -> Options:
        """Return a copy of these options in which disks lose committed entries.

        Features that rely on IDs never being reused are turned off, because a rolled-back disk reuses them.
        """
        return attrs.evolve(
            self, faults=LOSSY_RUN_FAULTS, modes=(Mode.BROADCAST,), programs=0, comings=False, upgraded=0
        )

    def config(self) -> ProtocolConfig:
        """Return the protocol configuration that all nodes share."""
        floor = self.planned_floor or QuorumConfig().planned_floor
        return ProtocolConfig(
            node_id=1,
            members=(),
            heartbeat=HEARTBEAT_PRESETS[self.preset],
            response_timeout=ResponseTimeoutConfig(inactive_s=self.inactive_s),
            quorum=QuorumConfig(floor, self.last_man_standing),
            master=MasterConfig(handback=self.handback),
            limits=LimitsConfig(flights=self.flights, flight_bytes=self.flight_bytes, pending=self.pending),
            queue=QueueConfig(max_bytes=self.queue_bytes),
            state_bytes=self.state_bytes,
        )


def _conditions(random: Random) -> Conditions:
    return Conditions(
        delay_min_s=0.0001,
        delay_max_s=random.choice([0.001, 0.005, 0.05]),
        datagram_loss=random.choice([0.0, 0.02, 0.2]),
        datagram_copy=random.choice([0.0, 0.05]),
        datagram_late=random.choice([0.0, 0.05]),
        link_break=random.choice([0.0, 0.0, 0.002, 0.02]),
        reconnect_s=random.choice([0.02, 0.1]),
    )
