"""Callers that resubmit or settle a request, with the same ID and anywhere, until its result is definite."""

import itertools
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.simulation.bookings.checks import BookingCheck
from tests.simulation.bookings.history import PAYMENTS, SEATS, Booking, BookingAttempt, BookingRequest, SeenSettlement
from tests.simulation.bookings.options import BookingOptions, Hosting
from tests.simulation.machines.loop_client import SimLoopClient
from txvbcast.errors import Aborted, Committed, NoQuorum, OutcomeUnknown, Settlement, SubmissionError
from txvbcast.node.driver import Driver
from txvbcast.node.managers.dedup import DEDUP_LIMITS
from txvbcast.sim.client_links import ClientLinks
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import last_seq
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import Mode
from txvbcast.wire.problems import FailureCode

#: The number of Python clients, and the fraction of attempts that use one. The others call a node, as its ports do.
CLIENTS: Final = 2
CLIENT_SHARE: Final = 0.3
TIMEOUTS_S: Final = (0.05, 0.3, 1.0, 4.0, 4.0)
#: How long after its timeout a caller stops waiting for a silent node.
GRACE_S: Final = 0.25
#: The fraction of calls to a node whose connection breaks before the response.
BROKEN_SHARE: Final = 0.15
#: The fraction of callers that settle, and the longest time for which their calls stay in a broken connection's socket.
SETTLING_SHARE: Final = 0.3
SOCKET_S: Final = 1.5


def _name(via: SimLoopClient | int) -> str:
    return f"node {via}" if isinstance(via, int) else f"client {via.number}"


class Callers(SimObserver):
    """Buys seats on demand, and makes payments at a steady rate.

    :ivar seat: the number of the latest seat.
    """

    def __init__(self, options: BookingOptions, random: Random, check: BookingCheck, links: ClientLinks) -> None:
        self.seat = 0
        self._options = options
        self._random = random
        self._check = check
        self._links = links
        self._clients: list[SimLoopClient] = []
        self._orders = itertools.count(1)
        self._is_calm = False

    def begin(self) -> None:
        """Start the clients and the payments. Call this after the nodes have started."""
        addresses = self._links.addresses
        for number in range(1, CLIENTS + 1):
            self._clients.append(SimLoopClient(number, self._links, self._random.sample(addresses, len(addresses))))
        self._pay()

    def stop(self) -> None:
        """End the payments. The open requests continue, with long timeouts and reliable connections."""
        self._is_calm = True

    def unfinished(self) -> Iterator[str]:
        """Describe each request that has no definite result."""
        for request in self._check.requests.values():
            if not request.is_finished:
                yield f"invariant 54: a caller that resubmits gets no definite result\n{request}"

    def new_seat(self) -> int:
        """Return a seat for which nobody has asked yet."""
        self.seat += 1
        return self.seat

    def buy_patiently(self, seat: int, node_id: int, mode: Mode | None = None) -> None:
        """Begin a request whose first attempt goes to the given node, and has the longest timeout."""
        self._begin(seat, f"buyer-{len(self._check.requests) + 1}", node_id, is_patient=True, mode=mode)

    def pay_patiently(self, node_id: int, mode: Mode) -> None:
        """Begin a payment whose first attempt goes to the given node in the given mode, with the longest timeout."""
        if not self._is_calm:
            self._begin(0, f"buyer-{len(self._check.requests) + 1}", node_id, is_patient=True, mode=mode)

    def buy(self, seat: int, node_id: int) -> BookingRequest:
        """Begin a request for a seat, usually through the given node."""
        buyer, client = len(self._check.requests) + 1, self._draw_client()
        is_generated = client is not None and self._random.random() < 0.7
        return self._begin(seat, None if is_generated else f"buyer-{buyer}", client or node_id)

    def _pay(self) -> None:
        """Make one payment, or several in a session that never acknowledges its results."""
        if self._is_calm:
            return
        random, node_id = self._random, self._draw_node()
        if random.random() < 0.3:
            for _ in range(random.choice([1, 4, 8])):
                self._begin(0, f"order#{next(self._orders)}", node_id)
        else:
            self.buy(0, node_id)
        self.world.clock.post(random.expovariate(self._options.payment_rate), self._pay)

    def _draw_node(self) -> int:
        return self._random.choice(list(self.world.serving or self.world.nodes))

    def _draw_client(self) -> SimLoopClient | None:
        return self._random.choice(self._clients) if self._random.random() < CLIENT_SHARE else None

    def _begin(
        self,
        seat: int,
        request_id: str | None,
        via: SimLoopClient | int,
        is_patient: bool = False,
        mode: Mode | None = None,
    ) -> BookingRequest:
        request = BookingRequest(seat, len(self._check.requests) + 1, request_id)
        request.settles = not is_patient and self._random.random() < SETTLING_SHARE
        request.since = last_seq(self.world.applied) if isinstance(via, int) else None
        self._check.add(request)
        self._submit(request, via, is_patient, mode)
        return request

    def _resubmit(self, request: BookingRequest) -> None:
        if request.request_id is None:  # the client has not admitted it
            self._submit(request, self._random.choice(self._clients))
        else:
            self._submit(request, self._draw_client() or self._draw_node())

    def _submit(
        self, request: BookingRequest, via: SimLoopClient | int, is_patient: bool = False, mode: Mode | None = None
    ) -> None:
        booking = Booking(request.seat, request.buyer, 0 if request.seat else len(request.attempts))
        timeout_s = max(TIMEOUTS_S) if is_patient else self._draw_timeout_s()
        attempt = BookingAttempt(
            booking, _name(via), self.world.clock.seconds(), last_seq(self.world.applied), timeout_s
        )
        request.attempts.append(attempt)
        rm, mode = SEATS if request.seat else PAYMENTS, mode or self._random.choices(list(Mode), [4, 1, 1])[0]
        arguments = rm, self._payload(booking), mode, timeout_s, request.request_id
        answer = self._call(request, via, timeout_s, lambda target: target.submit(*arguments))
        answer.addCallback(self._defer, self._on_answer, request, attempt, via)

    def _settle(self, request: BookingRequest, tries: int = 0) -> None:
        request_id, via = str(request.request_id), self._draw_client() or self._draw_node()
        timeout_s, began_at_seq = self._draw_timeout_s(), last_seq(self.world.applied)
        since = request.since if self._random.random() < 0.8 else None

        def settle(target: SimLoopClient | Driver) -> Deferred[Settlement]:
            if isinstance(target, Driver):
                return target.settle(request_id, timeout_s, since=since)
            return Deferred.fromCoroutine(target.settle(request_id, since, timeout_s))

        def answered(answer: Settlement | Exception) -> None:
            if isinstance(answer, Settlement):
                seen = SeenSettlement(answer, _name(via), since is not None, began_at_seq, last_seq(self.world.applied))
                self._on_settled(request, seen)
            elif not isinstance(answer, SubmissionError) or isinstance(answer, Aborted):
                raise answer
            elif self._is_dropped(answer) or self._is_forgotten(answer):
                request.is_finished = True
            else:
                self._later(tries + 1, self._settle, request, tries + 1)

        self._call(request, via, timeout_s, settle).addCallback(self._defer, answered)

    def _call(
        self,
        request: BookingRequest,
        via: SimLoopClient | int,
        timeout_s: float,
        call: Callable[[SimLoopClient | Driver], Deferred[Any]],
    ) -> Deferred[Any]:
        """Make a call through a client, or through a connection to a node. Return its result or its exception."""
        random, clock = self._random, self.world.clock
        result: Deferred[Any] = Deferred()

        def answered(answer: object) -> None:
            if not result.called:
                result.callback(answer.value if isinstance(answer, Failure) else answer)

        if not isinstance(via, int):
            call(via).addBoth(answered)
        elif (node := self.world.nodes[via]).running and via not in self.world.witnesses:
            breaks = not self._is_calm and random.random() < BROKEN_SHARE
            driver = node.driver

            def arrive() -> None:
                if node.running and node.driver is driver:
                    node.deliver(lambda: call(driver).addBoth(answered))

            if breaks and request.settles and random.random() < 0.5:
                clock.post(SOCKET_S * random.random(), arrive)
            else:
                arrive()
            wait_s = random.choice([0.0005, 0.005, 0.1]) if breaks else timeout_s + GRACE_S
            clock.post(wait_s, answered, OutcomeUnknown("the connection was closed"))
        else:
            answered(NoQuorum("the connection was refused"))
        return result

    def _defer(self, answer: object, handle: Callable[..., None], *arguments: object) -> None:
        """Handle an answer from the clock, because a Deferred would swallow a violation."""
        self.world.clock.post(0.0, handle, *arguments, answer)

    def _later(self, tries: int, call: Callable[..., None], *arguments: object) -> None:
        backoff_s = self._random.choice([0.001, 0.02, 0.3]) * tries**2
        self.world.clock.post(min(backoff_s, 2.0) * self._random.random(), call, *arguments)

    def _draw_timeout_s(self) -> float:
        return max(TIMEOUTS_S) if self._is_calm else self._random.choice(TIMEOUTS_S)

    def _payload(self, booking: Booking) -> bytes:
        if booking.seat and self._options.hosting is Hosting.KV_STORE:
            return put_payload(str(booking.seat), booking.encode(), 0)
        return booking.encode()

    def _on_answer(
        self,
        request: BookingRequest,
        attempt: BookingAttempt,
        via: SimLoopClient | int,
        answer: Committed | SubmissionError,
    ) -> None:
        if not isinstance(answer, Committed | SubmissionError):
            raise answer
        attempt.answer, attempt.ended_s = answer, self.world.clock.seconds()
        attempt.ended_at_seq = last_seq(self.world.applied)
        if isinstance(via, int):
            self._check.on_result(via, request, attempt)
        if isinstance(answer, OutcomeUnknown):
            request.request_id = request.request_id or answer.request_id
            if request.since is None and len(request.attempts) == 1:
                request.since = answer.since
        elif isinstance(answer, Aborted) and answer.code == FailureCode.SETTLED:
            seqs = attempt.began_at_seq, attempt.ended_at_seq
            request.settlements.append(SeenSettlement(Settlement(applied=False), attempt.via, False, *seqs))
        self._check.check(request)
        is_definite = isinstance(answer, Committed | Aborted) or self._is_dropped(answer)
        if request.settles and request.request_id and not request.is_finished and self._random.random() < 0.7:
            self._later(len(request.attempts), self._settle, request)  # also to compare it with a definite result
        elif not is_definite and not request.is_finished:
            self._later(len(request.attempts), self._resubmit, request)
        request.is_finished |= is_definite

    def _on_settled(self, request: BookingRequest, settlement: SeenSettlement) -> None:
        """Record a final outcome. Some callers ask again, or try the settled ID once more."""
        request.settlements.append(settlement)
        request.is_finished = True
        self._check.check(request)
        if not self._is_calm and self._random.random() < 0.3:
            self._later(2, self._random.choice([self._settle, self._resubmit]), request)

    def _is_forgotten(self, error: SubmissionError) -> bool:
        """Return whether a small table may have forgotten the session, so that no settlement can succeed."""
        return error.code == FailureCode.SESSION_FORGOTTEN and self._options.dedup_sessions < DEDUP_LIMITS.sessions

    def _is_dropped(self, error: SubmissionError) -> bool:
        """Return whether a small table has dropped the result, so that no further attempt can learn it."""
        if error.code == FailureCode.ALREADY_APPLIED:
            return self._options.dedup_limits != DEDUP_LIMITS
        return error.code == FailureCode.RESULT_DROPPED and self._options.dedup_results < DEDUP_LIMITS.results
