"""Decode HTTP/2 request headers, and encode response headers.

Most requests on a connection have the same fields and therefore the same encoded bytes, so decoded headers are cached.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

import attrs
from hpack import Decoder, Encoder, HPACKError

from txvbcast.api.http2.frames import ErrorCode, H2ConnectionError, H2StreamError
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.security.access import OPEN, AuthContext

#: The maximum size of a request's field section. HTTP/2 counts each field as its name and value plus 32 bytes.
HEADER_LIST_BYTES_MAX: Final = 16_384
_FIELD_BYTES: Final = 32

#: The size up to which a larger field section is still decoded, so that only its stream fails and not the connection.
BLOCK_BYTES_MAX: Final = 4 * HEADER_LIST_BYTES_MAX

#: The maximum number of entries in each header cache.
_CACHE_ENTRIES_MAX: Final = 64

#: An indexed HPACK field whose index fits into one byte has this bit set, and the index (1 to 126) in the other bits.
_INDEXED: Final = 0x80
_LONG_INDEX: Final = 0xFF
#: The first bytes of an HPACK dynamic table size update.
_SIZE_UPDATES: Final = range(0x20, 0x40)

_PSEUDO_FIELDS: Final = frozenset({b":method", b":scheme", b":path", b":authority"})
_CONNECTION_SPECIFIC_FIELDS: Final = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)

#: The valid names of regular fields, and what a value must not contain (RFC 9113, section 8.2.1).
_NAME: Final = re.compile(rb"[^\x00-\x20:A-Z\x7f-\xff]+")
_INVALID_VALUE: Final = re.compile(rb"[\0\r\n]|\A[ \t]|[ \t]\Z")

#: A longer ``content-length`` is cut off, because int() rejects thousands of digits. It still exceeds every limit.
_LENGTH_DIGITS_MAX: Final = 20

_TIMEOUT_NAME: Final = b"grpc-timeout"

#: An HPACK dynamic table size update to 0.
_NO_TABLE: Final = b"\x20"

Fields = tuple[tuple[bytes, bytes], ...]


class HeadersTooLarge(Exception):
    """A request other than a gRPC call exceeds :data:`HEADER_LIST_BYTES_MAX`."""


@attrs.frozen
class RequestHeaders:
    """The decoded headers of a request.

    :ivar path: the path, including the query string.
    :ivar fields: the header fields by lower-case name, excluding pseudo-header fields and ``grpc-timeout``.
    :ivar content_bytes: the ``content-length``, or None if there is none.
    :ivar timeout: the ``grpc-timeout`` value, or empty if there is none. It is kept apart because it is the only field
        that differs between a client's calls.
    """

    verb: str
    path: str
    host: str
    fields: Mapping[str, str]
    caller: CallInfo
    content_bytes: int | None = None
    timeout: str = ""


class HeaderDecoder:
    """The HPACK decoder and header cache of one connection.

    :param peer: the client's address.
    :param auth: the identity established by the connection.
    """

    def __init__(self, peer: str, auth: AuthContext = OPEN) -> None:
        self._peer = peer
        self._auth = auth
        self._decoder = Decoder(BLOCK_BYTES_MAX)
        self._by_block: dict[bytes, RequestHeaders] = {}  # valid until the dynamic table changes
        self._by_fields: dict[Fields, RequestHeaders] = {}

    def read(self, block: bytes) -> RequestHeaders:
        """Decode and validate the complete field block of a request.

        :raises H2ConnectionError: if HPACK decoding fails, which makes all later blocks undecodable too.
        :raises H2StreamError: if the request is malformed.
        :raises HeadersTooLarge: if the request should get status 431.
        """
        headers = self._by_block.get(block)
        if headers is None:
            fields, is_same = self.decode(block)
            headers = self._headers_for(fields)
            if is_same:
                _remember(self._by_block, block, headers)
        return headers

    def decode(self, block: bytes) -> tuple[Fields, bool]:
        """Return the fields in ``block``, and whether decoding left the dynamic table unchanged.

        :raises H2ConnectionError: if HPACK decoding fails.
        """
        try:
            return self._decode(block)
        except HPACKError as error:
            raise H2ConnectionError(ErrorCode.COMPRESSION_ERROR, f"cannot decode the header block: {error}") from None

    def _decode(self, block: bytes) -> tuple[Fields, bool]:
        """Decode an HPACK header block.

        Leading indexed fields are looked up directly, and ``hpack`` decodes the rest.
        """
        table = self._decoder.header_table
        fields = []
        for byte in block:
            if not _INDEXED < byte < _LONG_INDEX:
                break
            fields.append(table.get_by_index(byte - _INDEXED))
        if len(fields) == len(block):
            return tuple(fields), True
        if fields and block[len(fields)] in _SIZE_UPDATES:
            raise HPACKError("a table size update follows a field")
        newest, count = next(iter(table.dynamic_entries), None), len(table.dynamic_entries)
        fields += self._decoder.decode(block[len(fields) :], raw=True)
        is_same = newest is next(iter(table.dynamic_entries), None) and count == len(table.dynamic_entries)
        if not is_same:
            self._by_block.clear()
        return tuple(fields), is_same

    def _headers_for(self, fields: Fields) -> RequestHeaders:
        """Return the request headers for these fields. Cached headers are reused if only the timeout differs."""
        timeout = b"".join(value for name, value in fields if name == _TIMEOUT_NAME)
        if timeout:
            fields = tuple(field for field in fields if field[0] != _TIMEOUT_NAME)
        headers = self._by_fields.get(fields)
        if headers is None:
            headers = _parse_fields(fields, self._peer, self._auth)
            _remember(self._by_fields, fields, headers)
        if not timeout:
            return headers
        return RequestHeaders(
            headers.verb,
            headers.path,
            headers.host,
            headers.fields,
            headers.caller,
            headers.content_bytes,
            timeout.decode("latin-1"),
        )


def _remember[Key: (bytes, Fields)](cache: dict[Key, RequestHeaders], key: Key, headers: RequestHeaders) -> None:
    if len(cache) == _CACHE_ENTRIES_MAX:
        cache.clear()
    cache[key] = headers


def _parse_fields(fields: Fields, peer: str, auth: AuthContext) -> RequestHeaders:
    if sum(len(name) + len(value) + _FIELD_BYTES for name, value in fields) > HEADER_LIST_BYTES_MAX:
        is_grpc = any(name == b"content-type" and value.startswith(b"application/grpc") for name, value in fields)
        if is_grpc or fields[0][0] not in _PSEUDO_FIELDS:
            raise H2StreamError(ErrorCode.ENHANCE_YOUR_CALM)  # gRPC clients report it as RESOURCE_EXHAUSTED
        raise HeadersTooLarge
    pseudo: dict[bytes, str] = {}
    regular: dict[str, str] = {}
    for name, value in fields:
        if name.startswith(b":"):
            if regular or name in pseudo or name not in _PSEUDO_FIELDS or _INVALID_VALUE.search(value):
                raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
            pseudo[name] = value.decode("latin-1")
            continue
        check_field(name, value)
        key, text = name.decode("latin-1"), value.decode("latin-1")
        regular[key] = f"{regular[key]},{text}" if key in regular else text
    if not (pseudo.get(b":method") and pseudo.get(b":path") and pseudo.get(b":scheme")):
        raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
    host = pseudo.get(b":authority") or regular.get("host", "")
    length = _content_bytes(regular.get("content-length"))
    return RequestHeaders(pseudo[b":method"], pseudo[b":path"], host, regular, CallInfo(regular, peer, auth), length)


def check_field(name: bytes, value: bytes) -> None:
    """Validate a regular field of a request's headers or trailers.

    :raises H2StreamError: if the field makes the request malformed.
    """
    is_connection_specific = name in _CONNECTION_SPECIFIC_FIELDS or name == b"te" and value.lower() != b"trailers"
    if is_connection_specific or not _NAME.fullmatch(name) or _INVALID_VALUE.search(value):
        raise H2StreamError(ErrorCode.PROTOCOL_ERROR)


def _content_bytes(length: str | None) -> int | None:
    if length is None:
        return None
    if not length.isdecimal():
        raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
    return int(length.lstrip("0")[:_LENGTH_DIGITS_MAX] or 0)


def block_of(fields: Iterable[tuple[str, str]]) -> bytes:
    """Encode a field block that does not use the client's dynamic table.

    Every block sets the table's size to 0, so it is valid whenever the client lowers SETTINGS_HEADER_TABLE_SIZE, even
    if it was encoded earlier (RFC 9113, section 4.3.1).
    """
    return _NO_TABLE + Encoder().encode([(name, value, True) for name, value in fields], huffman=False)
