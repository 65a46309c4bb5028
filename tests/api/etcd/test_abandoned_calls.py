"""Calls whose cancellation is already in the socket when the port reads them, as after a pause.

The client writes from the reactor's thread, so the port cannot read before everything has arrived. No clock shows that.
"""

import contextlib
import socket
import ssl
import struct
from pathlib import Path
from typing import Any

from twisted.internet.threads import deferToThread
from twisted.trial import unittest
from wsproto import ConnectionType, WSConnection, events

from tests.api.grpc.in_memory_port import PUT, Services, put
from tests.cluster.embedded import reactor, until
from tests.security.certified import directory, shown
from tests.security.samples import CLUSTER
from txvbcast.api.etcd.port import EtcdPort
from txvbcast.api.grpc import json_codec
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.api.http2 import frames
from txvbcast.api.http2.headers import block_of
from txvbcast.api.listeners.listener_set import ListenerSet
from txvbcast.api.listeners.scheduler import ClientScheduler, ScheduledPort
from txvbcast.runtime import sockets
from txvbcast.security.access import Open

PREFACE = frames.PREFACE + frames.settings({})
READ_BYTES = 4096
#: A frame of an unknown type, which the port ignores.
FILLER = frames.frame(0xF0, 0, 0, bytes(3 * READ_BYTES))


def http2(stream: int, path: str, kind: str, body: bytes) -> bytes:
    fields = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "localhost", "content-type": kind}
    headers = frames.frame(frames.HEADERS, frames.END_HEADERS, stream, block_of(list(fields.items())))
    return headers + frames.frame(frames.DATA, frames.END_STREAM, stream, body)


def grpc_put(stream: int, value: bytes) -> bytes:
    return http2(stream, PUT, "application/grpc", with_prefix(put(value).SerializeToString()))


def http1_put(value: bytes) -> bytes:
    body = json_codec.encode(put(value))
    return b"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)


def cancel(stream: int) -> bytes:
    return frames.frame(frames.RST_STREAM, 0, stream, (8).to_bytes(4))


class PlaintextTests(unittest.TestCase):
    timeout = 60

    async def setUp(self) -> None:
        self.patch(sockets, "READ_BYTES", READ_BYTES)
        self.certs = directory(Path(self.mktemp()).absolute(), CLUSTER)
        self.services = Services()
        self.port = EtcdPort(self.services.methods(), {}, reactor)
        factory = ListenerSet(reactor, shown(self.certs), True, "127.0.0.1", Open()).for_etcd(self.port)
        listening = ScheduledPort(ClientScheduler(reactor), 0, factory, 5, "127.0.0.1", reactor)
        listening.startListening()
        self.addCleanup(listening.stopListening)
        self.addCleanup(self.port.close)
        self.client = await deferToThread(self.connect, listening.getHost().port)
        self.addCleanup(self.client.close)
        await until(lambda: self.port.connected)

    def connect(self, port: int) -> Any:
        client = socket.create_connection(("127.0.0.1", port), self.timeout)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return client

    async def assert_only_the_later_put_runs(self, abandoned: bytes) -> None:
        self.client.sendall(PREFACE + abandoned + grpc_put(3, b"new"))
        await until(lambda: self.services.puts)
        self.assertEqual(self.services.puts, [put(b"new")])

    async def assert_nothing_runs(self) -> None:
        await until(lambda: not self.port.connected)
        self.assertEqual(self.services.puts, [])

    async def test_reset_stream_is_not_served(self) -> None:
        await self.assert_only_the_later_put_runs(grpc_put(1, b"old") + cancel(1))

    async def test_reset_several_reads_after_the_request_is_seen(self) -> None:
        await self.assert_only_the_later_put_runs(grpc_put(1, b"old") + FILLER + cancel(1))

    async def test_reset_json_stream_is_not_served(self) -> None:
        request = http2(1, "/v3/kv/put", "application/json", json_codec.encode(put(b"old")))
        await self.assert_only_the_later_put_runs(request + cancel(1))

    async def test_call_on_a_closed_connection_is_not_served(self) -> None:
        self.client.sendall(PREFACE + grpc_put(1, b"old") + FILLER)
        self.client.shutdown(socket.SHUT_WR)
        await self.assert_nothing_runs()

    async def test_http1_call_on_a_closed_connection_is_not_served(self) -> None:
        self.client.sendall(http1_put(b"old"))
        self.client.shutdown(socket.SHUT_WR)
        await self.assert_nothing_runs()

    async def test_call_on_a_reset_connection_is_not_served(self) -> None:
        self.client.sendall(http1_put(b"old"))
        self.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.client.close()
        await self.assert_nothing_runs()

    async def test_call_on_a_closed_websocket_is_not_served(self) -> None:
        websocket = WSConnection(ConnectionType.CLIENT)
        self.client.sendall(websocket.send(events.Request("localhost", "/v3/kv/put")))
        websocket.receive_data(await deferToThread(self.client.recv, READ_BYTES))
        request = websocket.send(events.BytesMessage(json_codec.encode(put(b"old"))))
        self.client.sendall(request + websocket.send(events.CloseConnection(1000)))
        await deferToThread(self.client.recv, READ_BYTES)
        self.assertEqual(self.services.puts, [])

    async def test_pipelined_calls_are_served_although_they_pause_the_connection(self) -> None:
        values = [b"%d" % number * 500 for number in range(35)]
        self.client.sendall(b"".join(map(http1_put, values)))
        await until(lambda: len(self.services.puts) == len(values))
        self.assertEqual(self.services.puts, list(map(put, values)))


class TlsTests(PlaintextTests):
    def connect(self, port: int) -> Any:
        context = ssl.create_default_context(cafile=self.certs.ca)
        return context.wrap_socket(super().connect(port), server_hostname="127.0.0.1")

    async def test_call_before_close_notify_is_not_served(self) -> None:
        self.client.sendall(http1_put(b"old"))
        self.client.setblocking(False)
        with contextlib.suppress(ssl.SSLWantReadError):
            self.client.unwrap()
        await self.assert_nothing_runs()
