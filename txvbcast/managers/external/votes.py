"""What the programs at a node are asked to vote on, and what they have to release again.

Programs lose their connection and come back.  So what a program is told is numbered and kept until it says that it has
heard it, and a program that comes back finds its own **engagement**, in which it may have prepared things.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable
from typing import Final

import attrs
from twisted.internet.defer import Deferred

from txvbcast.interfaces import PrepareAnswer, Refused, Tx
from txvbcast.wire.external_messages import ExternalTx

#: Transactions that may wait for the votes of programs, or for what the others say.
VOTES_MAX: Final = 10_000
#: Engagements that are kept of programs that are not here.
AWAY_MAX: Final = 64

_Key = tuple[str, int]


@attrs.define(eq=False)
class PendingVote:
    """A transaction on which programs vote.

    :ivar asked: who may have prepared it; due: whose answers are missing.
    :ivar has_yes: somebody has agreed; is_answered: and nobody else was missing.
    :ivar is_over: it was performed or given up.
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
    """Something that a program is told: to vote, or that a transaction is given up."""

    number: int
    vote: PendingVote
    is_given_up: bool


def _new_life() -> str:
    return secrets.token_urlsafe(9)


@attrs.define(eq=False)
class Registration:
    """A program that serves here, or has done so.

    :ivar holder: who can reach it now; None: nobody.
    :ivar life: names it; whoever has another one has been released from all that it had prepared.
    :ivar newest: the number of the last order.
    :ivar round: of the giving of states, in which it was last asked for one.
    """

    life: str = attrs.field(factory=_new_life)
    holder: object = None
    newest: int = 0
    round: object = None
    _orders: deque[Instruction] = attrs.field(factory=deque)

    def tell(self, vote: PendingVote, is_given_up: bool) -> None:
        """One more order."""
        self.newest += 1
        self._orders.append(Instruction(self.newest, vote, is_given_up))

    def begin_anew(self) -> None:
        """The program knows of nothing."""
        self.life, self.round = _new_life(), None
        self._orders.clear()

    def on_heard(self, number: int) -> None:
        """It has heard everything up to that one."""
        while self._orders and self._orders[0].number <= number:
            self._orders.popleft()

    @property
    def orders(self) -> list[Instruction]:
        """What it has not heard yet, by its own word, and should."""
        return [order for order in self._orders if order.is_given_up or not order.vote.is_over]


class ExternalVotes:
    """Those on the transactions of one resource manager.

    :param waits: while no program is here, votes wait for one; else they are refused.
    :param tell: called when there is something new for a program.
    """

    def __init__(self, name: str, waits: bool, tell: Callable[[], None]) -> None:
        self._name = name
        self._waits = waits
        self._tell = tell
        self._open: dict[_Key, PendingVote] = {}
        self._engagements: dict[str, Registration] = {}

    # --- programs come and go ---

    @property
    def here(self) -> list[Registration]:
        """The programs that serve at this node now."""
        return [engagement for engagement in self._engagements.values() if engagement.holder is not None]

    def engage(self, life: str, holder: object) -> Registration:
        """A program is here, and ``holder`` can reach it: the engagement that it names, or a new one."""
        engagement = self._engagements.pop(life, None) or Registration()
        self._engagements[engagement.life] = engagement
        if engagement.holder is not holder:
            engagement.holder, engagement.round = holder, None
            for vote in self._open.values():
                if not vote.is_answered:
                    self._put(vote, engagement)
        return engagement

    def renew(self, engagement: Registration) -> None:
        """Have the program release all that it has prepared, and vote anew on what is not decided."""
        del self._engagements[engagement.life]
        engagement.begin_anew()
        self._engagements[engagement.life] = engagement
        for vote in self._open.values():
            vote.asked.discard(engagement)
            if not vote.is_answered:
                self._put(vote, engagement)

    def leave(self, engagement: Registration, holder: object) -> None:
        """``holder`` cannot reach it any more.  It may come back, or be reached by another one already."""
        if engagement.holder is not holder:
            return
        engagement.holder = None
        for vote in [vote for vote in self._open.values() if engagement in vote.due]:
            if self._waits:
                vote.due.discard(engagement)
                self._look(vote)
            else:
                self._refuse(vote, f"a program that serves {self._name!r} has left this node before it voted")
        away = [each for each in self._engagements.values() if each.holder is None]
        for forgotten in away[:-AWAY_MAX]:
            del self._engagements[forgotten.life]

    # --- votes ---

    def ask(self, tx: Tx) -> PrepareAnswer | Deferred[PrepareAnswer]:
        """Have all programs that are here vote on ``tx``: one No is a No."""
        here = self.here
        if not here and not self._waits:
            return Refused(f"no program that serves {self._name!r} is connected to this node")
        if len(self._open) >= VOTES_MAX:
            return Refused(f"{VOTES_MAX} transactions wait for the programs that serve {self._name!r} at this node")
        vote = PendingVote(ExternalTx(tx.flight, tx.index, tx.mode, tx.payload, tx.request_id))
        self._open[tx.flight, tx.index] = vote
        for engagement in here:
            self._put(vote, engagement)
        self._tell()
        return vote.answer

    def cast(self, life: str, key: _Key, refusal: str | None) -> None:
        """The vote of the program whose engagement has that name; None: it agrees."""
        vote, engagement = self._open.get(key), self._engagements.get(life)
        if vote is None or engagement not in vote.due:
            return  # it was decided without this one
        vote.due.discard(engagement)
        if refusal is None:
            vote.has_yes = True
            self._look(vote)
        else:
            vote.asked.discard(engagement)
            self._refuse(vote, refusal)

    def on_committed(self, tx: Tx) -> None:
        """All programs hear of it as they perform it."""
        vote = self._open.pop((tx.flight, tx.index), None)
        if vote is not None:
            vote.is_over = True

    def abort(self, tx: Tx) -> None:
        """It will not be performed, though the programs here have agreed."""
        self._give_up(self._open[tx.flight, tx.index])

    # --- inside ---

    def _put(self, vote: PendingVote, engagement: Registration) -> None:
        vote.asked.add(engagement)
        vote.due.add(engagement)
        engagement.tell(vote, is_given_up=False)

    def _look(self, vote: PendingVote) -> None:
        if vote.has_yes and not vote.due:
            vote.is_answered = True
            vote.answer.callback(True)

    def _refuse(self, vote: PendingVote, reason: str) -> None:
        self._give_up(vote)
        vote.answer.callback(Refused(reason))

    def _give_up(self, vote: PendingVote) -> None:
        del self._open[vote.tx.flight, vote.tx.index]
        vote.is_over = True
        for engagement in vote.asked:
            engagement.tell(vote, is_given_up=True)
        self._tell()
