"""Submit an embedding application's requests, each with the ``since`` of its first attempt in doubt."""

from twisted.internet.defer import CancelledError, Deferred, fail
from twisted.python.failure import Failure

from txvbcast.errors import Committed, OutcomeUnknown, unsettled
from txvbcast.node.driver import Driver
from txvbcast.runtime.clock import Clock
from txvbcast.runtime.requests_in_doubt import RequestsInDoubt
from txvbcast.wire import arguments
from txvbcast.wire.messages import Mode
from txvbcast.wire.problems import FailureCode


class EmbeddedRequests:
    """The requests with an ID that an application has submitted through its own node."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._in_doubt = RequestsInDoubt()

    def submit(
        self, driver: Driver, rm: str, payload: bytes, mode: Mode, timeout_s: float, request_id: str
    ) -> Deferred[Committed]:
        """Submit a request. If its ``since`` is refused as too old and no attempt is in doubt, start over."""
        deadline_s = self._clock.seconds() + arguments.seconds("the timeout", timeout_s)

        def attempt(since: int, left_s: float) -> Deferred[Committed]:
            return driver.submit(rm, payload, mode, left_s, request_id, "", since).addErrback(failed, since)

        def failed(failure: Failure, since: int) -> Deferred[Committed]:
            error, left_s = failure.value, deadline_s - self._clock.seconds()
            is_refused = isinstance(error, OutcomeUnknown) and error.code == FailureCode.SESSION_FORGOTTEN
            if is_refused and left_s > 0 and (later := self._since(driver, request_id)) > since:
                return attempt(later, left_s)
            if isinstance(error, OutcomeUnknown | CancelledError) and not is_refused:
                self._in_doubt.add(request_id, since)
            return fail(unsettled(error, request_id, since) if isinstance(error, OutcomeUnknown) else failure)

        return attempt(self._since(driver, arguments.text("request_id", request_id)), timeout_s)

    def _since(self, driver: Driver, request_id: str) -> int:
        since = self._in_doubt.since(request_id)
        return driver.view.seq_for_since(driver.applied) if since is None else since
