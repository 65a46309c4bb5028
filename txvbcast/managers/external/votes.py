"""Collect the votes of a node's external resource managers, and tell them which transactions to release.

Clients may disconnect and reconnect. Each instruction is therefore numbered and kept until the client acknowledges it.
A reconnecting client resumes its **registration**, under which it may have prepared transactions.

A client votes at its home node. Elsewhere it is a **guest**, which follows the log but by default is not asked
to vote, because it may be paused together with its home.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

import attrs
from twisted.internet.defer import Deferred

from txvbcast.interfaces import PrepareAnswer, Refused, Tx
from txvbcast.runtime.randomness import fresh_token
from txvbcast.wire.external_messages import ExternalTx

#: Maximum number of transactions that await the clients' votes or the cluster's decision.
VOTES_MAX: Final = 10_000
#: Maximum number of registrations that are kept for disconnected clients.
DISCONNECTED_MAX: Final = 64

_Key = tuple[str, int]


@attrs.define(eq=False)
class PendingVote:
    """A transaction on which clients are voting.

    :ivar asked: the clients that may have prepared it.
    :ivar due: the clients whose votes are missing.
    :ivar has_yes: whether a client has voted yes.
    :ivar is_answered: whether a client has voted yes and no vote is missing.
    :ivar is_over: whether the transaction was applied or aborted.
    """

    tx: ExternalTx
    answer: Deferred[PrepareAnswer] = attrs.field(factory=Deferred)
    asked: set[Registration] = attrs.field(factory=set)
    due: set[Registration] = attrs.field(factory=set)
    has_yes: bool = False
    is_answered: bool = False
    is_over: bool = False


@attrs.define(eq=False)
class Instruction:
    """An instruction to a client: vote on a transaction, or release an aborted one."""

    number: int
    vote: PendingVote
    is_aborted: bool


def _new_id() -> str:
    return fresh_token(9)


@attrs.define(eq=False)
class Registration:
    """A client's registration as an external resource manager. It is kept when the client disconnects.

    :ivar life: the registration ID. A client that is given a new ID must release everything that it has prepared.
    :ivar holder: the connection to the client, or None while it is disconnected.
    :ivar is_guest: whether the client's home is another node.
    :ivar newest: the number of the latest instruction.
    :ivar sent: the highest number that was sent to the client.
    :ivar acknowledged: the number that the client has last acknowledged under this ID.
    :ivar round: the value of ``ExternalSnapshot.round`` when the client was last asked for a snapshot.
    """

    life: str = attrs.field(factory=_new_id)
    holder: object = None
    is_guest: bool = False
    newest: int = 0
    sent: int = 0
    acknowledged: int = 0
    round: object = None
    _instructions: deque[Instruction] = attrs.field(factory=deque)

    def instruct(self, vote: PendingVote, is_aborted: bool) -> None:
        """Queue an instruction for the client."""
        self.newest += 1
        self._instructions.append(Instruction(self.newest, vote, is_aborted))

    def reset(self) -> None:
        """Assign a new ID and discard all queued instructions."""
        self.life, self.round, self.acknowledged = _new_id(), None, 0
        self._instructions.clear()

    def acknowledge(self, number: int) -> None:
        """Discard the instructions up to ``number``, which the client has acknowledged."""
        self.acknowledged = number
        while self._instructions and self._instructions[0].number <= number:
            self._instructions.popleft()

    @property
    def instructions(self) -> list[Instruction]:
        """The instructions that the client has not acknowledged.

        Vote requests are omitted if their transaction is already decided.
        """
        return [
            instruction for instruction in self._instructions if instruction.is_aborted or not instruction.vote.is_over
        ]


class ExternalVotes:
    """The clients' votes on the transactions of one external resource manager.

    :param waits: whether a transaction that needs a vote waits while no client is connected, instead of being refused.
    :param notify: called when there is a new instruction for a client.
    :param guests_vote: whether clients whose home is another node are also asked to vote.
    """

    def __init__(self, name: str, waits: bool, notify: Callable[[], None], guests_vote: bool = False) -> None:
        self._name = name
        self._waits = waits
        self._guests_vote = guests_vote
        self._expects_clients = False
        self._notify = notify
        self._open: dict[_Key, PendingVote] = {}
        self._registrations: dict[str, Registration] = {}

    # --- registrations ---

    @property
    def connected(self) -> list[Registration]:
        """The registrations of the clients that are currently connected."""
        return [registration for registration in self._registrations.values() if registration.holder is not None]

    def register(self, life: str, holder: object, is_guest: bool = False) -> Registration:
        """Register a client, or resume its earlier registration.

        :param holder: the client's connection.
        :param life: the ID of the registration to resume. If it is unknown, a new registration is created.
        """
        registration = self._registrations.pop(life, None) or Registration()
        self._registrations[registration.life] = registration
        if is_guest != registration.is_guest:
            self.leave(registration, registration.holder)
            registration.is_guest = is_guest
        if registration.holder is not holder:
            registration.holder, registration.round = holder, None
            self._request_open_votes(registration)
        return registration

    def renew(self, registration: Registration) -> None:
        """Make a client release everything that it has prepared, and vote again on the undecided transactions."""
        del self._registrations[registration.life]
        registration.reset()
        self._registrations[registration.life] = registration
        for vote in self._open.values():
            vote.asked.discard(registration)
        self._request_open_votes(registration)

    def leave(self, registration: Registration, holder: object) -> None:
        """Record that the connection ``holder`` has closed, unless the client has already reconnected."""
        if registration.holder is not holder:
            return
        registration.holder = None
        for vote in [vote for vote in self._open.values() if registration in vote.due]:
            if self._waits or self._expects_clients:
                vote.due.discard(registration)
                self._check_complete(vote)
            else:
                self._refuse(vote, f"a client that serves {self._name!r} disconnected before it voted")
        disconnected = [each for each in self._registrations.values() if each.holder is None]
        for forgotten in disconnected[:-DISCONNECTED_MAX]:
            del self._registrations[forgotten.life]

    def expect_clients(self) -> None:
        """Let votes wait for clients that are not connected, until :meth:`stop_expecting_clients` is called."""
        self._expects_clients = True

    def stop_expecting_clients(self) -> None:
        """Refuse the transactions that still have no client to vote on them, unless votes always wait."""
        self._expects_clients = False
        for vote in tuple(self._open.values()):
            if not (self._waits or vote.due or vote.is_answered or vote.is_over):
                self._refuse(vote, self._no_client())

    # --- votes ---

    def ask(self, tx: Tx) -> PrepareAnswer | Deferred[PrepareAnswer]:
        """Ask all connected voters to vote on ``tx``. A single refusal rejects it."""
        voters = [registration for registration in self.connected if self._is_voter(registration)]
        if not (voters or self._waits or self._expects_clients):
            return Refused(self._no_client())
        if len(self._open) >= VOTES_MAX:
            return Refused(
                f"{VOTES_MAX} transactions are waiting for the clients that serve {self._name!r} at this node"
            )
        vote = PendingVote(ExternalTx(tx.flight, tx.index, tx.mode, tx.payload, tx.request_id))
        self._open[tx.flight, tx.index] = vote
        for registration in voters:
            self._request_vote(vote, registration)
        self._notify()
        return vote.answer

    def cast(self, life: str, key: _Key, refusal: str | None) -> None:
        """Record a client's vote. ``life`` is its registration ID, and ``refusal`` is None for a yes vote."""
        vote, registration = self._open.get(key), self._registrations.get(life)
        if vote is None or registration not in vote.due:
            return  # the vote was decided without this client
        vote.due.discard(registration)
        if refusal is None:
            vote.has_yes = True
            self._check_complete(vote)
        else:
            vote.asked.discard(registration)
            self._refuse(vote, refusal)

    def on_committed(self, tx: Tx) -> None:
        """Close the vote on a committed transaction. Clients learn the outcome when they apply it."""
        vote = self._open.pop((tx.flight, tx.index), None)
        if vote is not None:
            vote.is_over = True

    def abort(self, tx: Tx) -> None:
        """Abort a transaction for which this node's clients have voted yes."""
        self._abort(self._open[tx.flight, tx.index])

    # --- internals ---

    def _is_voter(self, registration: Registration) -> bool:
        return self._guests_vote or not registration.is_guest

    def _no_client(self) -> str:
        if self.connected:
            return (
                f"the clients that serve {self._name!r} through this node have another node as their home; "
                "start one that lists this node first in connect(), or set the option 'guests: vote'"
            )
        return f"no client that serves {self._name!r} is connected to this node"

    def _request_open_votes(self, registration: Registration) -> None:
        for vote in self._open.values():
            if not vote.is_answered and self._is_voter(registration):
                self._request_vote(vote, registration)

    def _request_vote(self, vote: PendingVote, registration: Registration) -> None:
        vote.asked.add(registration)
        vote.due.add(registration)
        registration.instruct(vote, is_aborted=False)

    def _check_complete(self, vote: PendingVote) -> None:
        if vote.has_yes and not vote.due:
            vote.is_answered = True
            vote.answer.callback(True)

    def _refuse(self, vote: PendingVote, reason: str) -> None:
        self._abort(vote)
        vote.answer.callback(Refused(reason))

    def _abort(self, vote: PendingVote) -> None:
        del self._open[vote.tx.flight, vote.tx.index]
        vote.is_over = True
        for registration in vote.asked:
            registration.instruct(vote, is_aborted=True)
        self._notify()
