"""Find reservations that a resource manager keeps for no transaction, or fails to make.

Reservations may be anywhere, so they are observed through votes: an idle manager is asked to prepare one payload again
and again, until it refuses. With a leftover reservation, it refuses earlier.
"""

import contextlib
import itertools
import reprlib
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import attrs

from txvbcast.errors import SubmissionError
from txvbcast.interfaces import Refused, Tx
from txvbcast.testing.cluster import MemoryCluster
from txvbcast.testing.guarded import LATE_REMEDY, Guard, Guards, Votes
from txvbcast.testing.mistakes import Evidence
from txvbcast.wire.messages import Mode

#: The most transactions that a probe prepares at once.
_PREPARED_MAX: Final = 64
#: The real delays after which a probe is repeated, since a manager may release its reservations in the background.
_GRACE_S: Final = (0.01, 0.1, 1.0)

#: What precedes a leftover reservation, and the remedy.
_ABORT: Final = "abort()", "release in abort() all that prepare() reserves, and reserve nothing for a refusal"
_COMMIT: Final = "commit()", "release in commit() all that prepare() reserves"
_LATE: Final = "a commit() that overtook its prepare()", f"no abort() follows, so {LATE_REMEDY}"
_RESTART: Final = "a restart", "a stop or a crash calls no abort(), so release all reservations at startup"

#: The remedies for a yes to a conflicting payload at the first attempt, at the second, and within one flight.
_FIRST_REMEDY: Final = (
    "reserve in prepare() all that the transaction reads or writes, until its commit() or abort(), and return "
    "Refused(reason, retry=True) if another transaction has reserved any of it"
)
_SECOND_REMEDY: Final = "it had refused that payload just before, so keep a refusal from releasing other reservations"
_FLIGHT_REMEDY: Final = (
    "identify a transaction by (tx.flight, tx.index), and check and reserve in one step, because votes can overlap"
)


@attrs.define
class ReservationCheck:
    """Leads one node of an idle cluster through the call sequences that can leave a reservation.

    :ivar reference: a node that commits the same transactions without preparing them.
    :ivar compare: ends all faults, waits until the cluster is idle, and compares the nodes' states.
    """

    cluster: MemoryCluster[object]
    guards: Guards
    node: int
    reference: int
    compare: Callable[[], None]
    _numbers: Iterator[int] = attrs.field(factory=itertools.count)
    _accepted: set[bytes] = attrs.field(factory=set)

    def check_aborts(self, payloads: Sequence[bytes]) -> None:
        """Prepare conflicting transactions, one by one and with overlapping calls, and abort them."""
        for payload in payloads:
            capacity, _ = self._probe(self.node, payload)
            self._require(payload, capacity, *_ABORT)
            self._guard(self.node).vote([self._tx(each) for each in (payload, *payloads)])
            self._abort_all(self.node)
            self._require(payload, capacity, *_ABORT)

    def check_commits(self, payloads: Sequence[bytes]) -> None:
        """Commit transactions after their ``prepare`` and, unless the node waits for it, during their ``prepare``."""
        cases = [(Votes.NORMAL, _COMMIT), *([] if self._guard(self.node).has_database else [(Votes.LATE, _LATE)])]
        for payload, (votes, texts) in itertools.product(payloads, cases):
            # Votes may depend on the node, and are then not comparable.
            same = [
                each for each in payloads if self._probe(self.node, each)[0] == self._probe(self.reference, each)[0]
            ]
            self.commit(payload, votes)
            for each in same:
                self._require(each, self._probe(self.reference, each)[0], *texts)

    def check_restart(self, payloads: Sequence[bytes]) -> None:
        """Crash the node while transactions are prepared."""
        for payload in payloads:
            capacity, _ = self._fill(self.node, payload)
            self.cluster.crash(self.node)
            self.compare()
            self._require(payload, capacity, *_RESTART)
            self.commit(payload, Votes.NORMAL)

    def check_conflicts(self, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Require that the manager refuses either payload of each pair while the other is prepared.

        :raises ValueError: it refuses a payload anyway, so its refusal would prove nothing.
        """
        for payload in dict.fromkeys(itertools.chain(*pairs)):
            self._accept_alone(payload)
            self._abort_all(self.node)
        for first, second in dict.fromkeys(each for pair in pairs for each in (pair, pair[::-1])):
            self._check_conflict(first, second)

    def _check_conflict(self, first: bytes, second: bytes) -> None:
        guard = self._guard(self.node)
        one, other = reprlib.repr(first), reprlib.repr(second)
        self._accept_alone(first)
        for remedy in (_FIRST_REMEDY, _SECOND_REMEDY):
            if guard.vote([self._tx(second)]) == [True]:
                raise Evidence(f"prepare({other}) returned True while {one} was prepared; {remedy}", "conflict")
        self._abort_all(self.node)
        tx = self._tx(first)
        votes = guard.vote_together([tx, attrs.evolve(tx, payload=second, index=1)])
        if votes == [True, True] and not guard.has_hung:
            raise Evidence(f"it accepted {one} and {other} in one flight; {_FLIGHT_REMEDY}", "conflict")
        self._abort_all(self.node)

    def _accept_alone(self, payload: bytes) -> None:
        guard = self._guard(self.node)
        for delay_s in (0.0, *_GRACE_S):
            if delay_s:
                self.guards.time.idle(delay_s)
            (vote,) = guard.vote([self._tx(payload)])
            if vote is True or guard.has_hung:
                self._accepted.add(payload)
                return
        refusal = f"refuses {reprlib.repr(payload)} ({vote.reason if isinstance(vote, Refused) else repr(vote)})"
        if payload in self._accepted:
            event, remedy = _ABORT
            raise Evidence(f"after {event}, node {self.node} {refusal}; {remedy}", "reservation")
        raise ValueError(f"a new manager {refusal}; each payload in conflicts must be accepted while none is prepared")

    def commit(self, payload: bytes, votes: Votes) -> None:
        """Submit a transaction, of whose vote the node's manager sees what ``votes`` says."""
        guard, reference = self._guard(self.node), self._guard(self.reference)
        guard.votes, reference.votes = votes, Votes.MISSED
        with contextlib.suppress(SubmissionError):
            self.cluster.submit(payload, Mode.TWO_PHASE)
        self.compare()
        guard.votes = reference.votes = Votes.NORMAL

    def _require(self, payload: bytes, capacity: int, event: str, remedy: str) -> None:
        count, reason = self._probe(self.node, payload)
        for delay_s in _GRACE_S:
            if count < capacity and not self.guards.time.error:
                self.guards.time.idle(delay_s)
                count, reason = self._probe(self.node, payload)
        if count < capacity:
            when = f"after {count} yes votes instead of {capacity}" if count else "although nothing is prepared"
            refusal = f"node {self.node} refuses {reprlib.repr(payload)} ({reason}) {when}"
            raise Evidence(f"after {event}, {refusal}; {remedy}", "reservation")

    def _probe(self, node: int, payload: bytes) -> tuple[int, str]:
        result = self._fill(node, payload)
        self._abort_all(node)
        return result

    def _fill(self, node: int, payload: bytes) -> tuple[int, str]:
        """Prepare a payload until the manager refuses. Return the number of yes votes, and the reason."""
        for count in range(_PREPARED_MAX):
            (vote,) = self._guard(node).vote([self._tx(payload)])
            if vote is not True:
                return count, vote.reason if isinstance(vote, Refused) else repr(vote)
        return _PREPARED_MAX, ""

    def _abort_all(self, node: int) -> None:
        guard = self._guard(node)
        try:
            for tx in tuple(guard.prepared.values()):
                guard.abort(tx)
        except Exception as error:
            raise Evidence(f"abort() raised {error!r} on node {node}", "abort", error) from error

    def _guard(self, node: int) -> Guard:
        return self.guards.of(self.cluster.manager(node))

    def _tx(self, payload: bytes) -> Tx:
        # No node has incarnation 0, so no real flight has this ID.
        return Tx(self._guard(self.node).manager.name, payload, Mode.TWO_PHASE, f"1.0.{next(self._numbers)}", 0)
