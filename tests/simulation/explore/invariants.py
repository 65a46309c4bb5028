"""Invariant checks for the model checker, run after every step. docs/design/replication.md lists the invariants.

Some invariants refer to earlier events, such as responses and commits, so each global state includes a record of those
events (:class:`Past`).
"""

from collections.abc import Iterator, Sequence

import attrs

from tests.simulation.explore.nodes import (
    Applied,
    ClientResult,
    Durable,
    InstalledSnapshot,
    Local,
    Lost,
    NodeSummary,
    Note,
)
from tests.simulation.explore.scopes import Scope
from tests.simulation.explore.state_codec import InternTable
from txvbcast.core.base import epochs
from txvbcast.core.base.membership_table import (
    MembershipTable,
    initial,
    is_quorum,
    is_same_disk,
    with_members,
    with_standing,
)
from txvbcast.sim.base.violations import Violation
from txvbcast.store.entry_lists import between, entry_at, last_seq
from txvbcast.wire.messages import Entry, Mode, Standing


@attrs.frozen
class Past:
    """The history variables of a global state: irreversible events that later checks refer to.

    :ivar log: every entry that any node has applied, and whether it was fenced, so that its transactions had no effect.
    :ivar committed_in: for each applied entry, the log epoch of the first node that applied it.
    :ivar aborted: the payloads that were reported as aborted.
    :ivar terms: the epochs in which a node became master.
    :ivar lost: the replaced disks with their node IDs. Their acknowledgements still count.
    """

    log: tuple[tuple[Entry, bool], ...] = ()
    committed_in: tuple[int, ...] = ()
    aborted: tuple[bytes, ...] = ()
    terms: tuple[int, ...] = ()
    lost: Lost = ()


class InvariantChecker:
    """Checks the protocol's invariants after each relevant step of the model checker.

    Every method raises :class:`~tests.simulation.checks.Violation` if an invariant is violated.
    """

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self._matched: set[tuple[int, int]] = set()
        self._logs = InternTable()

    def alone(self, past: Past, was: Local, now: Local, notes: tuple[Note, ...]) -> Past:
        """Check the invariants that involve only the node that took a step.

        Return ``past`` with the step's events added.
        """
        assert now.facts is not None
        self._check_monotonic(was, now, now.facts)
        return self._advance(past, was, now, notes)

    def together(self, past: Past, was: Local, now: Local, notes: tuple[Note, ...], nodes: Sequence[Local]) -> None:
        """Check the invariants that span several nodes. ``nodes`` and ``past`` are the values after the step."""
        assert now.facts is not None
        self._check_committed(was.facts, now.facts, nodes, past.lost)
        if was.facts is None or was.facts.log != now.facts.log:
            self._check_matching(now, nodes)
        self._check_everywhere(past, notes, nodes)

    # --- one node ----------------------------------------------------------------------------

    def _check_monotonic(self, was: Local, now: Local, facts: NodeSummary) -> None:
        for name in ("promised_epoch", "log_epoch"):
            if getattr(now.durable, name) < getattr(was.durable, name):
                raise Violation(f"invariant 7: the durable {name} of node {now.node_id} decreased")
        if was.facts is None:
            return
        for name in ("promised", "log_epoch", "committed", "applied"):
            if getattr(facts, name) < getattr(was.facts, name):
                raise Violation(f"invariant 7: the value of {name!r} on node {now.node_id} decreased without a restart")
        if (facts.log_epoch, last_seq(facts.log)) < (was.facts.log_epoch, last_seq(was.facts.log)):
            # Elections compare logs by (log epoch, length), so the node would appear to have lost entries.
            raise Violation(
                f"invariant 7: the log of node {now.node_id} became shorter although its log epoch did not increase"
            )
        new = (entry for entry in facts.log[len(was.facts.log) :] if entry.epoch == facts.term)
        # A bootstrap entry requires the disks of all members, so it may safely follow uncommitted changes.
        ordered = [entry for entry in new if not (entry.flight or (entry.members and entry.members.founding))]
        about = set(facts.open_standings)
        if ordered and len(about) > 1:
            raise Violation(
                f"invariant 14: master {now.node_id} has uncommitted membership changes for more than one node at a "
                f"time: {sorted(about)}"
            )

    # --- the past ----------------------------------------------------------------------------

    def _advance(self, past: Past, was: Local, now: Local, notes: tuple[Note, ...]) -> Past:
        applied = 0 if was.facts is None else was.facts.applied
        for note in notes:
            if isinstance(note, Applied):
                past = self._on_applied(past, now, note, applied + 1)
                applied = note.entry.seq
            elif isinstance(note, InstalledSnapshot):
                self._check_installed(past, now, note.seq, applied)
                applied = note.seq
            else:
                past = self._on_client_result(past, now.node_id, note)
        assert now.facts is not None
        if now.facts.term and (was.facts is None or was.facts.term != now.facts.term):
            past = self._on_term(past, now.node_id, now.facts)
        return past

    def _check_installed(self, past: Past, now: Local, seq: int, applied: int) -> None:
        if seq < applied:
            raise Violation(
                f"invariant 2: node {now.node_id} restored a snapshot at seq {seq}, although it had already applied "
                f"seq {applied}"
            )
        if between(now.durable.entries, 0, seq) != [entry for entry, _ in past.log if entry.seq <= seq]:
            raise Violation(
                f"invariant 1: node {now.node_id} restored a snapshot at seq {seq} that does not match the committed "
                "log"
            )

    def _on_applied(self, past: Past, now: Local, note: Applied, expected: int) -> Past:
        node_id, entry = now.node_id, note.entry
        assert now.facts is not None
        if entry.first != expected:
            raise Violation(
                f"invariant 2: node {node_id} applied entries out of order: seq {entry.seq} after seq {expected - 1}"
            )
        if (known := _applied_from(past, expected)) is not None:
            if known != (entry, note.skipped):
                raise Violation(
                    f"invariant 1: nodes applied different entries at seq {entry.seq}: node {node_id} applied {entry} "
                    f"(fenced: {note.skipped}), but another node applied {known[0]} (fenced: {known[1]})"
                )
            return past
        if entry.flight is not None and not note.skipped:
            self._check_new(past, node_id, entry)
        committed_in = (*past.committed_in, now.facts.log_epoch)
        return attrs.evolve(past, log=(*past.log, (entry, note.skipped)), committed_in=committed_in)

    def _check_new(self, past: Past, node_id: int, entry: Entry) -> None:
        payloads = _payloads(entry)
        for earlier, skipped in past.log:
            if not skipped and set(payloads) & set(_payloads(earlier)):
                raise Violation(
                    f"invariant 5: transactions {payloads} took effect twice, at seq {earlier.seq} and seq {entry.seq}"
                )
        for payload in payloads:
            if payload in past.aborted:
                raise Violation(f"invariant 4: node {node_id} applied {payload!r}, which was reported as aborted")

    def _on_client_result(self, past: Past, node_id: int, note: ClientResult) -> Past:
        effective = {payload: entry.seq for entry, skipped in past.log if not skipped for payload in _payloads(entry)}
        for payload in note.payloads:
            if note.seq is not None and effective.get(payload) != note.seq:
                raise Violation(
                    f"invariant 3: node {node_id} reported {payload!r} as committed at seq {note.seq}, but its seq in "
                    f"the log is {effective.get(payload)}"
                )
            if note.seq is None and payload in effective:
                raise Violation(f"invariant 4: node {node_id} reported {payload!r} as aborted, but it was applied")
        if note.seq is not None:
            return past
        return attrs.evolve(past, aborted=tuple(sorted({*past.aborted, *note.payloads})))

    def _on_term(self, past: Past, node_id: int, facts: NodeSummary) -> Past:
        text = epochs.text(facts.term)
        if facts.term in past.terms:
            raise Violation(f"invariant 6: a second master took over in epoch {text}")
        for (entry, _), committed_in in zip(past.log, past.committed_in, strict=True):
            if committed_in < facts.term and entry != entry_at(facts.log, entry.seq):
                raise Violation(
                    f"invariant 3: node {node_id} became master of epoch {text} without entry {entry.seq}, "
                    f"which was committed in epoch {epochs.text(committed_in)}"
                )
        return attrs.evolve(past, terms=tuple(sorted((*past.terms, facts.term))))

    # --- several nodes -----------------------------------------------------------------------

    def _check_committed(self, was: NodeSummary | None, now: NodeSummary, nodes: Sequence[Local], lost: Lost) -> None:
        """Check that a majority of the voters has durably stored a new commit, in the master's epoch or later."""
        if not now.term or was is None or was.committed == now.committed:
            return
        master = next(each for each in nodes if each.node_id == epochs.master_of(now.term))
        if not was.term and now.committed == master.durable.begin:
            return  # as a candidate it has installed a snapshot of entries that were committed in an earlier epoch
        disks = [*((each.node_id, each.durable) for each in nodes), *lost]
        disks += [(node_id, former) for node_id, disk in disks for former in disk.former]  # they acknowledged it then
        stored_by = [(node_id, disk) for node_id, disk in disks if _has_stored(disk, now.term, now.committed)]
        # The step that commits may have ordered entries that change the voters, before or after.
        if not any(_has_quorum(table, stored_by) for table in self._tables_meanwhile(was, now)):
            raise Violation(
                f"invariant 9: entry {now.committed} was committed in epoch {epochs.text(now.term)} without a quorum "
                f"(stored in that epoch by {sorted({node_id for node_id, _ in stored_by})}; voters: {now.voters})"
            )

    def _tables_meanwhile(self, was: NodeSummary, now: NodeSummary) -> Iterator[MembershipTable]:
        """Yield the membership table before a step, and after each entry that the step appended to the log."""
        table = initial(self.scope.first_ids)
        for entry in now.log:
            if entry.seq > last_seq(was.log):
                yield table
            table = _with(table, entry)
        yield table

    def _check_matching(self, now: Local, nodes: Sequence[Local]) -> None:
        """Check that entries with the same seq and epoch are identical on all nodes."""
        assert now.facts is not None
        mine = self._logs.number(now.facts.log)
        for other in nodes:
            log = other.durable.entries if other.facts is None else other.facts.log
            theirs = self._logs.number(log)
            pair = (min(mine, theirs), max(mine, theirs))
            if pair in self._matched:
                continue
            for one, two in zip(now.facts.log, log, strict=False):
                if one.epoch == two.epoch and one != two:
                    raise Violation(
                        f"invariant 6: two different entries have seq {one.seq} and epoch {epochs.text(one.epoch)}"
                    )
            self._matched.add(pair)

    def _check_everywhere(self, past: Past, notes: tuple[Note, ...], nodes: Sequence[Local]) -> None:
        """Check invariant 10: every normal member has a 3pc transaction before it is reported as committed."""
        for note in notes:
            if not isinstance(note, ClientResult) or note.seq is None:
                continue
            entry = next(entry for entry, _ in past.log if entry.seq == note.seq)
            if entry.flight is None or entry.flight.mode is not Mode.THREE_PHASE:
                continue
            normal = _table(self.scope, past).ids_of(Standing.NORMAL)
            without = [local.node_id for local in nodes if local.node_id in normal and not _holds(local, entry)]
            if without:
                raise Violation(
                    f"invariant 10: the 3pc transactions {note.payloads} were reported as committed before the normal "
                    f"members {without} had stored them"
                )


def _payloads(entry: Entry) -> tuple[bytes, ...]:
    return () if entry.flight is None else entry.flight.items


def _has_stored(durable: Durable, epoch: int, seq: int) -> bool:
    return durable.log_epoch > epoch or (durable.log_epoch == epoch and last_seq(durable.entries) >= seq)


def _holds(local: Local, entry: Entry) -> bool:
    return entry_at(local.durable.entries, entry.seq) == entry


def _applied_from(past: Past, seq: int) -> tuple[Entry, bool] | None:
    """Return the first entry from ``seq`` on that any node has applied, and whether it was fenced."""
    return next((each for each in past.log if each[0].seq >= seq), None)


def _table(scope: Scope, past: Past) -> MembershipTable:
    """Return the membership table after all applied entries."""
    table = initial(scope.first_ids)
    for entry, _ in past.log:
        table = _with(table, entry)
    return table


def _with(table: MembershipTable, entry: Entry) -> MembershipTable:
    if entry.members:
        return with_members(table, entry.seq, entry.members)
    return table if entry.standing is None else with_standing(table, entry.seq, entry.standing)


def _has_quorum(table: MembershipTable, stored_by: Sequence[tuple[int, Durable]]) -> bool:
    """Return whether ``stored_by`` includes the registered disks of a majority of the voters."""
    named = [node_id for node_id, disk in stored_by if is_same_disk(table[node_id].disk_id, disk.disk_id)]
    return is_quorum(table.voters, named)
