"""Fuzz target for the client port: arbitrarily split frames, fed to the decoder and to a real connection.

The decoder has the same properties as in :mod:`tests.fuzz.frames`. The connection's fake node responds immediately, so
every request has been answered once its bytes have been read.
"""

import zlib
from collections import Counter
from typing import Any, Final

from twisted.internet.address import IPv4Address
from twisted.internet.task import Clock
from twisted.logger import LogEvent, formatEvent, globalLogPublisher

from tests.api.fake_node import FakeNode
from tests.fuzz import frames
from tests.fuzz.bodies import Blind
from tests.fuzz.frames import Transport, check_decoder, check_loggable, check_round_trip, cut
from tests.wire.samples import CLIENT_TYPICAL, CLUSTER_ID
from txvbcast.api.native.protocol import ClientPort
from txvbcast.api.native.registry import ClientConnections
from txvbcast.api.native.session import PortInfo
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.client_messages import (
    ClientHello,
    ClientMessage,
    Committed,
    Event,
    Failed,
    Follow,
    Following,
    Items,
    Leaving,
    Outcome,
    Ping,
    Pong,
    Query,
    QueryFailed,
    Refused,
    Settled,
    Status,
    Submit,
    Values,
    Welcome,
)
from txvbcast.wire.codec import FrameDecoder, encode_frame

PORT_INFO: Final = PortInfo(
    cluster_id=CLUSTER_ID,
    cluster_name="demo",
    node_id=1,
    payload_bytes_max=1 << 20,
    outstanding_max=100,
    clients_max=1,
    nodes=lambda: (),
    heartbeat_timeout_ms=400,
)
_HELLO: Final = CLIENT_TYPICAL["ClientHello"]
_TO_CLIENTS: Final = (
    Welcome, Refused, Leaving, Pong, Committed, Failed, Values, Items, Outcome, Status, Following, Event, QueryFailed,
    Settled,
)  # fmt: skip


class _Connection:
    """An in-memory connection to the real client port, with the log lines that it produced."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.node = FakeNode()
        self.connections = ClientConnections(self.node, [self.node.service(Clock())], PORT_INFO)
        self.port = ClientPort(self.connections, self.clock)
        self.transport = Transport(IPv4Address("TCP", "192.0.2.9", 40000))
        self.logged: list[str] = []
        self.protocol = self.port.buildProtocol(None)
        assert self.protocol is not None
        self.protocol.makeConnection(self.transport)

    def feed(self, chunks: list[bytes]) -> None:
        """Feed one chunk per reactor turn, then emit an event saying that the node is leaving."""
        assert self.protocol is not None
        observer: Any = self._on_log
        globalLogPublisher.addObserver(observer)
        for chunk in chunks:
            self.protocol.dataReceived(chunk)
            self.clock.advance(0)
        self.node.events.add("own_standing", 1, "it leaves", state="leaving", before="normal")
        self.clock.advance(0)
        globalLogPublisher.removeObserver(observer)

    def _on_log(self, event: LogEvent) -> None:
        self.logged.append(formatEvent(event))

    def lose(self) -> None:
        """Drop the connection, and check that no state or timer remains."""
        assert self.protocol is not None
        self.protocol.connectionLost()
        assert not self.clock.getDelayedCalls()
        assert not self.connections._open and not self.port._open and not self.port._awaiting_hello
        assert len(self.logged) <= 1
        for line in self.logged:
            check_loggable(line)


def check_connection(chunks: list[bytes], messages: list[ClientMessage], failure: str | None, greeted: bool) -> None:
    """Check that every request gets exactly one valid response, and that a rejection has a reason.

    :param messages: the messages that the decoder finds in ``chunks``.
    :param failure: the decoder's error message, or None.
    :param greeted: whether to send a valid ClientHello first.
    """
    connection = _Connection()
    connection.feed([encode_frame(_HELLO), *chunks] if greeted else chunks)
    value = connection.transport.value()
    if value.startswith(b"HTTP/1.1 400 "):
        assert failure is not None and not greeted and connection.transport.ended
    else:
        sent: list[Any] = list(FrameDecoder(family=CLIENTS).feed(value))
        _check_sent(sent, connection.transport.ended)
        if not (sent and isinstance(sent[-1], Refused)):
            assert failure is None, failure
            _check_answered([_HELLO, *messages] if greeted else messages, sent)
    connection.lose()


def _check_sent(sent: list[Any], ended: bool) -> None:
    """Check that reasons are safe to log, and that Refused is sent only as the last message of a closed connection."""
    assert all(isinstance(message, _TO_CLIENTS) for message in sent)
    for message in sent:
        check_loggable(getattr(message, "reason", ""))
    assert [isinstance(message, Refused) for message in sent] == [False] * (len(sent) - 1) + [ended] * bool(sent)


def _check_answered(messages: list[ClientMessage], sent: list[Any]) -> None:
    """Check that each transaction and query got one response, and that the client received Leaving."""
    if not messages:
        assert not sent
        return
    assert isinstance(messages[0], ClientHello) and isinstance(sent[0], Welcome)
    requested: Counter[tuple[Any, ...]] = Counter()
    for message in messages[1:]:
        if isinstance(message, Submit):
            requested.update(("tx", message.batch, place) for place in range(len(message.payloads)))
        elif isinstance(message, Query) and not isinstance(message, Follow):
            requested["query", message.query] += 1
        elif isinstance(message, Ping):
            requested["ping", message.number] += 1
    answered: Counter[tuple[Any, ...]] = Counter()
    follows = {message.query for message in messages[1:] if isinstance(message, Follow)}
    for response in sent[1:]:
        if isinstance(response, Committed):
            answered.update(("tx", response.batch, response.place + at) for at in range(len(response.results)))
        elif isinstance(response, Failed):
            answered.update(("tx", response.batch, place) for place in response.places)
        elif isinstance(response, Pong):
            answered["ping", response.number] += 1
        elif not isinstance(response, Leaving | Event) and response.query not in follows:
            answered["query", response.query] += 1
    assert answered == requested
    assert [message for message in sent if isinstance(message, Leaving)] == [Leaving("it leaves")]


# --- the target --------------------------------------------------------------------------


def check(data: bytes) -> None:
    """Feed the input to the decoder, whole and split. Also feed one input in four to a connection, which is slow."""
    digest = zlib.crc32(data)
    chunks = cut(data, digest)
    whole = check_decoder(data, chunks, CLIENTS)
    check_round_trip(whole.messages, CLIENTS)
    if digest >> 30 == 0:
        check_connection(chunks, whole.messages, whole.failure, greeted=digest >> 29 & 1 == 1)


def check_connections(data: bytes, size: int) -> None:
    """Feed the input in chunks of ``size`` to a connection, both before and after its ClientHello."""
    chunks = [data[at : at + size] for at in range(0, len(data), size)]
    whole = frames.decoded([data], CLIENTS)
    for greeted in (False, True):
        check_connection(chunks, whole.messages, whole.failure, greeted)


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Mutate a stream, usually keeping its headers and checksums valid."""
    return frames.mutate(data, bytes_max, seed, blind, CLIENTS)
