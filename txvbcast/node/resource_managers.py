"""The resource managers of a node: who votes, and who performs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, groupby, repeat
from operator import attrgetter
from reprlib import repr as shortened
from typing import Any, cast

import attrs
import msgspec
from msgspec import UNSET
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.python.reflect import safe_str
from zlib_ng.zlib_ng import crc32

from txvbcast.errors import Committed, StoreError, SubmissionError, reason_of
from txvbcast.interfaces import (
    IBatchResourceManager,
    IBoundedResourceManager,
    IIncrementalResourceManager,
    ILevelManager,
    IResourceManager,
    IRevisionedResourceManager,
    IScannableRows,
    PrepareAnswer,
    Refused,
    Run,
    Tx,
)
from txvbcast.node.dedup import RequestWindow
from txvbcast.node.row_checksums import Item, checksum_steps, drained, row_fields, with_checksum
from txvbcast.node.snapshot_format import FRAME_ROWS, WINDOW, Loaded, chunks, joined
from txvbcast.wire import arguments
from txvbcast.wire.labels import CHECK_MARKER, NOBODY, Request, cut, labels_of, neighbours, requests
from txvbcast.wire.messages import Entry, Flight, FlightId, Label, Refusal, StateSum

log = Logger()

#: In the name of a part of the state: between a manager and one of its tables.
OF_TABLE = "\0"
#: Characters of a manager's reason for a No that are told.
REASON_CHARS_MAX = 1000

_UNLABELLED = "the flight does not say whose they are, or nothing that makes sense"

_Prepare = Callable[[Tx], PrepareAnswer]
_Perform = Callable[[Run], list[bytes]]
_BYTES_ALONE = {bytes}


@attrs.define(eq=False)
class Ballot:
    """A flight on which this node's resource managers vote.

    :ivar yes: the transactions that a manager has prepared, by place in the flight.
    :ivar runs: what was voted on together, and which places of it were refused.
    :ivar open: answers that are still missing.
    :ivar kept: None while undecided, else the places that are performed.
    """

    done: Callable[[tuple[Refusal, ...]], None]
    open: int
    yes: dict[int, Tx] = attrs.field(factory=dict)
    runs: list[tuple[Run, frozenset[int]]] = attrs.field(factory=list)
    refused: list[Refusal] = attrs.field(factory=list)
    kept: frozenset[int] | None = None


class Performed(msgspec.Struct, frozen=True):
    """What came of an entry.

    :ivar results: one for each of its transactions, in their places.
    :ivar repeats: what is answered instead of a result where a request id was used before.
    :ivar starts_check: whether the entry holds the marker of a corruption check.
    """

    results: Sequence[bytes] = ()
    repeats: Mapping[int, Committed | SubmissionError] = msgspec.field(default_factory=dict)
    starts_check: bool = False


@attrs.frozen
class Part:
    """What goes to disk of a resource manager, or of the request window.

    :ivar whole: these are all of its rows; else those that have changed since the last time.
    :ivar most: so many rows are packed in one go.
    :ivar fields: what a row is made of; is_compared: whether nodes compare the rows.
    """

    name: str
    whole: bool
    rows: Iterable[Item]
    most: int = FRAME_ROWS
    fields: str = ""
    is_compared: bool = False


def _changed_rows(name: str, table: Any, is_compared: bool) -> Part:
    """What of a table has changed since the last time."""
    whole = getattr(table, "all_rows_changed", False)
    return Part(name, whole, drained(table.changed_rows()), fields=row_fields(table), is_compared=is_compared)


@contextmanager
def _taking_back(name: str, seq: int) -> Iterator[None]:
    """:raises StoreError: what the block does with the state of a resource manager has failed."""
    try:
        yield
    except Exception as error:
        raise StoreError(
            f"resource manager {name} does not take back its state as of {seq}: {reason_of(error)}; "
            "correct it, then start the node again"
        ) from error


class Applications:
    """All resource managers of a node.

    :param managers: providers of :class:`~txvbcast.interfaces.IResourceManager`.
    """

    #: Tells the payloads of two transactions apart; the same on every node.
    digest: Callable[[bytes], int] = staticmethod(crc32)

    def __init__(self, managers: Iterable[IResourceManager]) -> None:
        self._managers = {manager.name: manager for manager in managers}
        self._names = tuple(sorted(self._managers))
        self._held_at_start = {
            name: arguments.count(f"applied_seq of resource manager {name}", getattr(manager, "applied_seq", None))
            for name, manager in self._managers.items()
        }
        self._perform: dict[str, _Perform] = {name: _performer(each) for name, each in self._managers.items()}
        self._batchwise: dict[str, Any] = {name: each for name, each in self._managers.items() if _is_batchwise(each)}
        incremental = [name for name, each in self._managers.items() if IIncrementalResourceManager.providedBy(each)]
        self._incremental: dict[str, Any] = {name: with_checksum(self._managers[name]) for name in incremental}
        self._bounded: dict[str, Any] = {
            name: each for name, each in self._managers.items() if IBoundedResourceManager.providedBy(each)
        }
        self._tables: dict[str, Any] = {
            f"{name}{OF_TABLE}{title}": with_checksum(table)
            for name in incremental
            for title, table in getattr(self._managers[name], "tables", {}).items()
        }
        self._ballots: dict[FlightId, Ballot] = {}
        self._window = RequestWindow(self.digest)
        self._missing = {NOBODY}  # whose lack was logged
        self._stateless = ""  # who cannot say what its state is, and why; that was logged
        self._odd: set[str] = set()  # whose results that are not bytes were logged
        self._odd_voters: set[str] = set()  # the same for votes

    @property
    def names(self) -> tuple[str, ...]:
        """The names by which transactions may address a manager."""
        return self._names

    def check(self, labels: Iterable[Label], count: int) -> None:
        """:raises ValueError: these are not the labels of so many transactions for the managers that are here."""
        names, labelled = self.names, 0
        for label in labels:
            if label.rm not in names and label.rm != CHECK_MARKER:
                raise ValueError(f"no resource manager is named {label.rm!r}; there are: {', '.join(names)}")
            labelled += label.count
        if labelled != count:
            raise ValueError(f"there are labels of {labelled} transactions for {count} payloads")

    def overload(self, labels: Iterable[Label]) -> str:
        """Why a resource manager should get no more transactions now, empty if all may."""
        for label in labels:
            if label.rm in self._bounded and (objection := self._bounded[label.rm].objection):
                return str(objection)
        return ""

    def outcome(self, request_id: str) -> Committed | None:
        """What a transaction of that request id led to, if it is in the window."""
        return self._window.answer(Request.parse(request_id))

    # --- the state on disk ---------------------------------------------------------

    def empty(self) -> Loaded:
        """A state that is to be read for these managers."""
        types = {name: rows.row_type for name, rows in (self._incremental | self._tables).items()}
        return Loaded({name: msgspec.msgpack.Decoder(dict[str, row_type]) for name, row_type in types.items()})  # type: ignore[valid-type]

    @property
    def lacking(self) -> tuple[str, ...]:
        """The managers that this node does not have, though there were transactions for them."""
        return tuple(sorted(self._missing - {NOBODY}))

    def cut(self) -> tuple[Part, ...]:
        """The state as it is now, or what of it has changed; nothing if a manager cannot say what it is.

        The managers' own rows come behind their tables: by then a busy store has many at hand, without a search.
        """
        parts = [self._changed(name) if name in self._incremental else self._snapshot(name) for name in self.names]
        tables = [_changed_rows(name, table, is_compared=False) for name, table in self._tables.items()]
        window = Part(WINDOW, True, self._window.rows(), most=1)
        return () if self._stateless else (*tables, *filter(None, parts), window)

    @property
    def unscannable(self) -> str:
        """The name of a manager that prevents a :meth:`full_snapshot` because it cannot list its rows, or empty."""
        tables = (self._incremental | self._tables).items()
        return next((name.partition(OF_TABLE)[0] for name, each in tables if not IScannableRows.providedBy(each)), "")

    def full_snapshot(self) -> tuple[Part, ...]:
        """Like :meth:`cut`, but with all rows instead of the changed ones."""
        tables = self._incremental | self._tables
        return tuple(
            Part(part.name, True, tables[part.name].all_rows()) if part.name in tables else part for part in self.cut()
        )

    def _changed(self, name: str) -> Part | None:
        held = self._held_at_start[name]
        if held:
            self._refuse_state(name, f"it begins with a state of its own, as of {held}, and without the rows of that")
        return _changed_rows(name, self._incremental[name], is_compared=True)

    def _snapshot(self, name: str) -> Part | None:
        if self._stateless:
            return None
        try:
            snapshot = self._managers[name].snapshot()
        except Exception as error:  # noqa: BLE001 - nodes of earlier versions have never called this
            self._refuse_state(name, reason_of(error))
            return None
        if not isinstance(snapshot, (bytes, bytearray)) or not snapshot:
            self._refuse_state(name, f"snapshot() gave {shortened(snapshot)}")
            return None
        return Part(name, True, chunks(bytes(snapshot)).items(), most=1)

    def _refuse_state(self, name: str, reason: str) -> None:
        if not self._stateless:
            log.error(
                "the state of resource manager {rm} cannot be put on disk, so this node keeps its whole log, and "
                "performs all of it at each start; let snapshot() give the state as bytes, never empty, and restore() "
                "take it back: {reason}",
                rm=name, reason=reason,
            )  # fmt: skip
        self._stateless = reason

    def objection(self, loaded: Loaded) -> str:
        """Why this node cannot go on from a state, empty if it can."""
        if not loaded.runs:
            return "it is empty"
        lacking = sorted(self._managers.keys() & set(loaded.runs[-1].head.lacking))
        return f"it was made without resource manager {lacking[0]}, which this node has now" if lacking else ""

    def restore(self, loaded: Loaded) -> None:
        """Go on from a state: what managers hold and what was answered is replaced by it.

        :raises StoreError: a manager does not take it.
        """
        seq = loaded.prefix.seq
        for name, table in self._tables.items():
            with _taking_back(name, seq):
                table.restore_rows(loaded.parts.get(name, {}), seq)
        for name, manager in self._managers.items():
            if self._held_at_start[name] >= seq:
                continue  # it keeps its state itself, and is as far
            rows = loaded.parts.get(name, {})
            with _taking_back(name, seq):
                if name in self._incremental:
                    self._incremental[name].restore_rows(rows, seq)
                elif rows:
                    manager.restore(joined(rows), seq)
        self._window.restore_rows(loaded.parts.get(WINDOW, {}))
        self._missing |= set(loaded.runs[-1].head.lacking)

    def checksum(self, seq: int) -> Iterator[StateSum | None]:
        """Capture the rows and tables of all incremental managers after entry ``seq``; see :func:`checksum_steps`.

        A manager that started with data of its own is left out, because this node has not seen all of its rows.
        """
        tables = (self._incremental | self._tables).items()
        known = {name: table for name, table in tables if not self._held_at_start[name.partition(OF_TABLE)[0]]}
        return checksum_steps(known, seq)

    # --- voting --------------------------------------------------------------------

    def prepare(self, flight: Flight, done: Callable[[tuple[Refusal, ...]], None]) -> None:
        """Ask for votes; ``done`` hears the refusals once every manager has answered."""
        ballot = self._ballots[flight.id] = Ballot(done, open=len(flight.items))
        labels = labels_of(flight)
        repeats = self._window.repeats(labels)
        for place in sorted(repeats):
            self._on_answer(True, ballot, place, None)  # a repeat is answered, not performed
        for _, run in runs_of(flight, 0, labels, repeats):
            if run.rm in self._batchwise:
                self._prepare_run(ballot, run)
            else:
                for tx in run:
                    self._prepare_one(ballot, tx)

    def _prepare_one(self, ballot: Ballot, tx: Tx) -> None:
        manager = self._managers.get(tx.rm)
        if manager is None:
            reason = f"this node has no resource manager named {tx.rm!r}" if tx.rm != NOBODY else _UNLABELLED
            self._on_answer(Refused(reason), ballot, tx.index, None)
            return
        answer: Deferred[PrepareAnswer] = maybeDeferred(cast(_Prepare, manager.prepare), tx)
        answer.addErrback(self._on_prepare_failed, tx.rm, tx.flight)
        answer.addCallback(self._on_answer, ballot, tx.index, tx)

    def _prepare_run(self, ballot: Ballot, run: Run) -> None:
        try:
            answers = list(self._batchwise[run.rm].prepare_many(run))
        except BaseException:  # noqa: BLE001 - as for the Deferred of a single vote: a manager that fails refuses
            answers = [self._on_prepare_failed(Failure(), run.rm, run.flight)] * len(run)
        if len(answers) != len(run):
            raise ValueError(f"resource manager {run.rm} gave {len(answers)} votes on {len(run)} transactions")
        refused = {place: answer for place, answer in zip(run.indices, answers, strict=True) if answer is not True}
        ballot.runs.append((run, frozenset(refused)))
        ballot.open -= len(run)
        ballot.refused += [Refusal(place, self._reason(run.rm, answer)) for place, answer in refused.items()]
        self._check_complete(ballot)

    def _on_prepare_failed(self, failure: Failure, rm: str, flight: str) -> Refused:
        log.failure("resource manager {rm} failed to vote on {flight}", failure, rm=rm, flight=flight)
        return Refused(f"resource manager {rm} failed to vote: {reason_of(failure.value)}")

    def _on_answer(self, answer: PrepareAnswer, ballot: Ballot, index: int, tx: Tx | None) -> None:
        ballot.open -= 1
        if answer is True:
            if tx is not None:
                self._on_yes(ballot, index, tx)
        else:
            ballot.refused.append(Refusal(index, self._reason("" if tx is None else tx.rm, answer)))
        self._check_complete(ballot)

    def _reason(self, rm: str, answer: object) -> str:
        """Why ``answer`` is a No."""
        if isinstance(answer, Refused):
            return _readable(answer.reason)
        if answer is not False and rm not in self._odd_voters:
            self._odd_voters.add(rm)
            log.error(
                "resource manager {rm} voted {vote}, which counts as a No: a vote is True, False or Refused",
                rm=rm, vote=shortened(answer),
            )  # fmt: skip
        return "refused by the resource manager"

    def _check_complete(self, ballot: Ballot) -> None:
        if not ballot.open and ballot.kept is None:
            ballot.done(tuple(sorted(ballot.refused, key=lambda refusal: refusal.index)))

    def _on_yes(self, ballot: Ballot, index: int, tx: Tx) -> None:
        if ballot.kept is None:
            ballot.yes[index] = tx
        elif index not in ballot.kept:  # the flight was decided before the manager had answered
            self._abort(tx)

    def release(self, fid: FlightId) -> None:
        """The flight will never be performed: what was prepared for it is aborted."""
        self._settle(fid, frozenset())

    def _settle(self, fid: FlightId, kept: frozenset[int]) -> None:
        ballot = self._ballots.pop(fid, None)
        if ballot is None:
            return
        ballot.kept = kept
        for index, tx in sorted(ballot.yes.items()):
            if index not in kept:
                self._abort(tx)
        for run, refused in ballot.runs:
            given_up = set(run.indices) - kept - refused
            for tx in run if given_up else ():
                if tx.index in given_up:
                    self._abort(tx)

    def _abort(self, tx: Tx) -> None:
        """Have ``tx`` released.  Only what this manager has kept rests on it, so the node goes on if that fails."""
        maybeDeferred(self._managers[tx.rm].abort, tx).addErrback(self._on_abort_failed, tx)

    def _on_abort_failed(self, failure: Failure, tx: Tx) -> None:
        log.failure(
            "resource manager {rm} failed to abort transaction {index} of {flight}, and may still keep things for it",
            failure, rm=tx.rm, index=tx.index, flight=tx.flight,
        )  # fmt: skip

    # --- performing ----------------------------------------------------------------

    def on_level(self, level: int, seq: int) -> None:
        """From an entry on every member understands that level."""
        for name, manager in self._managers.items():
            if ILevelManager.providedBy(manager) and self._held_at_start[name] < seq:
                cast(Any, manager).on_level(level, seq)

    def apply(self, entry: Entry, dead: bool) -> Performed:
        """Perform an entry of the log; a dead one has no results."""
        flight = entry.flight
        if flight is None:
            if entry.members and entry.members.min_revision is not UNSET:
                self._jump_revisions(entry.members.min_revision, entry.seq)
            return Performed()
        if dead:
            self._settle(flight.id, frozenset())
            return Performed()
        labels = labels_of(flight)
        if labels is not flight.labels and any(label.rm == NOBODY for label in labels):
            text = "items of the log change nothing, at seq {seq}: {reason}"
            log.warn(text, seq=entry.seq, reason=_UNLABELLED, flight=flight_name(flight.id))
        repeats = self._window.take(labels)
        runs = tuple(runs_of(flight, entry.seq, labels, repeats, entry.epoch))
        if flight.id in self._ballots:
            self._settle(flight.id, frozenset(chain.from_iterable(run.indices for _, run in runs)))
        results = [b""] * len(flight.items)
        starts_check = False
        for begin, run in runs:
            if run.rm == CHECK_MARKER:
                starts_check = True
            else:
                results[begin : begin + len(run)] = self._perform_run(run)
        self._window.keep(entry.seq, results, flight.items)
        return Performed(results, self._answers(labels, repeats, flight.items) if repeats else {}, starts_check)

    def _jump_revisions(self, min_revision: int, seq: int) -> None:
        for name, manager in self._managers.items():
            if IRevisionedResourceManager.providedBy(manager) and self._held_at_start[name] < seq:
                cast(Any, manager).jump_revision(min_revision, seq)

    def _answers(
        self, labels: Sequence[Label], repeats: frozenset[int], payloads: Sequence[bytes]
    ) -> dict[int, Committed | SubmissionError]:
        """What there is instead of a result, by place."""
        named = enumerate(zip(requests(labels), _managers_of(labels), payloads, strict=True))
        return {
            place: self._window.answer_again(cast(Request, request), rm, payload)
            for place, (request, rm, payload) in named
            if place in repeats
        }

    def _perform_run(self, run: Run) -> Sequence[bytes]:
        manager = self._managers.get(run.rm)
        if manager is None:
            if run.rm not in self._missing:
                self._missing.add(run.rm)
                text = "no resource manager named {rm}: its transactions change nothing here"
                log.warn(text, rm=run.rm, flight=run.flight)
            return [b""] * len(run)
        if run.seq <= self._held_at_start[run.rm]:
            return [b""] * len(run)
        results = self._perform[run.rm](run)
        if len(results) != len(run):
            raise ValueError(f"resource manager {run.rm} gave {len(results)} results for {len(run)} transactions")
        return results if set(map(type, results)) <= _BYTES_ALONE else self._as_bytes(run, results)

    def _as_bytes(self, run: Run, results: Sequence[object]) -> list[bytes]:
        """Results for the clients; what is not bytes is empty, since the transaction is performed all the same."""
        odd = [result for result in results if result is not None and not isinstance(result, (bytes, bytearray))]
        if odd and run.rm not in self._odd:
            self._odd.add(run.rm)
            log.error(
                "the results of resource manager {rm} must be bytes, and one is of the type {type} (seq {seq}): "
                "its clients are given empty ones",
                rm=run.rm, type=type(odd[0]).__name__, seq=run.seq, flight=run.flight,
            )  # fmt: skip
        return [bytes(result) if isinstance(result, (bytes, bytearray)) else b"" for result in results]


def _managers_of(labels: Iterable[Label]) -> Iterator[str]:
    """For each single transaction."""
    return chain.from_iterable(repeat(label.rm, label.count) for label in labels)


def _is_batchwise(manager: IResourceManager) -> bool:
    return bool(IBatchResourceManager.providedBy(manager))


def _readable(reason: object) -> str:
    """A manager's reason as text that can travel, whatever it is."""
    return safe_str(reason)[:REASON_CHARS_MAX].encode(errors="backslashreplace").decode()


def _performer(manager: Any) -> _Perform:
    """Has ``manager`` perform a run; what it raises comes with a note of where, and what to do."""
    if _is_batchwise(manager):
        return lambda run: _perform_together(manager, run)
    return lambda run: [_perform_one(manager, tx) for tx in run]


def _perform_together(manager: Any, run: Run) -> list[bytes]:
    try:
        return cast(list[bytes], manager.commit_many(run))
    except BaseException as error:
        _add_place(error, run, f"one of the transactions {run.indices[0]} to {run.indices[-1]}")
        raise


def _perform_one(manager: Any, tx: Tx) -> bytes:
    try:
        result = manager.commit(tx)
        if isinstance(result, Awaitable):
            raise TypeError(f"commit gave a {type(result).__name__}: it must have performed when it returns")
    except BaseException as error:
        named = "" if tx.request_id is None else f" (request id {tx.request_id})"
        _add_place(error, tx, f"transaction {tx.index}{named}")
        raise
    return cast(bytes, result)


def _add_place(error: BaseException, what: Tx | Run, which: str) -> None:
    error.add_note(
        f"resource manager {what.rm} raised this {type(error).__name__} when it was to perform {which} of flight "
        f"{what.flight}, entry {what.seq} of the log; no entry is skipped, so the node stays off: correct the resource "
        "manager, then start the node again, which performs that entry anew"
    )


def runs_of(
    flight: Flight, seq: int, labels: Sequence[Label], repeats: frozenset[int], epoch: int = 0
) -> Iterator[tuple[int, Run]]:
    """The items that are not repeats: neighbours of one resource manager together, with the place of their first."""
    places = range(len(flight.items)) if flight.indices is None else flight.indices
    name = flight_name(flight.id)
    if len(labels) == 1 and not repeats:  # one client's, as with few under way
        yield 0, Run(labels[0].rm, flight.mode, name, seq, places, flight.items, tuple(labels), epoch)
        return
    for begin, found in _without(repeats, labels, len(places)):
        for rm, group in groupby(found, key=attrgetter("rm")):
            its_labels = tuple(group)
            end = begin + sum([label.count for label in its_labels])
            yield begin, Run(rm, flight.mode, name, seq, places[begin:end], flight.items[begin:end], its_labels, epoch)
            begin = end


def _without(repeats: frozenset[int], labels: Sequence[Label], count: int) -> Iterable[tuple[int, Sequence[Label]]]:
    """The labels of each run of the ``count`` places in which no repeat is, with the place of its first."""
    if not repeats:
        return ((0, labels),)
    pieces = tuple(neighbours(place for place in range(count) if place not in repeats))
    return zip([piece.start for piece in pieces], cut(labels, pieces), strict=True)


def flight_name(fid: FlightId) -> str:
    """As programs and the log have it."""
    return f"{fid.origin}.{fid.incarnation}.{fid.number}"
