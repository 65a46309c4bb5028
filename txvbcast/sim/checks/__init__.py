"""The simulator's invariant checks, which observe the nodes from outside.

Each module covers one subject. The checks are watchers (see :mod:`txvbcast.sim.watch`). They
raise :class:`Violation` with the number of the invariant.

Most checks are enabled in every simulated cluster. Those marked *strict* are enabled in random runs whose disks lose
nothing, and by ``World(strict=True)``.

The checks avoid a replica's own bookkeeping. They reconstruct each node's log from its write requests, read durability
from the simulated disks, and count votes and promises as they are delivered. The main exceptions are invariants 55 and
56, which ask the replica which work it holds and which absences it knows. Invariant 55 therefore misses a master that
wrongly considers itself blocked.

These checks go beyond the statement of their invariant:

* 1: Entries with the same epoch and seq are identical on every disk.
* 3: A new master holds every applied entry, and the best log among its grantors. An entry that commits later in a
  superseded epoch is in the log of every later master. No write truncates an applied entry. At the end, every reported
  commit is in the log at the reported seq.
* 5: No flight is in the log twice, fenced or not. No payload is applied twice.
* 6: Only the node that an epoch names is its master. START, GRANT, HANDOFF and STORED are sent only after their
  contents are durable. No node accepts an entry or a log from an epoch below its promise. Only a master commits
  entries.
* 8: Every copy of a decision omits the rejected transactions. Once all members run version 0.7.0 or later, every member
  that is normal in the master's log has voted.
* 9: When an entry commits, a majority of the voters in the master's log has it on disk in that epoch. A master was
  elected by a majority of the best log's voters. A GRANT lists the voters of its sender's log.
* 11: A member is marked ``failed`` only after a heartbeat timeout during which the master ran and received nothing from
  it or, if it keeps its vote, had no working link to it, and never during its announced absence. If all absences are
  announced and short, no member fails. A recurring stop of the master counts for at most two heartbeat intervals, and
  only if the silence began before the previous stop.
* 13: When a member returns, a majority of the voters has all the entries that it missed on disk, unchanged. Disks that
  were lost or rolled back since count as having them. *Strict:* a node compacts entries that an absent member lacks
  only beyond ``queue.max_bytes``.
* 14: Only one member at a time has an uncommitted change in the membership table, and none before a majority has the
  epoch's initial log.
* 15: After the faults end, the cluster settles within 75 heartbeat timeouts, and every node commits in every mode.
* 16: A read sees everything that any client had seen before it began, and returns the value that the log implies. The
  log's order respects real time. A bounded search also looks for a linearization from the responses alone. *Strict:* a
  majority of the voters has confirmed the master since each read arrived, and the read sees all that was committed
  before it began.
* 17: An incarnation that keeps its disk ID holds everything acknowledged earlier. An unregistered disk does not count
  for invariant 9. A member regains its voter flag only as ``normal``, and with the epoch's log on its disk, unless an
  absence took the vote from that disk, or it has caught up while inactive. Such votes return one per entry.
* 21: *Strict:* a snapshot has the same rows before and after its files are merged.
* 24: Only in runs whose one fault is ``queued`` or ``evacuated``: every transaction commits within three heartbeat
  timeouts, unless the node that received it is paused meanwhile. No read fails before the first pause. *Strict,* in any
  run: an absence is confirmed only after it has committed, and beside a normal majority.
* 25: Only in ``lasting`` runs, like 29, 30, 32 and 37 to 40: the cluster recovers within ten heartbeat timeouts plus 60
  times the needed machines' slowness, and twice the time for their backlog. A write then commits within three timeouts
  plus 16 times that slowness. A broadcast needs its node, the masters and the fastest majority; other modes need all
  connected machines.
* 26, 27, 28: These are checked only in ``platforms`` runs.
* 29: Each node that is within the limits and not absent becomes ready in that recovery time, under steady writes.
* 30: A read and a write succeed through each node that is ready at every poll while they are outstanding.
* 31: No lease expires before the time that its holder was promised, and no checkpoint in the log ends before it. The
  time for which the log lists an announced absence is added to that promise, up to ``leases.hold_max``. A copy counts
  only from 1 s after its pause began. In ``lasting`` runs, an abandoned lease of 1 s ends within its TTL plus the
  recovery time, and ``leases.hold_max`` if it may be suspended. Each node has the checkpoints of its log.
* 32: A round's longest gap between commits exceeds the silent replay's by at most two timeouts, 30 times the slowness
  and the allowance for a majority's backlogs. On slow or loaded machines, that margin often exceeds the round. Each
  change of faults, and each member in a partial partition, adds three timeouts. With stops above the timeout, the
  cluster must commit if the replay does so ten times in a row.
* 36: After a defragmentation, the snapshot files lack a compacted secret. At the end, all key histories are equal.
* 37: A member that is marked ``normal`` lags by at most the time for one write.
* 38: Unless slowness approaches the timeout, ten timeouts pass without a failed request. A round has at most two more
  terms than members.
* 41 to 44: In ``kv_clients`` runs, every store, response and event must match a model that applies the committed log.
* 45: In random runs whose disks lose nothing, no read is overtaken by four successive requests of one term and one link
  to the master, half a heartbeat timeout apart.
* 46: After a random run, no node has an unexplained field, timer or file, and each log shrinks to three snapshot
  intervals. The log's size is not checked on a node with further resource managers. A pin ends when its member has been
  silent for ``pin_s``.
* 47: A newer log counts if its Hello has reached the candidate, or a node that then replied to the pre-vote. A
  bootstrap omits no member that its newest log lists.
* 49: In ``lasting`` and ``starved`` runs, no automatic handover chooses a member whose injected CPU, disk or link fault
  has lasted for 7 s while a healthy normal voter could lead. The successor of a starved master neither hands back, nor
  leaves without a new fault. Elections, operators' moves, partial partitions and a term's first five heartbeat timeouts
  are exempt. In every run, a successor is a voter and no witness, and one that an operator or a starved master chose
  does not hand back.
* 55: *Strict:* a failed member asks to return within five heartbeats. A follower asks for a missing entry within two
  heartbeat timeouts after its transit time, unless its disk is busy or its apply backlog exceeds the limit for fetches.
* 56: *Strict:* the responses are counted as they are delivered, and ``quorum.planned_floor`` voters remain.
* 58: *Strict:* each heartbeat reply is compared, and the status of a node with a backlog at every fifth heartbeat.
* 59: Only in runs with databases.
* 60: Only at the end of a random run. The data of further resource managers is not compared.
* 61: Only in runs with ``operators``.

After the faults end, a run checks these things in turn:

1. Every request has a response, and every node is normal and has applied the whole log.
2. Every node releases what it holds within 40 s. The check reads every field of every object of the node. A container,
   flag, string or reference that was empty before the node started must be empty again. Only periodic timers remain,
   and only the files of the latest snapshot. Numbers are not checked, apart from a few counters.
3. All nodes have the same replicated state. All lose power together, and each must recover that state from its disk.
   This step needs the option ``final_restart``, which every seed draws.
4. Every node serves a read, and commits in every mode.

The output's ``skipped checks`` line says how often each of these checks was due, and how often it was skipped. The
conditions for a skip are:

* ``service``: The faults of a round exceed a limit of the product. This is the share of excused rounds.
* ``abandoned lease``: The round is excused, or an absence may suspend the lease for longer than the round.
* ``calm``: The round is excused, slowness approaches the timeout, or the load exceeds half the capacity.
* ``commit between stops``, ``commit under overload``: The round also has other faults that excuse it.
* ``silent replay``: A round with announcements is not compared with a replay, because the run has reverts or
  ``last_man_standing``, a member has given up its vote, or scarce machines stop for longer than the timeout.
* ``unhealthy successor``: The term has just begun, a member runs an older version, or there is a partial partition.
* ``second snapshot``: A fault or the growth of the log explains it.
* ``snapshot merge``: The run has already compared 30 merges of that kind.
* ``suspended lease``: A machine was reverted.
* ``bootstrap`` (invariant 47), ``current read`` (16), ``divergence report`` (23), ``retention`` (13), ``truncation``
  (3): A disk was declared lost.
* ``learner promotion`` (48): A disk was declared lost, or a reverted node applies its earlier bootstrap.
* ``divergence stop``: A node stops because its log or snapshot differs, and disks may lose entries or one was declared
  lost. Any other stop fails the run.
* ``diverged link`` (23): One of the two nodes has taken a snapshot, and lacks the hashes of earlier entries.
* ``failure before a revert`` (4): The failed transaction is pending in the memory image to which its node returns.
* ``later promise`` (55): The disk of the member that reports the promise was replaced or reverted.
* ``linearization search`` (16): The search reaches its limit of steps. The check against the log's order still applies.
* ``log size`` (46): The node has further resource managers, as in a run with ``scarcity``.
* ``leaks`` (46): A watcher has added a resource manager of its own.
* ``lone master`` (40): The master adds half a heartbeat timeout or more to a round trip.
* ``single steps``: The run's disks may lose entries.
* ``end of the run``: The run has the fault ``rolled_back``, or has ended at an excused violation.
"""

from __future__ import annotations

from txvbcast.sim.base.violations import Violation
from txvbcast.sim.checks.absences import AbsenceCheck
from txvbcast.sim.checks.agreement import Agreement
from txvbcast.sim.checks.bounds import EqualSnapshots, LimitCheck
from txvbcast.sim.checks.confirmations import Confirmations
from txvbcast.sim.checks.duties import Duties
from txvbcast.sim.checks.facts import Observations
from txvbcast.sim.checks.histories import NoFalseAlarm, SingleHistory
from txvbcast.sim.checks.outcomes import check_outcomes
from txvbcast.sim.checks.positions import Positions
from txvbcast.sim.checks.promises import Promises
from txvbcast.sim.checks.reads import ReadCheck
from txvbcast.sim.checks.retention import MergedSnapshots, RetainedForAbsent
from txvbcast.sim.checks.reverts import IntactDisks
from txvbcast.sim.checks.standings import StandingCheck
from txvbcast.sim.checks.starvation import StarvationCheck
from txvbcast.sim.checks.steps import Steps
from txvbcast.sim.checks.terms import Terms
from txvbcast.sim.checks.votes import Everywhere, Votes
from txvbcast.sim.watch import Watcher

__all__ = ["Agreement", "Violation", "all_checks", "check_outcomes"]


def all_checks(lossy: bool = False, strict: bool = False) -> tuple[Watcher, ...]:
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
        *((Confirmations(facts), Duties(facts), RetainedForAbsent(facts)) if strict else ()),
    )
    watchers = (EqualSnapshots(), ReadCheck(), NoFalseAlarm(), IntactDisks())
    strict_watchers = (MergedSnapshots(), Positions()) if strict else ()
    return (Steps(facts, checks), Agreement(), *checks, *watchers, *strict_watchers)
