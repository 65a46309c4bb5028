"""What a program does that serves a resource manager, without I/O: it performs the log in order, each entry once."""

from __future__ import annotations

import enum
import logging
import secrets
from collections.abc import Awaitable, Iterator
from typing import Any, Final

from txvbcast.client.failures import ClientClosed
from txvbcast.client.recipes import Flow, QueryStep, SleepStep, SubmitStep
from txvbcast.errors import Committed, NoQuorum, OutcomeUnknown, Overloaded, reason_of
from txvbcast.interfaces import IResourceManager, Refused, Tx
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.external_messages import (
    CHUNK_BYTES,
    STATE_BYTES_MAX,
    Chunk,
    ExternalTx,
    Offer,
    encode_state_message,
    state_manager,
)

log = logging.getLogger(__name__)

#: After an answer that may soon be another one it is asked again.
AGAIN_S: Final = 0.5
#: How long a piece of a state may take.
PIECE_S: Final = 10.0

_Key = tuple[str, int]


class _Pending(enum.Enum):
    """What is to become of a vote that the manager has not given yet."""

    WANTED = "wanted"
    GIVEN_UP = "given up"
    PERFORMED = "performed"


class ExternalManagerRunner:
    """How far a program has come with the transactions of ``manager``.

    :raises TypeError: it has no ``name`` or ``applied_seq``.
    """

    def __init__(self, manager: IResourceManager) -> None:
        self.rm = arguments.text("the name of the resource manager", getattr(manager, "name", None))
        self._manager: Any = manager
        self._applied = arguments.count(f"applied_seq of {self.rm}", getattr(manager, "applied_seq", None))
        self._life = ""
        self._heard = 0
        self._prepared: dict[_Key, Tx] = {}
        self._pending: dict[_Key, _Pending] = {}
        self._state_seq = 0
        self._pieces: list[bytes] = []

    @property
    def question(self) -> wire.AskWork:
        """What is there to do?"""
        return wire.AskWork(1, self.rm, self._applied, self._life, self._heard, self._state_seq, len(self._pieces))

    def take(self, work: wire.Work) -> list[Tx]:
        """Do what a node has said; the transactions that have to be voted on."""
        if work.life != self._life:
            self.release()
            self._life = work.life
        for name in work.given_up:
            self._give_up((name.flight, name.index))
        if work.state_seq:
            self._take_state(work)
        for each in work.performed:
            self._perform(_tx(self.rm, each))
        self._applied, self._heard = max(work.applied, self._applied), work.newest
        asked = {(each.flight, each.index): _tx(self.rm, each) for each in work.asked}  # some perhaps twice
        self._pending |= dict.fromkeys(self._pending.keys() & asked, _Pending.WANTED)
        return [tx for key, tx in asked.items() if key not in self._pending]

    def release(self) -> None:
        """Nobody will say any more what becomes of what was prepared."""
        for key in (*self._pending, *self._prepared):
            self._give_up(key)

    def _give_up(self, key: _Key) -> None:
        if self._pending.get(key) is _Pending.WANTED:
            self._pending[key] = _Pending.GIVEN_UP
        tx = self._prepared.pop(key, None)
        if tx is not None:
            self._manager.abort(tx)

    def _perform(self, tx: Tx) -> None:
        key = _key(tx)
        if key in self._pending:
            self._pending[key] = _Pending.PERFORMED
        self._prepared.pop(key, None)
        try:
            result = self._manager.commit(tx)
            if isinstance(result, Awaitable):
                raise TypeError(f"commit gave a {type(result).__name__}: it must have performed when it returns")
        except BaseException as error:
            error.add_note(
                f"resource manager {self.rm} raised this when it was to perform transaction {tx.index} of flight "
                f"{tx.flight}, entry {tx.seq} of the log: no entry is skipped, so this program serves no more"
            )
            raise

    def _take_state(self, work: wire.Work) -> None:
        if work.state_seq != self._state_seq:
            self._state_seq, self._pieces = work.state_seq, []
        self._pieces += work.pieces
        if not work.more:
            state, self._pieces = b"".join(self._pieces), []
            self._manager.restore(state, work.state_seq)
            self._applied, self._state_seq = work.state_seq, 0

    # --- votes -----------------------------------------------------------------------------------

    def ask(self, tx: Tx) -> Any:
        """The manager's answer, or an awaitable that gives it; hand it to :meth:`vote`."""
        self._pending[_key(tx)] = _Pending.WANTED
        if self._prepared.pop(_key(tx), None) is not None:
            return True  # it was asked before, and the answer was lost
        try:
            return self._manager.prepare(tx)
        except Exception as error:  # noqa: BLE001 - whatever it is, it is not a Yes
            return self.on_failed(error)

    def on_failed(self, error: Exception) -> Refused:
        """The manager could not vote."""
        log.error("resource manager %s failed to vote", self.rm, exc_info=error)
        return Refused(f"resource manager {self.rm} failed to vote: {reason_of(error)}")

    def vote(self, tx: Tx, answer: object) -> wire.ProgramVote | None:
        """What the node is to be told of an answer; None: it does not want to know any more."""
        key = _key(tx)
        pending = self._pending.pop(key, _Pending.WANTED)
        if pending is _Pending.GIVEN_UP and answer is True:
            self._manager.abort(tx)
        if pending is not _Pending.WANTED:
            return None
        if answer is True:
            self._prepared[key] = tx
        return wire.ProgramVote(tx.flight, tx.index, None if answer is True else _reason(answer))

    def ballot(self, votes: list[wire.ProgramVote]) -> wire.CastVotes:
        """Tells the node of them."""
        return wire.CastVotes(1, self.rm, self._life, tuple(votes))

    # --- the state ---------------------------------------------------------------------------------

    def pieces(self, giver: str, piece_bytes: int) -> list[Chunk]:
        """The manager's state as it is now.

        :raises ValueError: it is empty, or too large.
        """
        state = arguments.data(f"snapshot() of resource manager {self.rm}", self._manager.snapshot())
        if not 0 < len(state) <= STATE_BYTES_MAX:
            raise ValueError(
                f"snapshot() of resource manager {self.rm} gave {len(state)} bytes, it must be 1 to {STATE_BYTES_MAX}: "
                "nodes keep it in memory, for programs that have missed too much"
            )
        begins = range(0, len(state), piece_bytes)
        return [
            Chunk(giver, place, self._applied, state[begin : begin + piece_bytes], begin == begins[-1])
            for place, begin in enumerate(begins)
        ]


def _tx(rm: str, told: ExternalTx) -> Tx:
    return Tx(rm, told.payload, told.mode, told.flight, told.index, told.seq, told.request_id)


def _key(tx: Tx) -> _Key:
    return tx.flight, tx.index


def _reason(answer: object) -> str:
    return str(answer.reason) if isinstance(answer, Refused) else "refused by the resource manager"


# --- flows ---------------------------------------------------------------------------------------------


def next_work(serving: ExternalManagerRunner) -> Flow[wire.Work]:
    """Wait until there is something to do.

    :raises BadRequest: no program can serve that resource manager, or not with this state.
    """
    while True:
        try:
            work: wire.Work = yield QueryStep(serving.question, None)
        except ClientClosed:
            raise
        except (NoQuorum, Overloaded):
            yield SleepStep(AGAIN_S)
        else:
            return work


def offer_state(serving: ExternalManagerRunner, keep_bytes: int, payload_bytes_max: int) -> Flow[Iterator[SubmitStep]]:
    """The nodes would like a state: what has to be handed in, one after the other, if it is wanted of this program."""
    giver, rm = secrets.token_urlsafe(9), state_manager(serving.rm)
    taken = yield from _insist(
        SubmitStep(rm, encode_state_message(Offer(giver, keep_bytes)), PIECE_S, f"{giver}.offer")
    )
    if not taken.result:
        return iter(())
    overhead = len(encode_state_message(Chunk(giver, 1 << 30, 1 << 62, b"", True))) + 8
    pieces = serving.pieces(giver, max(1, min(CHUNK_BYTES, payload_bytes_max - overhead)))
    return (SubmitStep(rm, encode_state_message(piece), PIECE_S, f"{giver}.{piece.place}") for piece in pieces)


def give_state(pieces: Iterator[SubmitStep]) -> Flow[None]:
    """Hand in the pieces, as long as they are wanted."""
    for piece in pieces:
        taken = yield from _insist(piece)
        if not taken.result:
            return


def _insist(submission: SubmitStep) -> Flow[Committed]:
    """Hand in something until it is committed; its request id sees to it that it takes effect once."""
    while True:
        try:
            committed: Committed = yield submission
        except ClientClosed:
            raise
        except (NoQuorum, Overloaded, OutcomeUnknown):
            yield SleepStep(AGAIN_S)
        else:
            return committed
