"""How gRPC puts messages into a body: before each, five bytes say whether it is compressed and how long it is."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import Final

from txvbcast.api.grpc.calls import CallError, Code

PREFIX_BYTES: Final = 5
_GZIP: Final = 31
_PLAIN: Final = ("", "identity")


def with_prefix(message: bytes) -> bytes:
    """``message`` as it travels."""
    return b"\0" + len(message).to_bytes(4) + message


def too_large(size_bytes: int, bytes_max: int) -> CallError:
    """What a client hears whose request is too large."""
    return CallError(Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size_bytes} vs. {bytes_max})")


class MessageReader:
    """Finds messages in a body that is cut anyhow.

    :param bytes_max: of a message.
    :param encoding: how messages are compressed that are, by the request's ``grpc-encoding``.
    :ivar missing_bytes: of the message that has begun; 0: none has.
    """

    def __init__(self, bytes_max: int, encoding: str) -> None:
        self._bytes_max = bytes_max
        self._encoding = encoding
        self._left = bytearray()
        self._needed_bytes = PREFIX_BYTES

    @property
    def missing_bytes(self) -> int:
        """How many bytes are missing of the message that has begun; 0: none has."""
        return self._needed_bytes - len(self._left) if self._left else 0

    def read(self, data: bytes) -> Iterator[bytes]:
        """The messages that are complete now.

        :raises CallError: what comes is too large, or cannot be understood.
        """
        self._left += data
        while len(self._left) >= self._needed_bytes:
            size = int.from_bytes(self._left[1:PREFIX_BYTES])
            if size > self._bytes_max:
                raise too_large(size, self._bytes_max)
            self._needed_bytes = end = PREFIX_BYTES + size
            if len(self._left) < end:
                return
            message = bytes(self._left[PREFIX_BYTES:end])
            is_compressed = self._left[0]
            del self._left[:end]
            self._needed_bytes = PREFIX_BYTES
            yield self._decompressed(message) if is_compressed else message

    def _decompressed(self, message: bytes) -> bytes:
        if self._encoding in _PLAIN:
            raise CallError(Code.INTERNAL, "grpc: compressed flag set with identity or empty encoding")
        if self._encoding != "gzip":
            raise CallError(
                Code.UNIMPLEMENTED, f"grpc: Decompressor is not installed for grpc-encoding {self._encoding!r}"
            )
        unpacking = zlib.decompressobj(_GZIP)
        try:
            unpacked = unpacking.decompress(message, self._bytes_max + 1)
        except zlib.error as error:
            raise CallError(Code.INTERNAL, f"grpc: failed to decompress the received message: {error}") from None
        if len(unpacked) > self._bytes_max:
            raise too_large(len(unpacked), self._bytes_max)
        if not unpacking.eof:
            raise CallError(Code.INTERNAL, "grpc: failed to decompress the received message: unexpected EOF")
        return unpacked
