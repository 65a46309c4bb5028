"""Backups over HTTP: as fast as the client reads, whole or cut off, and never more than a few."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import repeat
from typing import Any

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionDone

from tests.api.http.test_app import HttpCase, until
from txvbcast.api.interfaces import HttpLimits
from txvbcast.errors import NoQuorum, StoreError
from txvbcast.wire.kv import put_payload

GET = b"GET /v1/backup HTTP/1.1\r\nHost: a\r\n\r\n"
#: More than the buffers of two sockets take.
LARGE = b"." * (1 << 20)


class FakeBackup:
    """Gives pieces at once, one of which may be an error."""

    def __init__(self, pieces: Iterable[bytes | Exception]) -> None:
        self._pieces: Iterator[bytes | Exception] = iter(pieces)
        self.given = 0
        self.closed = 0

    def read(self) -> Deferred[bytes]:
        self.given += 1
        piece = next(self._pieces, b"")
        return fail(piece) if isinstance(piece, Exception) else succeed(piece)

    def close(self) -> None:
        self.closed += 1


class BackupTests(HttpCase):
    """What a client gets, and what the node hears."""

    limits = HttpLimits(backups_max=1, backup_still_s=0.1)

    def setUp(self) -> None:
        self.backups = self
        super().setUp()
        self.node.submit("kv", put_payload("key", b"value"))
        self.pieces: Iterable[bytes | Exception] = [b"one", b"two"]
        self.begun: list[FakeBackup] = []

    def begin(self, without_quorum: bool) -> FakeBackup:
        """What the interface asks the node for."""
        self.without_quorum = without_quorum
        self.begun.append(FakeBackup(self.pieces))
        return self.begun[-1]

    async def test_whole(self) -> None:
        """With the seq that it is of."""
        code, body, headers = await self.ask("GET", "/v1/backup")
        self.assertEqual((code, body, self.begun[0].closed), (200, b"onetwo", 1))
        self.assertEqual(headers.getRawHeaders("content-type"), ["application/octet-stream"])
        self.assertEqual(headers.getRawHeaders("vbcast-applied"), [str(self.node.applied)])

    async def test_head(self) -> None:
        """Nothing is read for it."""
        code, body, headers = await self.ask("HEAD", "/v1/backup")
        self.assertEqual((code, body, self.begun), (200, b"", []))
        self.assertEqual(headers.getRawHeaders("vbcast-applied"), [str(self.node.applied)])

    async def test_backup_confirmed_by_a_quorum_is_not_marked(self) -> None:
        _, _, headers = await self.ask("GET", "/v1/backup")
        self.assertEqual((headers.getRawHeaders("vbcast-quorum"), self.without_quorum), (["true"], False))

    async def test_backup_without_a_quorum_is_served_and_marked(self) -> None:
        self.node.failure = NoQuorum("this node knows of no master")
        code, body, headers = await self.ask("GET", "/v1/backup")
        self.assertEqual((code, body), (200, b"onetwo"))
        self.assertEqual((headers.getRawHeaders("vbcast-quorum"), self.without_quorum), (["false"], True))

    async def test_disk_fails(self) -> None:
        """No client takes a part for the whole."""
        self.pieces = [b"one", StoreError("the disk is gone"), b"two"]
        client = await self.raw(GET)
        await client.lost
        self.assertFalse(client.got.endswith(b"0\r\n\r\n"))
        self.assertFalse(client.reason.check(ConnectionDone))
        self.assertEqual(self.begun[0].closed, 1)

    async def test_slow_client(self) -> None:
        """No more is read than it takes; one that takes nothing is given up."""
        self.pieces = repeat(LARGE)
        client = await self.raw(GET)
        transport: Any = client.transport
        transport.pauseProducing()
        await until(lambda: self.begun and self.begun[0].closed)
        self.assertLess(self.begun[0].given, 32)

    async def test_client_goes(self) -> None:
        """Then nothing is kept for it, and the next one has its place."""
        self.pieces = repeat(LARGE)
        client = await self.raw(GET)
        await until(lambda: client.got)
        document = await self.refused(429, "overloaded", "GET", "/v1/backup")
        self.assertIn("1 backups are being read already", document["detail"])
        transport: Any = client.transport
        transport.abortConnection()
        await until(lambda: self.begun[0].closed)
        self.pieces = [b"one"]
        self.assertEqual((await self.ask("GET", "/v1/backup"))[:2], (200, b"one"))

    async def test_node_stops(self) -> None:
        """Whoever reads hears the end of the connection."""
        self.pieces = repeat(LARGE)
        client = await self.raw(GET)
        await until(lambda: client.got)
        self.api.close()
        await client.lost
        self.assertEqual(self.begun[0].closed, 1)

    async def test_nothing(self) -> None:
        """A node that has just got an empty disk is not taken for a cluster without keys."""
        self.node.applied = 0
        document = await self.refused(404, "not-found", "GET", "/v1/backup")
        self.assertIn("ask another", document["detail"])

    async def test_parameters(self) -> None:
        """There are none."""
        await self.refused(400, "bad-request", "GET", "/v1/backup?seq=1")


class DisklessTests(HttpCase):
    """A node that cannot make backups."""

    async def test_refused(self) -> None:
        """It says so."""
        await self.refused(404, "not-found", "GET", "/v1/backup")
