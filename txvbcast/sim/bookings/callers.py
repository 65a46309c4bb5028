"""Callers that resubmit as the manual says: with the same request ID, anywhere, until the result is definite."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from random import Random
from typing import Final

from twisted.python.failure import Failure

from txvbcast.errors import Aborted, Committed, NoQuorum, OutcomeUnknown, SubmissionError
from txvbcast.node.managers.dedup import DEDUP_LIMITS
from txvbcast.sim.bookings.checks import BookingCheck
from txvbcast.sim.bookings.history import PAYMENTS, SEATS, Booking, BookingAttempt, BookingRequest
from txvbcast.sim.bookings.options import BookingOptions, Hosting
from txvbcast.sim.client_links import ClientLinks
from txvbcast.sim.loop_client import SimLoopClient
from txvbcast.sim.watch import Watcher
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


class Callers(Watcher):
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

    def buy_patiently(self, seat: int, node_id: int) -> None:
        """Begin a request whose first attempt goes to the given node, and has the longest timeout."""
        self._begin(seat, f"buyer-{len(self._check.requests) + 1}", node_id, is_patient=True)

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
        self, seat: int, request_id: str | None, via: SimLoopClient | int, is_patient: bool = False
    ) -> BookingRequest:
        request = BookingRequest(seat, len(self._check.requests) + 1, request_id)
        self._check.requests[request.buyer] = request
        self._submit(request, via, is_patient)
        return request

    def _resubmit(self, request: BookingRequest) -> None:
        if request.request_id is None:  # the client has not admitted it
            self._submit(request, self._random.choice(self._clients))
        else:
            self._submit(request, self._draw_client() or self._draw_node())

    def _submit(self, request: BookingRequest, via: SimLoopClient | int, is_patient: bool = False) -> None:
        random, clock = self._random, self.world.clock
        booking = Booking(request.seat, request.buyer, 0 if request.seat else len(request.attempts))
        timeout_s = max(TIMEOUTS_S) if is_patient or self._is_calm else random.choice(TIMEOUTS_S)
        name = f"node {via}" if isinstance(via, int) else f"client {via.number}"
        attempt = BookingAttempt(booking, name, clock.seconds(), len(self.world.applied), timeout_s)
        request.attempts.append(attempt)
        rm, mode = SEATS if request.seat else PAYMENTS, random.choices(list(Mode), [4, 1, 1])[0]
        arguments = rm, self._payload(booking), mode, timeout_s, request.request_id

        def answered(answer: Committed | Failure) -> None:
            clock.post(0.0, self._on_answer, request, attempt, answer.value if isinstance(answer, Failure) else answer)

        if not isinstance(via, int):
            via.submit(*arguments).addBoth(answered)
        elif (node := self.world.nodes[via]).running and via not in self.world.witnesses:
            node.deliver(lambda: node.driver.submit(*arguments).addBoth(answered))
            breaks = not self._is_calm and random.random() < BROKEN_SHARE
            wait_s = random.choice([0.0005, 0.005, 0.1]) if breaks else timeout_s + GRACE_S
            clock.post(wait_s, self._on_answer, request, attempt, OutcomeUnknown("the connection was closed"))
        else:
            self._on_answer(request, attempt, NoQuorum("the connection was refused"))

    def _payload(self, booking: Booking) -> bytes:
        if booking.seat and self._options.hosting is Hosting.KV_STORE:
            return put_payload(str(booking.seat), booking.encode(), 0)
        return booking.encode()

    def _on_answer(self, request: BookingRequest, attempt: BookingAttempt, answer: Committed | SubmissionError) -> None:
        if attempt.answer is not None:
            return
        if not isinstance(answer, Committed | SubmissionError):
            raise answer
        attempt.answer, attempt.ended_s = answer, self.world.clock.seconds()
        attempt.ended_at_seq = len(self.world.applied)
        if isinstance(answer, OutcomeUnknown):
            request.request_id = request.request_id or answer.request_id
        self._check.check(request)
        request.is_finished = isinstance(answer, Committed | Aborted) or self._is_dropped(answer)
        if not request.is_finished:
            backoff_s = self._random.choice([0.001, 0.02, 0.3]) * len(request.attempts) ** 2
            self.world.clock.post(min(backoff_s, 2.0) * self._random.random(), self._resubmit, request)

    def _is_dropped(self, error: SubmissionError) -> bool:
        """Return whether a small table has dropped the result, so that no further attempt can learn it."""
        if error.code == FailureCode.ALREADY_APPLIED:
            return self._options.dedup_bytes < DEDUP_LIMITS.result_bytes
        return error.code == FailureCode.RESULT_DROPPED and self._options.dedup_results < DEDUP_LIMITS.results
