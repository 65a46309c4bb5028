"""etcd's snapshots: what ``etcdctl snapshot save`` gets is the keys as of one revision, and a checksum."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime

from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.convert import key_value
from txvbcast.api.etcd.proto.messages import SnapshotResponse
from txvbcast.api.etcd.proto.services import streaming
from txvbcast.api.grpc.calls import CallStream, Method

#: Of one answer, about.
CHUNK_BYTES: Final = 32 << 10
#: Clients look whether the length is a whole number of these, with a SHA-256 behind them.
PAGE_BYTES: Final = 512


class SnapshotService:
    """Answers for one node.

    The keys are messages of etcd's type ``KeyValue``, each behind its length in four bytes.  It is no database of etcd:
    ``vbcast backup`` is for restoring a cluster.
    """

    def __init__(self, node: Backend, clock: IReactorTime) -> None:
        self.node = node
        self.clock = clock

    def methods(self) -> Sequence[Method]:
        """The one call."""
        return (streaming("/etcdserverpb.Maintenance/Snapshot", lambda stream: Snapshot(self, stream)),)


class Snapshot:
    """One that is being sent."""

    def __init__(self, service: SnapshotService, stream: CallStream) -> None:
        self._service = service
        self._stream = stream
        self._pieces: Iterator[bytes] | None = None
        self._digest = sha256()
        self._is_over = False

    def received(self, message: Any) -> None:
        """The client wants it."""
        if self._pieces is None:
            self._pieces = _pieces(self._service.node)
            self._go_on()

    def _go_on(self) -> None:
        if self._is_over or self._pieces is None or self._stream.is_full:
            return
        piece = next(self._pieces, None)
        if piece is None:
            self._stream.send(SnapshotResponse(header=self._service.node.header(), blob=self._digest.digest()))
            self._stream.end()
            return
        if piece:
            self._digest.update(piece)
            self._stream.send(SnapshotResponse(header=self._service.node.header(), remaining_bytes=1, blob=piece))
        self._service.clock.callLater(0.0, self._go_on)

    def half_closed(self) -> None:
        """It listens."""

    def ready(self) -> None:
        """The client takes more."""
        self._go_on()

    def lost(self) -> None:
        """Nobody wants more."""
        self._is_over = True


def _pieces(node: Backend) -> Iterator[bytes]:
    """All keys, in whole pages; empty ones while they are put in order."""
    for _ in node.kv.sort_keys():
        yield b""
    size, waiting = 0, bytearray()
    for name, value in node.store.between(b"", None):
        data = key_value(name, value).SerializeToString()
        waiting += len(data).to_bytes(4, "big") + data
        if len(waiting) >= CHUNK_BYTES:
            size += len(waiting)
            yield bytes(waiting)
            waiting.clear()
    size += len(waiting)
    yield bytes(waiting) + bytes(-size % PAGE_BYTES)
