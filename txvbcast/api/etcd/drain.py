"""Track the etcd API port's connections, so that :mod:`txvbcast.node.absence.drain` can drain and hold them off.

To hold off a connection, the port completes the TLS handshake but withholds its HTTP/2 SETTINGS.

While the port serves a Go client's extra channel (:meth:`Connections.serve_surplus`), that client's other calls may
briefly use this node too, so a pause at that moment delays them.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from txvbcast.api.etcd.fingerprints import Client, IsReported
from txvbcast.api.grpc.gateway_http1 import JsonChannel
from txvbcast.api.http2.connection import CONNECTION_WORK, Http2Connection
from txvbcast.api.http2.headers import RequestHeaders
from txvbcast.node.absence.drain import Extent
from txvbcast.runtime.clock import Clock
from txvbcast.runtime.pacer import VISIT_WORK, Job, Pacer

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

    HTTP/1.1 connections are never drained or held off, because their clients use one endpoint at a time. A pass
    over many connections takes several reactor turns.

    :param loopback_scope: see :func:`txvbcast.api.etcd.fingerprints.loopback_scope`.
    :ivar has_sent_away: whether a connection has been drained or held off since the last :meth:`resume`.
    """

    def __init__(self, clock: Clock, loopback_scope: bytes = b"") -> None:
        self.on_closed: Callable[[], None] = lambda: None
        self.has_sent_away = False
        self._loopback_scope = loopback_scope
        self._clients: dict[Http2Connection, Client] = {}
        self._draining: set[Http2Connection] = set()  # drained with the streams that can be resumed
        self._lingering: set[Http2Connection] = set()  # drained, but open for as long as their streams
        self._unsettled: set[Http2Connection] = set()  # those of both kinds that may still have calls
        self._lingering_clients: Counter[int] = Counter()
        self._served: Counter[int] = Counter()  # the other connections, by fingerprint
        self._unused: set[Http2Connection] = set()  # those without a request so far
        self._drained: dict[int, Client] = {}  # by origin, to recognize a new connection before its first request
        self._polls: Counter[Http2Connection] = Counter()  # for how long each has been held or on trial
        self._on_trial: set[Http2Connection] = set()  # those that are served until their first request
        self._http_1: set[JsonChannel] = set()
        self._is_reported: IsReported | None = None
        self._extent = Extent.RESUMABLE
        self._pacer = Pacer(clock)
        self._sweeps = 0  # at most one in progress, and one that follows it
        self._is_counting = False

    @property
    def is_leaving(self) -> bool:
        """Whether the node is about to be paused or stopped, and wants all of its clients to use other nodes."""
        return self._is_reported is not None and self._extent is not Extent.CALLS

    @property
    def is_draining(self) -> bool:
        """Whether a connection has yet to be drained, to close, or to finish its calls if it keeps its streams."""
        awaited = self._unsettled if self.is_leaving else self._unsettled & self._draining
        return bool(self._sweeps or awaited)

    def add(self, connection: Http2Connection | JsonChannel, transport: Any) -> None:
        """Register a connection that has not sent anything yet, and hold it off if its client has to stay away."""
        if isinstance(connection, JsonChannel):
            self._http_1.add(connection)
            return
        client = Client.of(transport, self._loopback_scope)
        client = self._clients[connection] = self._drained.get(client.origin, client)
        self._count(connection, 1)
        self._unused.add(connection)
        if self._is_reported is not None and self._must_move(client):
            self.has_sent_away = True
            connection.hold(None if client.can_wait(self._is_reported) else HOLD_S_MAX)

    def on_request(self, connection: Http2Connection, headers: RequestHeaders) -> None:
        """Learn more about a client from the first request on its connection."""
        if connection in self._unused:
            self._unused.remove(connection)
            self._on_trial.discard(connection)
            user_agent = headers.fields.get("user-agent", "")
            self._count(connection, -1)
            self._clients[connection] = self._clients[connection].identified(user_agent, headers.host)
            self._count(connection, 1)
            if not self._must_end_streams(connection):  # the request may have crossed a GOAWAY
                self._finish_drain(connection)

    def remove(self, connection: Http2Connection | JsonChannel) -> None:
        """Unregister a connection that has closed."""
        if isinstance(connection, JsonChannel):
            self._http_1.remove(connection)
            return
        self._count(connection, -1)
        self._draining.discard(connection)
        self._lingering.discard(connection)
        self._unsettled.discard(connection)
        del self._clients[connection], self._polls[connection]
        self._on_trial.discard(connection)
        self._unused.discard(connection)
        self.on_closed()

    def clients(self) -> Counter[int]:
        """Count the connections that are served or held off, by the fingerprints of their clients.

        A client that only keeps streams on a drained connection is listed with a count of 0.
        """
        return Counter(dict.fromkeys(self._lingering_clients, 0) | self._served)

    def _count(self, connection: Http2Connection, change: int) -> None:
        counts = self._lingering_clients if connection in self._lingering else self._served
        for each in () if connection in self._draining else self._clients[connection].fingerprints:
            counts[each] += change
            if not counts[each]:
                del counts[each]

    def _must_move(self, client: Client) -> bool:
        if self._is_reported is None:
            return False
        return self._extent is Extent.EVERYTHING or client.can_move(self._is_reported)

    def _must_end_streams(self, connection: Http2Connection) -> bool:
        loses_nothing = connection in self._unused or self._clients[connection].resumes_streams
        return self.is_leaving and (self._extent is Extent.EVERYTHING or loses_nothing)

    def _finish_drain(self, connection: Http2Connection) -> None:
        """End the streams of a connection that has been sent GOAWAY, or let it linger."""
        if not connection.is_draining or connection not in self._clients:
            return
        must_end = self._must_end_streams(connection)
        self._count(connection, -1)
        (self._lingering if must_end else self._draining).discard(connection)
        (self._draining if must_end else self._lingering).add(connection)
        self._count(connection, 1)
        self._unsettled.add(connection)
        if must_end:
            connection.end_streams(self._extent is Extent.EVERYTHING)
        else:
            connection.keep_streams()
        connection.when_settled(partial(self._on_settled, connection))

    def _on_settled(self, connection: Http2Connection) -> None:
        self._unsettled.discard(connection)
        self.on_closed()

    def drain(self, is_reported: IsReported, extent: Extent = Extent.RESUMABLE) -> None:
        """Drain and hold off the clients that can move to a member that has reported them, and serve all others."""
        self._is_reported, self._extent = is_reported, extent
        self._sweep()

    def _sweep(self) -> None:
        """Apply the latest decision to every connection."""

        def job() -> Job:
            try:
                yield from map(self._decide, tuple(self._clients))
            finally:
                self._sweeps -= 1
            if has_returned:
                self.on_closed()

        if self._sweeps < 2:
            self._sweeps, has_returned = self._sweeps + 1, False
            self._pacer.run(job())
            has_returned = True

    def _decide(self, connection: Http2Connection) -> int:
        """Drain, hold or serve one connection, and return the work done."""
        client = self._clients.get(connection)
        if client is None:
            return 1
        if not self._must_move(client):
            work = CONNECTION_WORK if connection.is_held else VISIT_WORK
            connection.release()
            return work
        if connection not in self._unused and len(self._drained) < DRAINED_MAX:
            self._drained[client.origin] = client
        if connection in self._on_trial or connection.is_held or connection in self._draining:
            return VISIT_WORK
        if connection in self._lingering and not self._must_end_streams(connection):
            return VISIT_WORK
        work, self.has_sent_away = connection.ending_work, True
        connection.drain()
        self._finish_drain(connection)
        return work

    def serve_surplus(self, elsewhere: Callable[[int], float]) -> None:
        """Serve a balancing client's latest connections once, if more are held than it has to another member.

        Go's client opens a channel to one endpoint for calls such as Status. Before its first request, only the count
        tells it from the main channel. A starved node counts the connections of all libraries, because a new client
        with a drained client's address and certificate could otherwise wait indefinitely. Call this once per poll.

        :param elsewhere: returns the most connections with a fingerprint that another member has.
        """
        if not self._is_counting:
            self._is_counting = True
            self._pacer.run(self._serve_surplus(elsewhere))

    def _serve_surplus(self, elsewhere: Callable[[int], float]) -> Job:
        polls, is_reported, self._is_counting = self._polls, self._is_reported, False
        if is_reported is None:
            return
        polls.update(self._on_trial)
        self._on_trial = {each for each in self._on_trial if polls[each] < SETTLE_POLLS}
        settled: defaultdict[int, list[tuple[Http2Connection, int]]] = defaultdict(list)
        counts_all = self._extent is Extent.CALLS
        for connection in tuple(self._clients):
            client = self._clients.get(connection)
            if client is not None and connection.is_held and (counts_all or client.may_balance(is_reported)):
                polls[connection] += 1
                if polls[connection] >= SETTLE_POLLS:
                    settled[client.origin].append((connection, polls[connection]))
            yield VISIT_WORK
        for origin, connections in settled.items():
            has_surplus = len(connections) > elsewhere(origin)
            recent = connections[-1][1] + TOGETHER_POLLS
            for connection, held_polls in connections:
                is_held = self._is_reported is not None and connection in self._clients and connection.is_held
                if is_held and has_surplus and held_polls <= recent:
                    del polls[connection]
                    self._on_trial.add(connection)
                    connection.release()
                elif is_held and held_polls >= RENEW_POLLS and self._clients[connection].may_balance(is_reported):
                    connection.renew()
                    self._finish_drain(connection)
                yield 1 if connection.is_held else CONNECTION_WORK

    def close_idle_http_1(self) -> None:
        """Close the HTTP/1.1 connections that have no request in progress."""
        self._pacer.for_each(self._http_1, self._close_if_idle, CONNECTION_WORK)

    def _close_if_idle(self, channel: JsonChannel) -> None:
        if channel in self._http_1 and not channel.requests and channel.websocket is None:
            channel.close()

    def resume(self) -> None:
        """Serve all clients again."""
        if self._is_reported is not None:
            self._is_reported, self.has_sent_away = None, False
            self._drained.clear()
            self._on_trial.clear()
            self._sweep()
