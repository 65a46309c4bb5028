"""The HTTP handlers for the dashboard's key browser, which shows each user the keys that the user may read."""

import codecs
import shlex
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final

from twisted.web.server import Request

from txvbcast.api.http.kv import KeyRequests
from txvbcast.api.http.parsing import read_query
from txvbcast.api.http.problems import Problem, bad_field
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import auth_of, recheck, respond
from txvbcast.kv.reader import KvReader, Row
from txvbcast.security.access import Access, Action
from txvbcast.security.requirements import READ_KEYS, Requirement
from txvbcast.wire.key_names import key_of, range_of, range_of_prefix
from txvbcast.wire.key_range import KeyRange, with_prefix

#: The number of keys in one response.
PAGE_KEYS: Final = 50
#: Keys and values are cut off after this many bytes. A key has to fit into a URL.
KEY_BYTES_MAX: Final = 2048
VALUE_BYTES_MAX: Final = 64 << 10

READ_SOME: Final = Requirement("`read` on at least one key; only readable keys are listed", READ_KEYS.check)


class KeyBrowser:
    """Lists and reads keys from this node's own data, so that browsing also works without a quorum.

    Requests name keys in hexadecimal, because a key need not be text.
    """

    def __init__(self, keys: KeyRequests, access: Access) -> None:
        self._keys = keys
        self._access = access

    @route("GET", "/page/keys", READ_SOME)
    async def list_keys(self, request: Request) -> bytes:
        """List one page of the readable keys that have ``prefix``, starting at the key ``from``."""
        query = read_query(request.uri, "prefix", "from")
        wanted = with_prefix(query.get("prefix", "").encode())
        begin = max(wanted.key, _from_hex(query, "from"))
        reader = await self._keys.store().read(is_local=True, is_range=True)
        rows = _rows(reader, self._access.readable(auth_of(request)), begin, wanted.end)
        page = [(key_of(name), value) for name, value in islice(rows, PAGE_KEYS + 1)]
        items = [
            {"key": _text(key, KEY_BYTES_MAX), "id": key.hex() if len(key) <= KEY_BYTES_MAX else None}
            | {"size_bytes": len(value.value)}
            for key, value in page[:PAGE_KEYS]
        ]
        following = _after(page[PAGE_KEYS - 1][0]) if len(page) > PAGE_KEYS else None
        return respond(request, {"items": items, "next": following and following.hex()})

    @route("GET", "/page/key", READ_KEYS)
    async def get(self, request: Request) -> bytes:
        """Return the metadata and the start of the value of the key ``id``."""
        key = _from_hex(read_query(request.uri, "id"), "id")
        keys = KeyRange(*range_of(key))
        self._access.check(auth_of(request), Action.READ, keys)
        row = (await self._keys.store().read(is_local=True)).row(key)
        recheck(request, keys)
        if row is None:
            raise Problem("not-found", "the key no longer exists")
        document: dict[str, Any] = {
            "value": _text(row.value, VALUE_BYTES_MAX),
            "size_bytes": len(row.value),
            "is_cut_off": len(row.value) > VALUE_BYTES_MAX,
            "shown_bytes": min(len(row.value), VALUE_BYTES_MAX),
            "command": _command_for(key),
            "version": row.seq,
            "revision": row.mod_revision,
            "writes": row.writes,
            "lease": str(row.lease) if row.lease else None,  # JavaScript would round a large number
        }
        return respond(request, document)


def _rows(reader: KvReader, readable: Iterable[KeyRange], begin: bytes, end: bytes | None) -> Iterator[Row]:
    for allowed in readable:
        first = max(begin, allowed.key)
        last = min((each for each in (end, allowed.end) if each is not None), default=None)
        if last is None or first < last:
            yield from reader.range(first, last)


def _after(key: bytes) -> bytes | None:
    """Return where the page after ``key`` starts. Keys that differ only in their cut-off part are skipped."""
    return key + b"\0" if len(key) <= KEY_BYTES_MAX else range_of_prefix(key[:KEY_BYTES_MAX])[1]


def _text(data: bytes, bytes_max: int) -> str:
    r"""Decode the start of ``data``, without a character that the limit cuts in two.

    A byte that is not UTF-8 becomes ``\xNN``. Each backslash is doubled, so that no text can be taken for such a byte.
    """
    decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
    return decoder.decode(data[:bytes_max].replace(b"\\", b"\\\\"), final=len(data) <= bytes_max)


def _command_for(key: bytes) -> str:
    """Return the command that prints the whole value of ``key``."""
    name = key.decode(errors="surrogateescape")
    if not name.isprintable():
        return "vbcast kv export"
    return shlex.join(["vbcast", "kv", "get", *(["--"] if name.startswith("-") else []), name])


def _from_hex(query: dict[str, str], name: str) -> bytes:
    try:
        return bytes.fromhex(query.get(name, ""))
    except ValueError as error:
        raise bad_field(name, "expected a key in hexadecimal") from error
