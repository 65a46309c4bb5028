"""The options of a booking run."""

import enum
from random import Random

import attrs

from txvbcast.builtin.external.manager import KEEP_BYTES
from txvbcast.builtin.external.work import WORK_BYTES
from txvbcast.node.managers.dedup import DEDUP_LIMITS, DedupLimits


class Hosting(enum.Enum):
    """The kind of resource manager that sells the seats."""

    IN_PROCESS = "in-process"
    EXTERNAL = "external"
    KV_STORE = "key-value store"


@attrs.frozen
class BookingOptions:
    """The parameters of a booking run, in addition to those of every run.

    :ivar strikes: the kinds of fault that aim at the votes. By default, the run draws a few, and begins with
        the rounds of :mod:`~tests.simulation.bookings.races`.
    :ivar seat_vote_s: the longest time that a manager takes to vote, or 0 if it returns no Deferred.
    :ivar away_waits: whether an external manager has the option ``away: wait``.
    :ivar guests_vote: whether it has ``guests: vote``.
    :ivar work_bytes: the size of one response to an instance.
    :ivar keep_bytes: the outbox at which an instance uploads a snapshot.
    :ivar payment_rate: the number of payments per second. They never conflict, and fill the deduplication table.
    :ivar group_commit: whether the managers of :mod:`~tests.simulation.bookings.groups` replace those in the process.
    :ivar external_payments: whether :mod:`~tests.simulation.bookings.payments` has the manager for payments.
    :ivar default_votes: whether external sellers require no vote, so that most seats get a default vote.
    :ivar reports_writes: whether sellers in the process report :mod:`~tests.simulation.bookings.writes` in their votes.
    """

    hosting: Hosting = Hosting.IN_PROCESS
    strikes: tuple[str, ...] = ()
    seat_vote_s: float = 0.0
    away_waits: bool = True
    guests_vote: bool = False
    work_bytes: int = WORK_BYTES
    keep_bytes: int = KEEP_BYTES
    payment_rate: float = 1.0
    dedup_sessions: int = DEDUP_LIMITS.sessions
    dedup_results: int = DEDUP_LIMITS.results
    dedup_bytes: int = DEDUP_LIMITS.result_bytes
    dedup_fingerprints: int = DEDUP_LIMITS.fingerprints
    group_commit: bool = False
    external_payments: bool = False
    reports_writes: bool = False
    default_votes: bool = False

    @classmethod
    def draw(cls, random: Random) -> BookingOptions:
        """Draw the options. Half of the runs have a deduplication table that is full within seconds."""
        options = cls(
            hosting=random.choices(list(Hosting), [2, 3, 1])[0],
            seat_vote_s=random.choice([0.0, 0.0, 0.005, 0.2]),
            away_waits=random.random() < 0.7,
            guests_vote=random.random() < 0.2,
            work_bytes=random.choice([1, 1, 1, 1, 1000, WORK_BYTES]),
            keep_bytes=random.choice([3000, KEEP_BYTES, KEEP_BYTES]),
            external_payments=Random(hash(random.getstate()[1])).random() < 0.4,  # leaves the other draws as they are
            reports_writes=Random(hash(random.getstate()[1]) + 1).random() < 0.5,
            default_votes=Random(hash(random.getstate()[1]) + 2).random() < 0.4,
        )
        if random.random() < 0.5:
            return options
        sessions = random.choice([3, 8, 20])
        results = sessions * random.choice([2, 4])
        return attrs.evolve(
            options,
            payment_rate=8.0,
            dedup_sessions=sessions,
            dedup_results=results,
            dedup_fingerprints=results // 2,
            dedup_bytes=random.choice([100, DEDUP_LIMITS.result_bytes]),
        )

    def with_group_commit(self) -> BookingOptions:
        """Return a copy with group commit, and with enough load and delay for queues and groups to form."""
        busy = attrs.evolve(self, payment_rate=8.0, seat_vote_s=0.03 if self.seat_vote_s else 0.005)
        return attrs.evolve(busy, hosting=Hosting.IN_PROCESS, group_commit=True, external_payments=False)

    @property
    def dedup_limits(self) -> DedupLimits:
        """The limits of every node's deduplication table."""
        return DedupLimits(self.dedup_results, self.dedup_sessions, self.dedup_bytes, self.dedup_fingerprints)
