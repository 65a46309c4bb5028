"""Track the etcd API port's connections, so that :mod:`txvbcast.node.absence.drain` can drain and hold them off."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, Final

from txvbcast.api.etcd.fingerprints import Client, IsReported
from txvbcast.api.grpc.gateway_http1 import JsonChannel
from txvbcast.api.http2.connection import Http2Connection
from txvbcast.api.http2.headers import RequestHeaders

#: A held connection is closed after this time, if a call may be waiting for it.
HOLD_S_MAX: Final = 1.0
#: The number of drained clients that are remembered during an absence.
DRAINED_MAX: Final = 65_536
#: A new connection is held for this many polls, so that the other members can report its siblings. One that is then
#: served has as long again for its first request.
SETTLE_POLLS: Final = 3
#: Connections that are opened or renewed together arrive in any order, within this many polls.
TOGETHER_POLLS: Final = 12
#: A balancing client's held connection is renewed after this many polls. Go's gRPC would give up after 20 s and back
#: off, and another connection would take its place in the count.
RENEW_POLLS: Final = 50


class Connections:
    """The port's connections. Implements :class:`txvbcast.node.absence.drain.DrainablePort`.

    HTTP/1.1 connections are never drained or held off, because their clients use one endpoint at a time.

    :param loopback_scope: see :func:`txvbcast.api.etcd.fingerprints.loopback_scope`.
    """

    def __init__(self, loopback_scope: bytes = b"") -> None:
        self.on_closed: Callable[[], None] = lambda: None
        self._loopback_scope = loopback_scope
        self._clients: dict[Http2Connection, Client] = {}
        self._unused: set[Http2Connection] = set()  # those without a request so far
        self._drained: dict[int, Client] = {}  # by origin, to recognize a new connection before its first request
        self._polls: Counter[Http2Connection] = Counter()  # for how long each has been held or on trial
        self._on_trial: set[Http2Connection] = set()  # those that are served until their first request
        self._http_1: set[JsonChannel] = set()
        self._is_reported: IsReported | None = None

    @property
    def is_leaving(self) -> bool:
        """Whether the node wants its clients to use other nodes."""
        return self._is_reported is not None

    @property
    def is_draining(self) -> bool:
        """Whether a client that was asked to leave is still connected."""
        return any(connection.is_draining for connection in self._clients)

    def add(self, connection: Http2Connection | JsonChannel, transport: Any) -> None:
        """Register a connection that has not sent anything yet, and hold it off if its client has to stay away."""
        if isinstance(connection, JsonChannel):
            self._http_1.add(connection)
            return
        client = Client.of(transport, self._loopback_scope)
        client = self._clients[connection] = self._drained.get(client.origin, client)
        self._unused.add(connection)
        if self._is_reported is not None and client.can_move(self._is_reported):
            connection.hold(None if client.can_wait(self._is_reported) else HOLD_S_MAX)

    def on_request(self, connection: Http2Connection, headers: RequestHeaders) -> None:
        """Learn more about a client from the first request on its connection."""
        if connection in self._unused:
            self._unused.remove(connection)
            self._on_trial.discard(connection)
            user_agent = headers.fields.get("user-agent", "")
            self._clients[connection] = self._clients[connection].identified(user_agent, headers.host)

    def remove(self, connection: Http2Connection | JsonChannel) -> None:
        """Unregister a connection that has closed."""
        if isinstance(connection, JsonChannel):
            self._http_1.remove(connection)
            return
        del self._clients[connection], self._polls[connection]
        self._on_trial.discard(connection)
        self._unused.discard(connection)
        self.on_closed()

    def clients(self) -> Counter[int]:
        """Count the connections that are served or held off, by the fingerprints of their clients."""
        served = (client for connection, client in self._clients.items() if not connection.is_draining)
        return Counter(each for client in served for each in client.fingerprints)

    def drain(self, is_reported: IsReported) -> None:
        """Drain and hold off the clients that can move to a member that has reported them, and serve all others."""
        self._is_reported = is_reported
        for connection, client in tuple(self._clients.items()):
            if not client.can_move(is_reported):
                connection.release()
                continue
            if connection not in self._unused and len(self._drained) < DRAINED_MAX:
                self._drained[client.origin] = client
            if connection not in self._on_trial:
                connection.drain()

    def serve_surplus(self, elsewhere: Callable[[int], float]) -> None:
        """Serve a balancing client's latest connections once, if more are held than it has to another member.

        Go's client opens a channel to one endpoint for calls such as Status. Before its first request, only the count
        tells it from the main channel. Call this once per poll.

        :param elsewhere: returns the most connections with a fingerprint that another member has.
        """
        polls, is_reported = self._polls, self._is_reported
        if is_reported is None:
            return
        held = [each for each, client in self._clients.items() if each.is_held and client.may_balance(is_reported)]
        polls.update((*held, *self._on_trial))
        self._on_trial = {each for each in self._on_trial if polls[each] < SETTLE_POLLS}
        settled: defaultdict[int, list[Http2Connection]] = defaultdict(list)
        for connection in held:
            if polls[connection] >= SETTLE_POLLS:
                settled[self._clients[connection].origin].append(connection)
        for origin, connections in settled.items():
            has_surplus = len(connections) > elsewhere(origin)
            recent = polls[connections[-1]] + TOGETHER_POLLS
            for connection in connections:
                if has_surplus and polls[connection] <= recent:
                    del polls[connection]
                    self._on_trial.add(connection)
                    connection.release()
                elif polls[connection] >= RENEW_POLLS:
                    connection.renew()

    def close_idle_http_1(self) -> None:
        """Close the HTTP/1.1 connections that have no request in progress."""
        for channel in tuple(self._http_1):
            if not channel.requests and channel.websocket is None:
                channel.close()

    def resume(self) -> None:
        """Serve all clients again."""
        self._is_reported = None
        self._drained.clear()
        self._on_trial.clear()
        for connection in tuple(self._clients):
            connection.release()
