"""Wrong versions of the protocol, by name: each must be found by the checks that it is meant for.

A version is a context manager: within it the protocol is wrong.  Random runs look for it on its
ground: options that lead to what the version does wrong within a few seconds of virtual time.  The
exhaustive search looks for it in its scope.  Where each was found stands in ``docs/contributing/mutants.md``,
and ``TXVBCAST_REWRITE_DOCS=1`` writes that anew.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import attrs
import msgspec

from tests import ROOT
from txvbcast.core import disk_identity, election_quorum, epochs, hash_chain, journal, master_term, mastership, reads
from txvbcast.core import membership_table as table
from txvbcast.core.absence import AbsenceProtocol
from txvbcast.core.catchup import FetchServer, Transfer
from txvbcast.core.compacted_prefix import SnapshotInfo
from txvbcast.core.compaction import Compaction
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coordinator import Coordinator
from txvbcast.core.disk_identity import DiskRegistry
from txvbcast.core.divergence import Divergence
from txvbcast.core.effects import Effect, Prepare, ReadReady, ReplyAborted, Send
from txvbcast.core.election import Election
from txvbcast.core.election_quorum import ElectionQuorum, Grantor
from txvbcast.core.flight_machines import CoordinatorCore
from txvbcast.core.follower import Follower
from txvbcast.core.hash_chain import Chain
from txvbcast.core.heartbeats import Heartbeats
from txvbcast.core.inputs import ReadRequested
from txvbcast.core.journal import Journal
from txvbcast.core.liveness import Liveness
from txvbcast.core.master_term import MasterTerm
from txvbcast.core.master_watch import MasterWatch
from txvbcast.core.mastership import Mastership, MastershipCore
from txvbcast.core.member_monitor import MemberMonitor
from txvbcast.core.membership_table import Member, needed
from txvbcast.core.participant import Participant
from txvbcast.core.reconfiguration import Reconfiguration, is_fulfilled
from txvbcast.core.replica import Replica
from txvbcast.core.signals import Advanced
from txvbcast.core.standing import Peer
from txvbcast.errors import LocalProtocolError
from txvbcast.node.dedup import DedupTable
from txvbcast.node.resource_managers import ApplyResult, ResourceManagers
from txvbcast.sim.network import Conditions
from txvbcast.sim.options import Options
from txvbcast.store.memory import Disk, MemoryStore
from txvbcast.wire.messages import (
    NEW_DISK,
    AbsenceOver,
    ChangeMember,
    Claim,
    Entry,
    Fetch,
    Grant,
    MembersEntry,
    Mode,
    Standing,
    StandingEntry,
    Start,
)

# --- where to look ----------------------------------------------------------------------------

#: A small and busy cluster on a good network, without any fault.
QUIET = Options(
    nodes=3,
    seconds=6.0,
    preset="test",
    conditions=Conditions(delay_max_s=0.002, reconnect_s=0.02),
    disk_s=(0.001, 0.03),
    faults=("cancelled",),
    fault_every_s=0.3,
    rate=30.0,
    keys=5,
    modes=tuple(Mode),
    refusal=0.0,
    vote_s=0.0,
    retries=0.3,
    reads=0.5,
    flights=8,
    flight_bytes=1 << 20,
    pending=10_000,
    planned_floor=1,
    last_man_standing=False,
    handback=True,
    inactive_s=0.0,
)

#: Disks silently lose committed entries.
LOSSY = attrs.evolve(QUIET, seconds=12.0, rate=60.0, fault_every_s=0.5).with_lossy_disks()

#: Faults that change the master.
STRIFE = ("clogged", "contested", "crashed", "crashed_sending", "deaf", "isolated", "moved", "one_way", "split")
#: Faults that change the table.
ABSENCES = ("announced", "forgotten", "hasty", "overlapping", "together")

#: The log is dropped before states on disk.
STATES = attrs.evolve(
    QUIET,
    seconds=10.0,
    faults=("crashed", "moved", "split", "wiped"),
    retries=1.0,
    state_bytes=20_000,
    queue_bytes=1000,
)

#: Options by name: where a wrong version is looked for.
GROUNDS: Mapping[str, Options] = {
    "quiet": QUIET,
    "strife": attrs.evolve(QUIET, faults=STRIFE),
    "strife of five": attrs.evolve(QUIET, nodes=5, rate=20.0, faults=STRIFE),
    "absences": attrs.evolve(QUIET, faults=ABSENCES),
    "absences of five": attrs.evolve(QUIET, nodes=5, rate=20.0, faults=ABSENCES),
    "absences of two": attrs.evolve(QUIET, nodes=2, faults=ABSENCES),
    "absences and strife": attrs.evolve(QUIET, faults=(*ABSENCES, *STRIFE)),
    "absences and strife of four": attrs.evolve(QUIET, nodes=4, faults=(*ABSENCES, *STRIFE)),
    "crashes": attrs.evolve(QUIET, faults=("all_crashed", "crashed", "crashed_sending")),
    "pauses": attrs.evolve(QUIET, seconds=8.0, reads=1.0, faults=("clock_stopped", "frozen", "isolated")),
    "refusals": attrs.evolve(QUIET, refusal=0.2, vote_s=0.02, modes=(Mode.TWO_PHASE, Mode.THREE_PHASE)),
    "flapping": attrs.evolve(QUIET, vote_s=0.02, modes=(Mode.TWO_PHASE, Mode.THREE_PHASE), faults=("flapping",)),
    "confusion": attrs.evolve(
        QUIET,
        nodes=3,
        disk_s=(0.005, 0.08),
        faults=("clogged", "clock_stopped", "contested", "crashed", "one_way", "split"),
    ),
    "stale masters": attrs.evolve(
        QUIET, seconds=12.0, reads=3.0, faults=("clock_stopped", "isolated"), fault_every_s=0.2
    ),
    "slow members": attrs.evolve(QUIET, modes=(Mode.THREE_PHASE,), faults=("hasty", "isolated", "disk_slow")),
    "crowd": attrs.evolve(QUIET, rate=100.0, flights=1, pending=3),
    "told": attrs.evolve(QUIET, seconds=8.0, faults=("crashed", "in_turn", "noticed", "told")),
    "told in vain": attrs.evolve(QUIET, seconds=8.0, faults=("deaf", "one_way", "told")),
    "punctual": attrs.evolve(QUIET, nodes=4, seconds=8.0, faults=("punctual",), fault_every_s=0.5),
    "disks": attrs.evolve(QUIET, seconds=8.0, faults=("cloned", "crashed", "set_back", "wiped")),
    "disks of old": attrs.evolve(QUIET, seconds=8.0, faults=("crashed", "set_back", "wiped"), upgraded=True),
    "clones": attrs.evolve(QUIET, seconds=8.0, faults=("cloned", "isolated"), fault_every_s=0.6),
    "states": STATES,
    "states one after the other": attrs.evolve(STATES, state_bytes=4000),
    "comings": attrs.evolve(QUIET, seconds=8.0, faults=("crashed", "isolated", "moved"), comings=True),
    "lossy disks": LOSSY,
    "lossy disks and snapshots": attrs.evolve(LOSSY, state_bytes=20_000, faults=("rolled_back",), fault_every_s=1.5),
    "disks of two": attrs.evolve(QUIET, nodes=2, seconds=8.0, faults=("crashed", "isolated", "set_back")),
}


# --- the registry -----------------------------------------------------------------------------

Version = Callable[[], AbstractContextManager[None]]


@attrs.frozen
class Planted:
    """A wrong version; an invariant 0 is a core that stops by itself.

    :ivar trips: the invariants of which random runs must find one violated.
    :ivar ground: where random runs look for it; empty if they hardly find it.
    :ivar scope: where the exhaustive search looks for it; empty if it does not.
    :ivar broken: the invariant that the exhaustive search must find violated.
    """

    name: str
    version: Version
    trips: tuple[int, ...]
    ground: str
    scope: str
    broken: int

    @property
    def what(self) -> str:
        """What is wrong with it."""
        return (self.version.__doc__ or "").strip()


#: Every wrong version, by name.
PLANTED: dict[str, Planted] = {}


def planted(
    *trips: int, ground: str = "", scope: str = "", broken: int = 0
) -> Callable[[Callable[[], Iterator[None]]], Version]:
    """Register a wrong version."""

    def register(function: Callable[[], Iterator[None]]) -> Version:
        version = contextmanager(function)
        PLANTED[function.__name__] = Planted(function.__name__, version, trips, ground, scope, broken)
        return version

    return register


# --- the page ---------------------------------------------------------------------------------

PAGE = ROOT / "docs" / "contributing/mutants.md"
HEAD = "| wrong version | what is wrong | random runs | exhaustive search |\n| --- | --- | --- | --- |\n"


@attrs.frozen
class Line:
    """What the page tells of a wrong version: ``runs`` and ``search`` say how each found it, or nothing."""

    name: str
    what: str
    runs: str = ""
    search: str = ""


def listed() -> list[Line]:
    """The list as it stands on the page."""
    rows = PAGE.read_text("utf-8").split(HEAD)[1].splitlines()
    cells = (row.removeprefix("| ").removesuffix(" |").split(" | ") for row in rows)
    return [Line(name.strip("`"), *rest) for name, *rest in cells]


def relist(column: str, found: Mapping[str, str]) -> None:
    """If that is asked for, write in a column of the page's list how versions were found; the rest stays."""
    if os.environ.get("TXVBCAST_REWRITE_DOCS") != "1":
        return
    old = {line.name: line for line in listed()}
    rows = ""
    for name, wrong in PLANTED.items():
        kept = old.get(name, Line(name, wrong.what))
        line = Line(name, wrong.what, wrong.ground and kept.runs, wrong.scope and kept.search)
        if name in found:
            line = attrs.evolve(line, **{column: found[name]})
        rows += f"| `{name}` | {line.what} | {line.runs} | {line.search} |\n"
    PAGE.write_text(PAGE.read_text("utf-8").split(HEAD)[0] + HEAD + rows, "utf-8")


# --- the versions -----------------------------------------------------------------------------


@contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """``owner`` has another ``name`` for a while."""
    kept = owner.__dict__[name]
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, kept)


@planted(6, 1, 9, ground="strife", scope="three", broken=3)
def order_below_promise_accepted() -> Iterator[None]:
    """A node takes ORDER and COMMITTED of an epoch below the one that it has promised."""

    def is_master(self: MasterWatch, peer: int, epoch: int) -> bool:
        if peer != epochs.master_of(epoch) or epoch < self.following.epoch:
            return False
        self.following.follow(epoch)
        return True

    def on_start(self: Replica, peer: int, message: Start) -> None:
        if message.epoch >= self.journal.promised and self.watch.is_master(peer, message.epoch):
            self.following.on_start(message)

    adopted = property(lambda self: self.epoch != 0 and self.epoch == self.journal.log_epoch)
    with (
        replaced(MasterWatch, "is_master", is_master),
        replaced(Replica, "_on_start", on_start),
        replaced(Follower, "adopted", adopted),
    ):
        yield


@planted(6, 7, ground="strife", scope="three", broken=7)
def start_below_promise_accepted() -> Iterator[None]:
    """A node adopts the log of an epoch below the one that it has promised."""

    def is_master(self: MasterWatch, peer: int, epoch: int) -> bool:
        if peer != epochs.master_of(epoch):
            return False
        self.following.follow(epoch)
        return True

    with replaced(MasterWatch, "is_master", is_master):
        yield


@planted(7, ground="crashes", scope="crash", broken=9)
def promise_lost_at_restart() -> Iterator[None]:
    """A node that starts again knows of no promise above the epoch of its log."""
    init = Journal.__init__

    def forgetful(self: Journal, *args: Any) -> None:
        init(self, *args)
        self.promised = self.log_epoch

    with replaced(Journal, "__init__", forgetful):
        yield


@planted(scope="standing", broken=3)
def grants_counted_by_own_table() -> Iterator[None]:
    """The candidate counts grants by the voters of its own log, not of the best one."""
    on_grant = Mastership.on_grant

    def counted(self: Mastership, peer: int, grant: Any) -> None:
        on_grant(self, peer, msgspec.structs.replace(grant, voters=self.core.journal.table.voters))

    with replaced(Mastership, "on_grant", counted):
        yield


@planted(3, ground="strife", scope="three", broken=3)
def candidate_keeps_own_log() -> Iterator[None]:
    """The candidate starts with its own log, whatever the grants say."""

    def own(self: Mastership, grants: Any) -> Any:
        me = self.core.context.me
        return me, grants[me]

    with replaced(Mastership, "_best", own):
        yield


@planted(9, 1, 0, 23, ground="absences", scope="handover", broken=3)
def ordering_after_handoff() -> Iterator[None]:
    """A master that has handed over keeps ordering."""
    order = Replica._order

    def on(self: Replica, fid: Any) -> None:
        if self.term is not None:
            paused, self.term.paused = self.term.paused, ""
            order(self, fid)
            if self.term is not None:
                self.term.paused = paused

    leave = MastershipCore.end_term

    def stay(self: MastershipCore, reason: str) -> None:
        if reason != "handed over":
            leave(self, reason)

    with replaced(Replica, "_order", on), replaced(MastershipCore, "end_term", stay):
        yield


@planted(scope="three", broken=9)
def stored_of_another_epoch_counted() -> Iterator[None]:
    """The master counts a STORED that speaks of another epoch's log."""

    def on_stored(self: Replica, peer: int, message: Any) -> None:
        if self.term is not None:
            self._count_stored(self.term, peer, message.seq)

    with replaced(Replica, "_on_stored", on_stored):
        yield


@planted(1, 6, ground="confusion", scope="three", broken=1)
def committed_believed_under_another_log() -> Iterator[None]:
    """A follower believes COMMITTED though its log is of another epoch."""

    def on_committed(self: Replica, peer: int, message: Any) -> None:
        if self.watch.is_master(peer, message.epoch):
            self.following.on_watermarks(0, message.committed, message.everywhere)
            self.following.drain()
            if self.journal.commit(message.committed):
                self._apply()

    with replaced(Replica, "_on_committed", on_committed):
        yield


@planted(1, 9, ground="strife", scope="three", broken=7)
def two_grants_in_one_epoch() -> Iterator[None]:
    """Epochs are compared by their number alone, so two candidates of the same number are both granted it."""
    on_claim = Election.on_claim

    def granting(self: Election, peer: int, claim: Claim) -> None:
        journal = self.journal
        same = epochs.number_of(claim.epoch) == epochs.number_of(journal.promised)
        if same and claim.epoch < journal.promised and journal.log_epoch < claim.epoch:
            journal.when_durable((Send(peer, self.mastership.core.own_grant(claim.epoch)),))
            return
        on_claim(self, peer, claim)

    def is_master(self: MasterWatch, peer: int, epoch: int) -> bool:
        if peer != epochs.master_of(epoch) or epochs.number_of(epoch) < epochs.number_of(self.journal.promised):
            return False
        self.following.follow(epoch)
        return True

    with replaced(Election, "on_claim", granting), replaced(MasterWatch, "is_master", is_master):
        yield


@planted(3, 6, 17, ground="confusion", scope="crash", broken=7)
def tail_dropped_before_adoption() -> Iterator[None]:
    """A node drops all that it does not know to be committed when it hears START, not when it adopts."""
    on_start = Follower.on_start

    def dropping(self: Follower, start: Any) -> None:
        journal = self.journal
        if journal.log_epoch != start.epoch and journal.tail > journal.committed:
            journal._truncate(journal.committed + 1)
            journal._persist(truncate_from=journal.committed + 1)
        on_start(self, start)

    with replaced(Follower, "on_start", dropping):
        yield


@planted(14, ground="absences and strife", scope="parted", broken=3)
def standing_before_start_has_majority() -> Iterator[None]:
    """The master orders standings before a majority holds the log that it starts with."""

    def reconcile(self: Replica) -> None:
        term = self.term
        if term is not None and not term.paused:
            self.monitor.reconcile(term)

    with replaced(Replica, "_reconcile", reconcile):
        yield


def _changing_members(waits: Callable[[MasterTerm, Journal], object]) -> AbstractContextManager[None]:
    """A master changes the members unless ``waits`` says otherwise."""

    def on_change(self: Reconfiguration, peer: int, change: ChangeMember) -> None:
        term, table = self.election.mastership.term, self.journal.table
        if term is None or waits(term, self.journal) or is_fulfilled(change, table) or self._why_not(change, table):
            return
        self._order(term, change, table[change.member])

    return replaced(Reconfiguration, "on_change", on_change)


@planted(14, ground="comings")
def member_changed_before_start_has_majority() -> Iterator[None]:
    """The master changes the members before a majority holds the log that it starts with."""
    with _changing_members(lambda term, journal: term.blocked_reason or journal.open_standings):
        yield


@planted(14, 22, ground="comings", scope="members", broken=14)
def members_changed_two_at_a_time() -> Iterator[None]:
    """The master changes the members again before the last change is committed."""
    with _changing_members(lambda term, journal: not term.opened):
        yield


@planted(9, ground="absences of two", scope="pair", broken=9)
def master_without_vote_counts_itself() -> Iterator[None]:
    """A master without the voter flag counts its own disk."""

    count = MasterTerm.count

    def counted(self: MasterTerm) -> None:
        def watermark(voters: Any, watermarks: Any) -> int:
            holders = {*voters, self.context.me}
            return sorted((watermarks.get(holder, 0) for holder in holders), reverse=True)[needed(voters) - 1]

        with replaced(master_term, "majority_watermark", watermark):
            count(self)

    with replaced(MasterTerm, "count", counted):
        yield


@planted(14, ground="absences of five", scope="standing", broken=3)
def second_standing_before_first_commits() -> Iterator[None]:
    """The master orders an entry about a member while one about another is not committed."""

    def reconcile(self: MemberMonitor, term: MasterTerm) -> None:
        for member in self.journal.table.members:
            wanted = self._wanted(member, term)
            if wanted is not None:
                term.order_standing(wanted)

    with replaced(MemberMonitor, "reconcile", reconcile):
        yield


@planted(6, ground="quiet", scope="crash", broken=9)
def acknowledged_before_sync() -> Iterator[None]:
    """A node says STORED of what its disk has not answered yet."""
    persist = Journal._persist

    def at_once(self: Journal, *args: Any, **more: Any) -> None:
        persist(self, *args, **more)
        self.stored = self.tail

    with replaced(Journal, "_persist", at_once):
        yield


@planted(4, ground="strife", scope="voted", broken=4)
def aborted_after_decide() -> Iterator[None]:
    """A coordinator tells its client Aborted although the master may have been told to order the flight."""
    on_tick = Coordinator.on_tick

    def impatient(self: Coordinator) -> None:
        for flight in self.in_progress.values():
            core = flight.core
            if core.phase == "decided" and core.unanswered and self.context.now_s >= core.deadline_s:
                self.context.out.append(ReplyAborted(core.take_slices(), "too late"))
        on_tick(self)

    with replaced(Coordinator, "on_tick", impatient):
        yield


@planted(5, ground="strife", scope="three", broken=5)
def flight_ordered_twice() -> Iterator[None]:
    """The log is not asked whether it holds a flight already."""
    with (
        replaced(Journal, "where", lambda self, flight: None),
        replaced(Journal, "finished", lambda self, flight: False),
    ):
        yield


@planted(10, ground="strife", scope="voted", broken=10)
def everywhere_is_committed() -> Iterator[None]:
    """The master takes for everywhere what is merely committed."""
    with replaced(MasterTerm, "_held_everywhere", lambda self: self.journal.committed):
        yield


@planted(2, 0, ground="quiet", scope="three", broken=2)
def entry_skipped() -> Iterator[None]:
    """A node that learns of several commits at once performs only the last of them."""
    take = Journal.take_applicable

    def hasty(self: Journal) -> Iterator[tuple[Entry, bool]]:
        yield from list(take(self))[-1:]

    with replaced(Journal, "take_applicable", hasty):
        yield


@planted(0, ground="quiet", scope="three")
def core_raises() -> Iterator[None]:
    """The core does not know what to do with a GRANT."""

    def on_grant(self: Mastership, peer: int, grant: Any) -> None:
        raise LocalProtocolError("planted")

    with replaced(Mastership, "on_grant", on_grant):
        yield


# --- counting ---------------------------------------------------------------------------------


@planted(9, ground="quiet")
def one_is_enough() -> Iterator[None]:
    """What one member has stored counts as committed."""

    def highest(voters: Any, watermarks: dict[int, int]) -> int:
        return max(watermarks.values(), default=0)

    with replaced(master_term, "majority_watermark", highest):
        yield


@planted(14, 9, 15, ground="absences and strife of four")
def half_is_a_majority() -> Iterator[None]:
    """Two of four voters are enough."""
    with replaced(table, "needed", lambda voters: (len(voters) + 1) // 2):
        yield


@planted(14, 9, ground="strife")
def heartbeat_replies_counted_whatever_their_log() -> Iterator[None]:
    """The watermark of a heartbeat's reply counts, of whichever epoch's log it speaks."""
    on_reply = Heartbeats.on_reply

    def counted(self: Heartbeats, peer: int, message: Any) -> None:
        on_reply(self, peer, msgspec.structs.replace(message, log_epoch=message.epoch))

    with replaced(Heartbeats, "on_reply", counted):
        yield


@planted(6, ground="quiet")
def ordered_is_committed() -> Iterator[None]:
    """A follower performs an entry as soon as the master has ordered it."""
    heard = Follower.on_watermarks

    def believed(self: Follower, ordered: int, committed: int, everywhere: int) -> None:
        heard(self, ordered, max(ordered, committed), everywhere)

    with replaced(Follower, "on_watermarks", believed):
        yield


@planted(7, 15, 22, ground="strife")
def committed_falls() -> Iterator[None]:
    """The latest word on what is committed is taken, also if it is an old one."""

    def commit(self: Journal, upto: int) -> bool:
        rose = upto > self.committed
        self.committed = min(upto, self.tail)
        return rose

    with replaced(Journal, "commit", commit):
        yield


@planted(1, 0, 9, 15, ground="absences and strife of four")
def dropped_tail_keeps_its_table() -> Iterator[None]:
    """A standing that goes with a dropped tail goes on to count."""
    truncate = Journal._truncate

    def keeping(self: Journal, first: int) -> None:
        tables = self._tables
        truncate(self, first)
        self._tables = tables

    with replaced(Journal, "_truncate", keeping):
        yield


@planted(9, ground="absences of two")
def returning_member_counts_early() -> Iterator[None]:
    """What a member without a vote has stored counts while it catches up."""

    count = MasterTerm.count

    def early(self: MasterTerm) -> None:
        def watermark(voters: Any, watermarks: dict[int, int]) -> int:
            holders = {*voters, *self.journal.table.ids_of(Standing.CATCHING_UP)}
            return sorted((watermarks.get(holder, 0) for holder in holders), reverse=True)[needed(voters) - 1]

        with replaced(master_term, "majority_watermark", watermark):
            count(self)

    with replaced(MasterTerm, "count", early):
        yield


@planted(1, 3, 0, 23, ground="strife of five")
def own_entries_kept_below_start() -> Iterator[None]:
    """What START does not speak of is taken for the same: it names the last epoch only."""
    matching = Journal.matching

    def kept(self: Journal, base: int, runs: Any, last: int) -> int:
        if self.committed >= base:
            return matching(self, base, runs, last)
        committed, self.committed = self.committed, min(base, self.tail)
        try:
            return matching(self, base, runs, last)
        finally:
            self.committed = committed

    with replaced(journal, "RUNS_MAX", 1), replaced(Journal, "matching", kept):
        yield


# --- logs that come piece by piece --------------------------------------------------------------


@contextmanager
def sent_entry_by_entry() -> Iterator[None]:
    """Nodes send each other one entry of the log at a time."""
    on_fetch = FetchServer.on_fetch

    def one(self: FetchServer, peer: int, fetch: Fetch) -> None:
        self.window = 1
        on_fetch(self, peer, fetch)

    with replaced(FetchServer, "on_fetch", one):
        yield


@planted(3, 1, 6, 23, ground="strife", scope="windows", broken=3)
def log_epoch_raised_with_first_piece() -> Iterator[None]:
    """A node has the log epoch of START as soon as it has the first piece of that log."""

    def replace(self: Journal, match: int, entries: Sequence[Entry], state: SnapshotInfo | None) -> None:
        self.adopt(match, entries, self.promised, snapshot=state)

    with sent_entry_by_entry(), replaced(Journal, "replace", replace):
        yield


@planted(scope="windows", broken=7)
def log_gets_shorter_while_it_is_adopted() -> Iterator[None]:
    """The first entry that differs takes the place of all own ones after it."""
    pass_over = Transfer._skip_known

    def at_once(self: Transfer, journal: Journal) -> None:
        pass_over(self, journal)
        if self.received and not self.complete:
            journal.replace(self.match, self.received)
            self.match, self.received = journal.tail, []

    with sent_entry_by_entry(), replaced(Transfer, "_skip_known", at_once):
        yield


@planted(1, 3, ground="strife", scope="windows", broken=9)
def committed_believed_of_own_entries() -> Iterator[None]:
    """What a master calls committed is believed of all that the log holds while it is adopted."""
    go_on = Transfer.advance

    def believing(self: Transfer, context: ReplicaContext, journal: Journal, committed: int) -> bool:
        if self.adopting and journal.commit(committed):
            context.signal(Advanced())
        return go_on(self, context, journal, committed)

    with sent_entry_by_entry(), replaced(Transfer, "advance", believing):
        yield


@planted(6, 7, ground="crashes")
def pieces_written_before_the_promise() -> Iterator[None]:
    """The promise comes to the disk when the log is complete, not with its first piece."""
    persist = Journal._persist

    def later(self: Journal, *args: Any, **more: Any) -> None:
        if more.get("entries") and more.get("log_epoch") is None:
            more.pop("promised_epoch", None)
        persist(self, *args, **more)

    with sent_entry_by_entry(), replaced(Journal, "_persist", later):
        yield


# --- promises and disks -----------------------------------------------------------------------


@planted(6, ground="strife")
def granted_before_sync() -> Iterator[None]:
    """A promise leaves before it is on the disk."""

    def at_once(self: Journal, effects: tuple[Effect, ...] = (), signals: Any = ()) -> None:
        self._release(effects, signals)

    with replaced(Journal, "when_durable", at_once):
        yield


@planted(7, ground="crashes")
def incarnation_not_raised() -> Iterator[None]:
    """Every life of a node has the same number."""
    open_store = MemoryStore.open.__func__  # type: ignore[attr-defined]

    def again(cls: type[MemoryStore], disk: Disk, *args: Any) -> Any:
        disk.incarnation = 0
        return open_store(cls, disk, *args)

    with replaced(MemoryStore, "open", classmethod(again)):
        yield


@planted(17, 9, 7, ground="crashes")
def lost_disk_goes_on_as_the_same() -> Iterator[None]:
    """A store that finds nothing begins anew under the name of the old one."""
    crash = MemoryStore.crash

    def losing(self: MemoryStore, keep: float = 0.0) -> None:
        crash(self, keep)
        disk = self._disk
        disk.entries.clear()
        disk.promised_epoch = disk.log_epoch = disk.committed = 0

    with replaced(MemoryStore, "crash", losing):
        yield


@planted(13, 1, 15, ground="absences of five")
def payloads_forgotten_once_applied() -> Iterator[None]:
    """Only the first node keeps the payloads of what is committed, for those who are away."""
    write = Disk.write

    def forgetting(self: Disk, persist: Any) -> None:
        write(self, persist)
        if self.disk_id != f"{NEW_DISK}1":
            for place, entry in enumerate(self.entries[: self.committed]):
                if entry.flight is not None and entry.flight.items:
                    self.entries[place] = msgspec.structs.replace(
                        entry, flight=msgspec.structs.replace(entry.flight, items=(), indices=())
                    )

    with replaced(Disk, "write", forgetting):
        yield


# --- flights ----------------------------------------------------------------------------------


@planted(5, 18, ground="absences and strife of four")
def dead_flights_take_effect() -> Iterator[None]:
    """What a coordinator proposed before it was away is performed, and proposed anew too."""
    with replaced(Journal, "is_fenced", lambda self, flight, members: False):
        yield


@planted(5, ground="strife")
def dedup_forgotten_over_epoch_change() -> Iterator[None]:
    """A new master does not look for a flight in the tail that it has adopted."""
    adopt = Journal.adopt

    def forgetting(self: Journal, *what: Any) -> None:
        adopt(self, *what)
        self._flights.clear()

    with replaced(Journal, "adopt", forgetting):
        yield


@planted(8, ground="refusals")
def refusals_ignored() -> Iterator[None]:
    """A coordinator has everything ordered that somebody accepts."""
    with replaced(CoordinatorCore, "accepted", property(lambda self: None)):
        yield


@planted(8, ground="refusals")
def first_vote_is_enough() -> Iterator[None]:
    """A coordinator waits for its own vote alone."""
    with replaced(Coordinator, "_waited", lambda self: frozenset({self.context.me})):
        yield


@planted(8, ground="absences")
def one_absence_excuses_all() -> Iterator[None]:
    """When one member goes away no vote is waited for any more."""
    on_peer_absent = Coordinator.on_peer_absent

    def excusing(self: Coordinator, peer: int, announced: bool) -> None:
        on_peer_absent(self, peer, announced)
        for flight in tuple(self.in_progress.values()):
            for waited in sorted(flight.core.waiting):
                flight.machine.excused(waited)
        self._sweep()

    with replaced(Coordinator, "on_peer_absent", excusing):
        yield


@planted(10, ground="slow members")
def everywhere_forgets_members_at_once() -> Iterator[None]:
    """The third phase does not wait for a member any more as soon as its absence is ordered, not committed."""

    def forgetful(self: MasterTerm) -> int:
        normal = self.journal.table.ids_of(Standing.NORMAL)
        return min(min((self.stored.get(node_id, 0) for node_id in normal), default=0), self.journal.committed)

    with replaced(MasterTerm, "_held_everywhere", forgetful):
        yield


@planted(10, ground="quiet")
def third_phase_left_out() -> Iterator[None]:
    """A client of 3pc hears as soon as its coordinator has performed the flight."""
    on_everywhere = Coordinator.on_everywhere

    def early(self: Coordinator, seq: int) -> None:
        on_everywhere(self, self.journal.applied)

    with replaced(Coordinator, "on_everywhere", early):
        yield


@planted(18, ground="flapping")
def prepared_again() -> Iterator[None]:
    """A proposal that comes a second time is prepared a second time."""
    ask = Participant._ask

    def asking(self: Participant, held: Any) -> None:
        if held.core.phase == "voted":
            self.context.out.append(Prepare(held.core.flight))
        ask(self, held)

    with replaced(Participant, "_ask", asking):
        yield


@planted(15, ground="refusals")
def withdrawal_ignored() -> Iterator[None]:
    """What a coordinator gives up stays prepared with the others."""
    with replaced(Participant, "on_withdraw", lambda self, flight: None):
        yield


@planted(15, ground="strife")
def flights_not_sent_to_the_next_master() -> Iterator[None]:
    """A flight that went down with its master is not sent to the next one."""

    def on_master(self: Coordinator, master: int) -> None:
        self.master = master

    with replaced(Coordinator, "on_master", on_master), replaced(Coordinator, "on_link", lambda self, peer: None):
        yield


@planted(15, ground="flapping")
def gaps_not_fetched() -> Iterator[None]:
    """A node waits for an order that was lost with a connection."""
    with (
        replaced(Follower, "_fetch_missing", lambda self: None),
        replaced(Follower, "want_start", lambda self: None),
    ):
        yield


@planted(19, ground="crowd")
def pending_not_counted() -> Iterator[None]:
    """A node takes as many transactions as come."""
    with replaced(Coordinator, "pending", property(lambda self: 0)):
        yield


@planted(21, ground="quiet")
def items_performed_in_any_order() -> Iterator[None]:
    """A node that has voted on a flight performs its items from the last to the first."""
    perform = ResourceManagers.apply

    def turned(self: ResourceManagers, entry: Entry, dead: bool) -> ApplyResult:
        flight = entry.flight
        if flight is None or flight.id not in self._votes.ballots:
            return perform(self, entry, dead)
        places = flight.indices if flight.indices is not None else tuple(range(len(flight.items)))
        flight = msgspec.structs.replace(flight, items=flight.items[::-1], indices=places[::-1])
        done = perform(self, msgspec.structs.replace(entry, flight=flight), dead)
        last = len(done.results) - 1
        return ApplyResult(done.results[::-1], {last - place: answer for place, answer in done.repeats.items()})

    with replaced(ResourceManagers, "apply", turned):
        yield


# --- reads --------------------------------------------------------------------------------------


@planted(16, ground="stale masters")
def reads_without_a_quorum() -> Iterator[None]:
    """A master answers reads without asking anybody whether it still is one."""
    with replaced(reads, "is_quorum", lambda voters, nodes: True):
        yield


@planted(16, ground="quiet")
def reads_of_what_is_applied_here() -> Iterator[None]:
    """A linearizable read is answered with what its node has applied."""

    def at_once(self: reads.Reads, request: ReadRequested) -> None:
        self.context.out.append(ReadReady(request.ticket, self.journal.applied))

    with replaced(reads.Reads, "on_request", at_once):
        yield


# --- standings, absences, masters ---------------------------------------------------------------


@planted(17, ground="absences of two")
def vote_restored_before_catch_up() -> Iterator[None]:
    """A member has its voter flag back as soon as it says that it is back."""
    entry = MemberMonitor._entry

    def hasty(self: MemberMonitor, member: Member, standing: Standing, *args: Any, **more: Any) -> StandingEntry:
        made = entry(self, member, standing, *args, **more)
        return msgspec.structs.replace(made, voter=True) if standing is Standing.CATCHING_UP else made

    with replaced(MemberMonitor, "_entry", hasty):
        yield


@planted(12, ground="absences of five")
def handback_while_others_are_away() -> Iterator[None]:
    """Mastership goes back to the lowest member, whoever is inactive or catching up."""

    def returned(self: Election) -> int:
        lowest = self.successor()
        return lowest if 0 < lowest < self.context.me else 0

    with replaced(Election, "_returned_lower", returned):
        yield


@planted(11, ground="pauses")
def own_lateness_held_against_others() -> Iterator[None]:
    """A node that was stopped counts the silence meanwhile."""

    def on_tick(self: Liveness, now_s: float) -> float:
        return 0.0

    with replaced(Liveness, "on_tick", on_tick):
        yield


@planted(11, ground="absences")
def announcement_does_not_extend_timeout() -> Iterator[None]:
    """A member that has announced its absence is failed for its silence like any other."""

    def is_silent(self: MemberMonitor, member: Member) -> bool:
        return self.liveness.silence_s(member.node_id, self.context.now_s) > self.liveness.timeout_s

    def wanted_failed(self: MemberMonitor, member: Member) -> StandingEntry | None:
        if member.standing is Standing.FAILED or not self._is_silent(member):
            return None
        return self._entry(member, Standing.FAILED, "it is silent", voter=member.voter)

    with replaced(MemberMonitor, "_is_silent", is_silent), replaced(MemberMonitor, "_wanted_failed", wanted_failed):
        yield


@planted(11, ground="punctual")
def half_a_heartbeat_is_failure() -> Iterator[None]:
    """A member is failed if it is silent for half of the time between two heartbeats."""
    with replaced(Liveness, "timeout_of", lambda self, peer: self.heartbeat.interval_s / 2):
        yield


@planted(20, ground="punctual")
def any_absence_is_the_masters() -> Iterator[None]:
    """A node takes the absence of any member for that of its master."""
    hears = Election.hears_master

    def doubting(self: Election) -> bool:
        away = any(peer.core.standing is Standing.INACTIVE for peer in self.peers.values())
        if away and self.mastership.term is None:
            self.master_heard_s = min(self.master_heard_s, self.context.now_s - 1.0)
            return False
        return hears(self)

    with replaced(Election, "hears_master", doubting):
        yield


@planted(3, 9, 6, ground="strife")
def grants_say_nothing_of_the_log() -> Iterator[None]:
    """A promise to a candidate says that the log is empty."""
    own_grant = MastershipCore.own_grant

    def empty(self: MastershipCore, epoch: int) -> Any:
        return msgspec.structs.replace(own_grant(self, epoch), log_epoch=0, stored=0, runs=())

    with replaced(MastershipCore, "own_grant", empty):
        yield


@planted(15, ground="told")
def third_partys_number_not_heeded() -> Iterator[None]:
    """A member says that it is back under a lower number than the one by which a third party sent it away."""

    def keep(self: AbsenceProtocol, key: tuple[int, int]) -> None:
        return None

    with replaced(AbsenceProtocol, "_skip_to", keep):
        yield


@planted(15, ground="told in vain")
def third_partys_word_holds_for_ever() -> Iterator[None]:
    """A third party's word of which nothing has come is believed when its time is over, too."""

    def on_tick(self: Peer, logged: Standing) -> None:
        return None

    with replaced(Peer, "on_tick", on_tick):
        yield


@planted(11, ground="told")
def third_party_ends_the_members_own_word() -> Iterator[None]:
    """A third party that takes its word back ends what the member itself has announced since."""

    def on_over(self: Peer, message: AbsenceOver) -> None:
        if self.core.absence == (message.incarnation, message.change_id):
            self.core.end_announcement()

    with replaced(Peer, "on_over", on_over):
        yield


# --- disks ------------------------------------------------------------------------------------


@contextmanager
def counted_by(is_same_disk: Callable[[str, str], bool]) -> Iterator[None]:
    """Another rule for whose word a disk's is."""
    with (
        replaced(disk_identity, "is_same_disk", is_same_disk),
        replaced(election_quorum, "is_same_disk", is_same_disk),
        replaced(mastership, "is_same_disk", is_same_disk),
    ):
        yield


@planted(3, 9, 6, 17, ground="disks", scope="disks", broken=9)
def any_disk_counts() -> Iterator[None]:
    """The word of any disk counts as that of the node that has it, whatever disk the log names."""

    with counted_by(lambda named, disk_id: True):
        yield


@planted(3, 9, 6, 17, ground="disks of old")
def any_disk_counts_where_none_is_named() -> Iterator[None]:
    """While the level has not risen, and the log names no disks, any disk counts."""
    with (
        counted_by(lambda named, disk_id: disk_id == named if named else True),
        replaced(DiskRegistry, "raised_level", lambda self: None),
    ):
        yield


@planted(3, 9, 6, 17, 14, 22, ground="disks")
def empty_log_has_voters() -> Iterator[None]:
    """While a log is empty the configured members elect, with any disk: two wiped ones of three begin anew."""

    def is_same_disk(named: str, disk_id: str) -> bool:
        return not named or disk_id == named

    def of_grant(cls: type[ElectionQuorum], grant: Grant) -> ElectionQuorum:
        return cls(grant.voters, {row.node_id: row.disk_id for row in grant.disks or ()}, False)

    def of_log(cls: type[ElectionQuorum], journal: Journal) -> ElectionQuorum:
        return cls(journal.table.voters, {row.node_id: row.disk_id for row in journal.disks}, False)

    with (
        counted_by(is_same_disk),
        replaced(ElectionQuorum, "of_grant", classmethod(of_grant)),
        replaced(ElectionQuorum, "of_log", classmethod(of_log)),
    ):
        yield


@planted(3, 9, 6, ground="disks", scope="disks", broken=3)
def copies_go_on_without_all() -> Iterator[None]:
    """Where too few of the named disks are there, a majority of members with copies of them is enough."""
    bootstrap_members = ElectionQuorum.bootstrap_members

    def of_majority(self: ElectionQuorum, voices: Mapping[int, Grantor], members: frozenset[int]) -> frozenset[int]:
        able = frozenset(member for member in members & voices.keys() if self.may_bootstrap(member, voices[member]))
        return able if 2 * len(able) > len(members) else bootstrap_members(self, voices, members)

    with replaced(ElectionQuorum, "bootstrap_members", of_majority):
        yield


@planted(22, ground="disks")
def another_disk_votes_at_once() -> Iterator[None]:
    """The entry that names another disk of a member gives it the member's vote, too."""
    taken_in = DiskRegistry.admission_entry

    def with_vote(self: DiskRegistry, member: Member) -> MembersEntry | None:
        found = taken_in(self, member)
        if found is None:
            return None
        return msgspec.structs.replace(found, rows=(msgspec.structs.replace(found.rows[0], voter=True),))

    with replaced(DiskRegistry, "admission_entry", with_vote):
        yield


@planted(5, 15, 18, 21, ground="disks")
def another_disk_begins_where_the_last_one_was() -> Iterator[None]:
    """The incarnations of another disk follow those of the one before, whose restart may reach them."""

    def next_incarnation(self: Journal, node_id: int) -> int:
        return max(self.table[node_id].incarnation, 1)

    with replaced(Journal, "next_incarnation", next_incarnation):
        yield


@planted(22, ground="disks")
def orders_follow_a_disk_at_once() -> Iterator[None]:
    """The master goes on ordering while an entry that names a disk is not committed."""
    with replaced(Journal, "names_disk", property(lambda self: False)):
        yield


@planted(3, 9, ground="disks of two")
def founded_before_all_know() -> Iterator[None]:
    """A log that ends where some members have founded it anew has the voters that it names."""
    with replaced(Journal, "is_bootstrapped", property(lambda self: self.tail > 0)):
        yield


# --- states -----------------------------------------------------------------------------------


@planted(5, 21, ground="states")
def answers_left_out_of_the_state() -> Iterator[None]:
    """A node that goes on from a state has forgotten which requests were performed."""
    with replaced(DedupTable, "restore_rows", lambda self, rows: None):
        yield


@planted(0, 3, 15, ground="states one after the other")
def log_dropped_before_the_state_is_kept() -> Iterator[None]:
    """Entries go when everybody has them, whether a state on disk stands for them or not."""
    on_tick = Compaction.on_tick

    def hasty(self: Compaction) -> None:
        self.journal.snapshot_seq = self.journal.applied
        on_tick(self)

    with replaced(Compaction, "on_tick", hasty):
        yield


# --- diverged logs ----------------------------------------------------------------------------


@planted(23, ground="lossy disks")
def logs_compared_by_epochs_alone() -> Iterator[None]:
    """The log has no hash chain, so different entries from an epoch that was claimed twice look the same."""
    with replaced(hash_chain, "next_hash", lambda parent, entry: 1):
        yield


@planted(23, ground="lossy disks and snapshots")
def chain_compared_only_in_hello() -> Iterator[None]:
    """Once two nodes are linked, they ignore the chain hashes in orders, heartbeats and fetched entries."""
    with replaced(Journal, "check_hash", lambda self, peer, seq, value: None):
        yield


@planted(23, ground="lossy disks")
def chain_not_compared_in_hello() -> Iterator[None]:
    """Nodes link without comparing their logs."""
    with replaced(Divergence, "_compare", lambda self, peer, identity, theirs: None):
        yield


@planted(0, 23, ground="strife")
def uncommitted_entries_taken_for_divergence() -> Iterator[None]:
    """Nodes reject each other because of entries that one of them has not committed."""
    differs = Divergence._differs
    with replaced(Divergence, "_differs", lambda self, point, is_committed: differs(self, point, True)):
        yield


@planted(23, ground="states")
def chain_left_out_of_the_snapshot() -> Iterator[None]:
    """A node that continues from a snapshot has lost its hash chain."""
    with replaced(Chain, "head_at", lambda self, seq: None):
        yield
