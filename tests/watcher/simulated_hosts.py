"""Watchers on the simulator's clock, whose requests reach the HTTP handlers of simulated nodes."""

import json
from collections.abc import Callable
from contextlib import nullcontext
from io import BytesIO
from random import Random
from typing import Any
from urllib.parse import urlencode

import attrs
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.python.failure import Failure
from twisted.web.test.requesthelper import DummyRequest

from tests.simulation.world import World
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import ApiResponse
from txvbcast.api.http.absences import AbsenceRequests
from txvbcast.api.http.problems import Problem, problem_from
from txvbcast.errors import SubmissionError
from txvbcast.security.access import AuthContext, Open, Trust
from txvbcast.sim.base.clock import NodeClock
from txvbcast.watcher.cluster import TIMEOUT_S, WatchedCluster
from txvbcast.watcher.guests import WatchedGuests
from txvbcast.watcher.sink import GuestSink


@attrs.define
class HttpNetwork:
    """The connections from the watchers to the nodes. A request that is late or lost ends in a timeout.

    :ivar loss: the probability that a request is lost, and again that its response is.
    """

    world: World
    random: Random
    delay_s: float = 0.01
    loss: float = 0.0

    def status(self, node_id: int) -> dict[str, Any]:
        node = self.world.nodes[node_id]
        if not node.able:
            raise CommandError("unreachable", "no connection")
        status = node.driver.status()
        return {**status, "members": [{**each, "http": str(each["node_id"])} for each in status["members"]]}

    def send(self, node_id: int, method: str, path: str, query: Any, body: Any) -> Deferred[dict[str, Any]]:
        clock, result = self.world.clock, Deferred()

        def finish(outcome: Any) -> None:
            if not result.called:
                result.callback(outcome)

        def respond(outcome: Any) -> None:
            if self.random.random() >= self.loss:
                clock.callLater(self.random.uniform(0, self.delay_s), finish, outcome)

        def arrive() -> None:
            if not self.world.nodes[node_id].running:
                finish(Failure(CommandError("unreachable", "refused")))
            elif self.world.nodes[node_id].able and self.random.random() >= self.loss:
                handled = maybeDeferred(self._handle, node_id, method, path, query, body)
                handled.addCallbacks(json.loads, _as_command_error).addBoth(respond)

        clock.callLater(self.random.uniform(0, self.delay_s), arrive)
        clock.callLater(TIMEOUT_S, finish, Failure(CommandError("outcome-unknown", "no response")))
        return result

    def _handle(self, node_id: int, method: str, path: str, query: Any, body: Any) -> Any:
        request = DummyRequest([])
        request.uri, request.content = f"{path}?{urlencode(query)}".encode(), BytesIO(json.dumps(body).encode())
        request.auth, request.is_audited = AuthContext(Trust.ADMITTED), False
        handlers = AbsenceRequests(self.world.nodes[node_id].driver, Open())
        if method == "PATCH":
            return handlers.renew(request, path.rpartition("/")[2])
        return handlers.announce(request) if method == "POST" else handlers.end_from(request)


def _as_command_error(failure: Failure) -> None:
    failure.trap(Problem, SubmissionError)
    problem = failure.value if failure.check(Problem) else problem_from(failure.value)
    raise CommandError(problem.kind, problem.detail, problem.extensions)


@attrs.frozen
class _NodeApi:
    """The polls of one node. Its address is its ID."""

    network: HttpNetwork
    url: str

    def persistent(self) -> Any:
        return nullcontext(self)

    def for_address(self, address: str) -> _NodeApi:
        return _NodeApi(self.network, address)

    def get(self, path: str, wait_s: float) -> ApiResponse:
        return ApiResponse(self.url, {}, json.dumps(self.network.status(int(self.url))).encode(), False)


class SimulatedHost:
    """A hypervisor with a watcher, and an adapter that reports about one guest as libvirt's does.

    :ivar presence: the guest's true state on this host.
    :ivar operations: the kinds of the operations that are truly in progress.
    :ivar on_request: called with this host, the method and the kind of each request that the watcher sends.
    """

    POLL_S = 0.5

    def __init__(self, network: HttpNetwork, name: str, member: int, presence: str) -> None:
        self.name, self.presence, self.is_connected = name, presence, True
        self.operations: set[str] = set()
        self.on_request: Callable[[SimulatedHost, str, str], None] = lambda host, method, kind: None
        self._network, self._member = network, member
        self._clock = NodeClock(network.world.clock)
        self.restart()

    def restart(self) -> None:
        """Replace the watcher by a new process. The requests of the old one may still arrive."""
        self._clock.kill()
        clock = self._clock = NodeClock(self._network.world.clock)

        def deliver(pending: Deferred[Any]) -> Deferred[Any]:
            result: Deferred[Any] = Deferred()
            pending.addBoth(lambda outcome: clock.callLater(0, result.callback, outcome))
            return result

        def send(node: Any, method: str, path: str, query: Any, body: Any = None) -> Deferred[Any]:
            self.on_request(self, method, (body or query)["source"].rpartition(" ")[2])
            return deliver(self._network.send(int(node.api.url), method, path, query, body))

        given = [_NodeApi(self._network, str(each)) for each in self._network.world.nodes]
        cluster = WatchedCluster(given, clock, lambda call: deliver(maybeDeferred(call)))
        cluster.send = send
        self.sink: GuestSink = WatchedGuests(cluster, "libvirt", self.name, {"web": f"node{self._member}"}).sinks["web"]
        cluster.poll()
        self._poll()

    def _poll(self) -> None:
        self.report()
        self._clock.callLater(self.POLL_S, self._poll)

    def change(self, presence: str, *operations: str) -> None:
        """Change the guest's state, and report that at once, like an event."""
        self.presence, self.operations = presence, set(operations)
        self.report()

    def report(self) -> None:
        if not self.is_connected:
            self.sink.lost("no connection")
            return
        for kind in sorted(self.operations.difference(self.sink.in_progress())):
            self.sink.begin(kind, {}, kind, False)
        for kind in self.sink.in_progress():
            if kind not in self.operations and (kind != "suspend" or self.presence != "gone"):  # it may be saved
                self.sink.end(kind, "done")
        self.sink.reconciled(self.presence)
