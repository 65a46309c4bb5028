"""Header fields of HTTP/2: what a request says of itself, and blocks of fields for answers.

Most requests of a connection have the same fields, and then the same bytes: these are looked up, not decoded.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, TypeVar

import attrs
from hpack import Decoder, Encoder, HPACKError

from txvbcast.api.http2.frames import ErrorCode, H2ConnectionError, H2StreamError
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.security.access import OPEN, AuthContext

#: The most that the fields of a request may have, as HTTP/2 counts it: 32 bytes for each beside name and value.
HEAD_BYTES_MAX: Final = 16_384
_FIELD_BYTES: Final = 32

#: Requests that are known by their bytes.
_KNOWN_MAX: Final = 64

#: A field of the header table whose place fits into one byte has this bit, and 1 to 126 in the others.
_INDEXED: Final = 0x80
_LONG_INDEX: Final = 0xFF

_PSEUDO_FIELDS: Final = frozenset({b":method", b":scheme", b":path", b":authority"})
_FIELDS_OF_HTTP_1: Final = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
)

_TIMEOUT_NAME: Final = b"grpc-timeout"

Fields = tuple[tuple[bytes, bytes], ...]
_Key = TypeVar("_Key", bytes, Fields)


@attrs.frozen
class RequestHeaders:
    """What a request says before its body.

    :ivar path: with its query.
    :ivar fields: by lower-case name, without those whose name begins with a colon, and ``timeout``.
    :ivar timeout: ``grpc-timeout``, the one field in which calls of a program differ; empty: there is none.
    """

    verb: str
    path: str
    host: str
    fields: Mapping[str, str]
    caller: CallInfo
    timeout: str = ""


class HeaderDecoder:
    """Reads the heads of one connection's requests.

    :param peer: the client's address.
    :param auth: who it is.
    """

    def __init__(self, peer: str, auth: AuthContext = OPEN) -> None:
        self._peer = peer
        self._auth = auth
        self._decoder = Decoder(HEAD_BYTES_MAX)
        self._by_block: dict[bytes, RequestHeaders] = {}  # as long as the header table stays as it is
        self._by_fields: dict[Fields, RequestHeaders] = {}

    def read(self, block: bytes) -> RequestHeaders:
        """The head in a whole block of header fields.

        :raises H2ConnectionError: it cannot be decoded, nor can any later one.
        :raises H2StreamError: the request is malformed.
        """
        head = self._by_block.get(block)
        if head is None:
            fields, is_same = self.decode(block)
            head = self._known(fields)
            if is_same:
                _keep(self._by_block, block, head)
        return head

    def decode(self, block: bytes) -> tuple[Fields, bool]:
        """The fields in ``block``, and whether the header table stays as it was.

        :raises H2ConnectionError: see :meth:`read`.
        """
        try:
            return self._decode(block)
        except HPACKError as error:
            raise H2ConnectionError(ErrorCode.COMPRESSION_ERROR, f"header fields cannot be decoded: {error}") from None

    def _decode(self, block: bytes) -> tuple[Fields, bool]:
        """Look up the fields at the beginning that are in the header table; let the library decode the others."""
        table = self._decoder.header_table
        fields = []
        for byte in block:
            if not _INDEXED < byte < _LONG_INDEX:
                break
            fields.append(table.get_by_index(byte - _INDEXED))
        if len(fields) == len(block):
            return tuple(fields), True
        newest, count = next(iter(table.dynamic_entries), None), len(table.dynamic_entries)
        fields += self._decoder.decode(block[len(fields) :], raw=True)
        is_same = newest is next(iter(table.dynamic_entries), None) and count == len(table.dynamic_entries)
        if not is_same:
            self._by_block.clear()
        return tuple(fields), is_same

    def _known(self, fields: Fields) -> RequestHeaders:
        """The head with these fields, whose parts may be those of another one."""
        timeout = b"".join(value for name, value in fields if name == _TIMEOUT_NAME)
        if timeout:
            fields = tuple(field for field in fields if field[0] != _TIMEOUT_NAME)
        head = self._by_fields.get(fields)
        if head is None:
            head = _head(fields, self._peer, self._auth)
            _keep(self._by_fields, fields, head)
        if not timeout:
            return head
        return RequestHeaders(head.verb, head.path, head.host, head.fields, head.caller, timeout.decode("latin-1"))


def _keep(known: dict[_Key, RequestHeaders], key: _Key, head: RequestHeaders) -> None:
    if len(known) == _KNOWN_MAX:
        known.clear()
    known[key] = head


def _head(fields: Fields, peer: str, auth: AuthContext) -> RequestHeaders:
    if sum(len(name) + len(value) + _FIELD_BYTES for name, value in fields) > HEAD_BYTES_MAX:
        raise H2StreamError(ErrorCode.ENHANCE_YOUR_CALM)
    pseudo: dict[bytes, str] = {}
    plain: dict[str, str] = {}
    for name, value in fields:
        if name.startswith(b":"):
            if plain or name in pseudo or name not in _PSEUDO_FIELDS:
                raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
            pseudo[name] = value.decode("latin-1")
            continue
        if name in _FIELDS_OF_HTTP_1 or name != name.lower():
            raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
        key, text = name.decode("latin-1"), value.decode("latin-1")
        plain[key] = f"{plain[key]},{text}" if key in plain else text
    if not (pseudo.get(b":method") and pseudo.get(b":path") and b":scheme" in pseudo):
        raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
    host = pseudo.get(b":authority") or plain.get("host", "")
    return RequestHeaders(pseudo[b":method"], pseudo[b":path"], host, plain, CallInfo(plain, peer, auth))


def block_of(fields: Iterable[tuple[str, str]]) -> bytes:
    """A block of header fields that needs no header table, and leaves the client's as it is."""
    return Encoder().encode([(name, value, True) for name, value in fields], huffman=False)
