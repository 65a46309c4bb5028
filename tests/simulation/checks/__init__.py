"""The simulator's invariant checks, which observe the nodes from outside.

Each module covers one subject. The checks are observers (:mod:`txvbcast.sim.observer`). They raise :class:`Violation`
with the number of the invariant.

Most checks are enabled in every simulated cluster. The *strict* ones of :func:`all_checks` are enabled in random runs
whose disks lose nothing, and by ``World(strict=True)``.

The checks avoid a replica's own bookkeeping. They reconstruct each node's log from its write requests, read durability
from the simulated disks, and count votes and promises as they are delivered. The main exceptions are invariants 55 and
56, which ask the replica which work it holds and which absences it knows. Invariant 55 therefore misses a master that
wrongly considers itself blocked.

Some invariants are checked only in certain runs:

* 24, as far as it concerns progress, in runs whose one fault is ``queued`` or ``evacuated``;
* 25, 29, 30, 32 and 37 to 40 in ``lasting`` runs;
* 27 and 28 in ``platforms`` runs;
* 41 to 44 in runs with ``kv_clients``, 59 with ``databases`` or ``copies``, and 61 with ``operators``;
* 62 and 63 in booking runs with group commit;
* 45 in random runs whose disks lose nothing;
* 46 and 60 at the end of a random run.

The output's ``skipped checks`` line says how often each check below was due, and how often it was skipped. The
conditions for a skip are:

* ``service``: The faults of a round exceed a limit of the product. This is the share of excused rounds.
* ``abandoned lease``: The round is excused, or an absence may suspend the lease for longer than the round.
* ``calm``: The round is excused, slowness approaches the timeout, or the load exceeds half the capacity.
* ``commit between stops``, ``commit under overload``: The round also has other faults that excuse it.
* ``silent replay``: A round with announcements is not compared with a replay, because the run has reverts or
  ``last_man_standing``, a member has given up its vote, or scarce machines stop for longer than the timeout.
* ``unhealthy successor``: The term has just begun, or there is a partial partition.
* ``second snapshot``: A fault or the growth of the log explains it.
* ``snapshot merge``: The run has already compared enough merges of that kind.
* ``suspended lease``: A machine was reverted.
* ``bootstrap`` (invariant 47), ``current read`` (16), ``divergence report`` (23), ``retention`` (13), ``truncation``
  (3): A disk was declared lost.
* ``learner promotion`` (48): A disk was declared lost, or a reverted node applies its earlier bootstrap.
* ``divergence stop``: A node stops because its log or snapshot differs, and disks may lose entries or one was declared
  lost. Any other stop fails the run.
* ``diverged link`` (23): One of the two nodes has taken a snapshot, and lacks the hashes of earlier entries.
* ``failure before a revert`` (4): The failed transaction is pending in the memory image to which its node returns.
* ``failure after a revert`` (4): A reverted node fails a committed transaction of its memory image, and has seen no
  pause: its clock has advanced by less than the heartbeat timeout, or it was starting or short of CPU.
* ``later promise`` (55): The disk of the member that reports the promise was replaced or reverted.
* ``linearization search`` (16): The search reaches its limit of steps. The check against the log's order still applies.
* ``log size`` (46): The node has further resource managers, as in a run with ``scarcity``.
* ``leaks`` (46): An observer has added a resource manager of its own, or the node omits one.
* ``overtaken read`` (45): A confirmation waits for the master's bandwidth.
* ``copied rows``, ``restored backup`` (59): A limit in ``tests/simulation/copies/limits.py`` excuses the copy.
* ``lone master`` (40): The master adds half a heartbeat timeout or more to a round trip.
* ``single steps``: The run's disks may lose entries.
* ``end of the run``: The run has the fault ``rolled_back``, or has ended at an excused violation.
"""

from tests.simulation.checks.absences import AbsenceCheck
from tests.simulation.checks.agreement import Agreement
from tests.simulation.checks.bounds import EqualSnapshots, LimitCheck
from tests.simulation.checks.choices import ChoiceCheck
from tests.simulation.checks.confirmations import Confirmations
from tests.simulation.checks.duties import Duties
from tests.simulation.checks.ended_absences import EndedAbsences
from tests.simulation.checks.facts import Observations
from tests.simulation.checks.gaps import Gaps
from tests.simulation.checks.histories import NoFalseAlarm, SingleHistory
from tests.simulation.checks.levels import LevelCheck
from tests.simulation.checks.plain_managers import EqualPlainManagers
from tests.simulation.checks.positions import Positions
from tests.simulation.checks.promises import Promises
from tests.simulation.checks.reads import ReadCheck
from tests.simulation.checks.retention import CountedSizes, MergedSnapshots, RetainedForAbsent
from tests.simulation.checks.reverts import IntactDisks
from tests.simulation.checks.standings import StandingCheck
from tests.simulation.checks.starvation import StarvationCheck
from tests.simulation.checks.steps import Steps
from tests.simulation.checks.stored_entries import StoredEntries
from tests.simulation.checks.terms import Terms
from tests.simulation.checks.votes import Everywhere, Votes
from txvbcast.sim.observer import SimObserver


def all_checks(lossy: bool = False, strict: bool = False) -> tuple[SimObserver, ...]:
    """Create a new set of all invariant checks for one simulated cluster.

    :param lossy: whether its disks may silently lose committed entries. The only invariant checked then is that nodes
        with diverged logs never join or serve side by side (23).
    :param strict: whether to add the checks that need every message and file to come from the simulated nodes.
    """
    if lossy:
        return (SingleHistory(),)
    facts = Observations()
    checks = (
        Promises(facts),
        Terms(facts),
        StandingCheck(facts),
        AbsenceCheck(facts),
        Votes(facts),
        Everywhere(facts),
        LimitCheck(facts),
        StarvationCheck(facts),
        ChoiceCheck(facts),
        LevelCheck(facts),
        *((EndedAbsences(facts), CountedSizes(facts)) if strict else ()),
        *((Confirmations(facts), StoredEntries(facts), Duties(facts), RetainedForAbsent(facts)) if strict else ()),
    )
    observers = (EqualSnapshots(), ReadCheck(), NoFalseAlarm(), IntactDisks())
    strict_observers = (MergedSnapshots(), Positions(), EqualPlainManagers(), Gaps()) if strict else ()
    return (Steps(facts, checks), Agreement(), *checks, *observers, *strict_observers)
