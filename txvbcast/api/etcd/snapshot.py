"""The etcd snapshot stream: ``etcdctl snapshot save`` receives all keys at one revision, followed by a checksum."""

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
from txvbcast.kv.reader import KvReader, Row

#: The approximate size of one response.
CHUNK_BYTES: Final = 32 << 10
#: Clients check that the snapshot is a whole number of pages, followed by a SHA-256 digest.
PAGE_BYTES: Final = 512


class SnapshotService:
    """etcd's Maintenance.Snapshot method on one node.

    The snapshot is a sequence of etcd ``KeyValue`` messages, each prefixed with its length in four bytes. It is not an
    etcd database file. To restore a cluster, use ``vbcast backup`` instead.
    """

    def __init__(self, node: Backend, clock: IReactorTime) -> None:
        self.node = node
        self.clock = clock

    def methods(self) -> Sequence[Method]:
        """Return the service's only gRPC method."""
        return (streaming("/etcdserverpb.Maintenance/Snapshot", lambda stream: Snapshot(self, stream)),)


class Snapshot:
    """The server side of one etcd snapshot transfer."""

    def __init__(self, service: SnapshotService, stream: CallStream) -> None:
        self._service = service
        self._stream = stream
        self._chunks: Iterator[bytes] | None = None
        self._digest = sha256()
        self._has_begun = False
        self._is_over = False

    def received(self, message: Any) -> None:
        """Start the transfer when the client's request arrives."""
        if not self._has_begun:
            self._has_begun = True
            self._service.node.kv.reader(is_range=True).addCallback(self._begin)

    def _begin(self, reader: KvReader) -> None:
        self._chunks = _chunks(reader.range(b"", None))
        self._send_next()

    def _send_next(self) -> None:
        if self._is_over or self._chunks is None or self._stream.is_full:
            return
        chunk = next(self._chunks, None)
        if chunk is None:
            self._stream.send(SnapshotResponse(header=self._service.node.header(), blob=self._digest.digest()))
            self._stream.end()
            return
        if chunk:
            self._digest.update(chunk)
            self._stream.send(SnapshotResponse(header=self._service.node.header(), remaining_bytes=1, blob=chunk))
        self._service.clock.callLater(0.0, self._send_next)

    def half_closed(self) -> None:
        """Keep the stream open after the client has finished sending, because it still reads responses."""

    def ready(self) -> None:
        """Resume the snapshot transfer, now that the client has read the pending data."""
        self._send_next()

    def lost(self) -> None:
        """Stop the transfer."""
        self._is_over = True


def _chunks(rows: Iterator[Row]) -> Iterator[bytes]:
    """Yield the encoded keys in chunks, padded to whole pages."""
    size, buffer = 0, bytearray()
    for name, value in rows:
        data = key_value(name, value).SerializeToString()
        buffer += len(data).to_bytes(4, "big") + data
        if len(buffer) >= CHUNK_BYTES:
            size += len(buffer)
            yield bytes(buffer)
            buffer.clear()
    size += len(buffer)
    yield bytes(buffer) + bytes(-size % PAGE_BYTES)
