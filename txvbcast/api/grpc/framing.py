"""gRPC's length-prefixed message framing: a compression flag and a four-byte length precede each message."""

import zlib
from collections.abc import Iterator
from typing import Final

from txvbcast.api.grpc.calls import CallError, Code

PREFIX_BYTES: Final = 5
_GZIP: Final = 31
_PLAIN: Final = ("", "identity")


def prefix(size_bytes: int) -> bytes:
    """Return the prefix of an uncompressed message of the given size."""
    return b"\0" + size_bytes.to_bytes(4)


def with_prefix(message: bytes) -> bytes:
    """Frame ``message`` as an uncompressed, length-prefixed message."""
    return prefix(len(message)) + message


def too_large(size_bytes: int, bytes_max: int) -> CallError:
    """Return the error for a request message that exceeds the size limit."""
    return CallError(Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size_bytes} vs. {bytes_max})")


class MessageReader:
    """An incremental parser for the length-prefixed messages in a request body.

    :param bytes_max: the maximum message size, both before and after decompression.
    :param encoding: the request's ``grpc-encoding``, which applies to messages with the compression flag.
    """

    def __init__(self, bytes_max: int, encoding: str) -> None:
        self._bytes_max = bytes_max
        self._encoding = encoding
        self._buffer = bytearray()
        self._needed_bytes = PREFIX_BYTES

    @property
    def missing_bytes(self) -> int:
        """The number of bytes still missing from a partially received message, or 0 if there is none."""
        return self._needed_bytes - len(self._buffer) if self._buffer else 0

    def read(self, data: bytes) -> Iterator[bytes]:
        """Add ``data`` to the buffer, and yield each complete message.

        :raises CallError: if a message is too large or cannot be decompressed.
        """
        size = len(data) - PREFIX_BYTES
        if not self._buffer and size <= self._bytes_max and int.from_bytes(data[:PREFIX_BYTES]) == size:
            yield data[PREFIX_BYTES:]  # one whole, uncompressed message needs no buffer
            return
        self._buffer += data
        while len(self._buffer) >= self._needed_bytes:
            size = int.from_bytes(self._buffer[1:PREFIX_BYTES])
            if size > self._bytes_max:
                raise too_large(size, self._bytes_max)
            self._needed_bytes = end = PREFIX_BYTES + size
            if len(self._buffer) < end:
                return
            message = bytes(self._buffer[PREFIX_BYTES:end])
            is_compressed = self._buffer[0]
            del self._buffer[:end]
            self._needed_bytes = PREFIX_BYTES
            yield self._decompressed(message) if is_compressed else message

    def _decompressed(self, message: bytes) -> bytes:
        if self._encoding in _PLAIN:
            raise CallError(Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
        if self._encoding != "gzip":
            raise CallError(
                Code.UNIMPLEMENTED, f"grpc: Decompressor is not installed for grpc-encoding {self._encoding!r}"
            )
        decompressor = zlib.decompressobj(_GZIP)
        try:
            decompressed = decompressor.decompress(message, self._bytes_max + 1)
        except zlib.error as error:
            raise CallError(Code.INTERNAL, f"grpc: failed to decompress the received message: {error}") from None
        if len(decompressed) > self._bytes_max:
            raise too_large(len(decompressed), self._bytes_max)
        if not decompressor.eof:
            raise CallError(Code.INTERNAL, "grpc: failed to decompress the received message: unexpected EOF")
        return decompressed
