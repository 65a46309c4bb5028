"""The format of a dump, which snapshots and backups store.

A dump begins with the 12 bytes ``txvbcast-sql`` and its version, which is 2 if it has ``row_ids``, and otherwise 1.
Other versions are rejected. Frames follow, each with a table number, the length of its body, and the body. The numbers
are unsigned, big-endian and 4 bytes long.

- The header has the table number 0, and a JSON object as its body.
- A frame of rows has the table's place in the header, from 1, and about 256 KiB of whole rows. PostgreSQL uses the text
  format of ``COPY``. The others use a MessagePack array of arrays, in which MariaDB's values are text or bytes. Text
  that is not valid Unicode has the bytes of its column's character set.
- The last frame has the table number 0, and an empty body.

The header has these fields:

- ``dialect``: ``sqlite``, ``postgresql`` or ``mariadb``.
- ``position.seq``, ``position.index``: the last transaction, or 0 and 0.
- ``position.result``: its result in base64, or nothing if that exceeds 64 KiB.
- ``position.initial.digest``, ``position.initial.columns``: the digest of the initial rows, or ``empty``, and the
  columns from which it was computed.
- ``tables``: the column names of each table, in the order of the rows' values.
- ``types``: the type of each column, by table and column. Older dumps lack it.
- ``row_ids``: for each table with SQLite's undeclared ``rowid``, the name in ``tables`` that stands for it. The field
  is omitted if there is none. Older dumps lack it.
"""

import struct
from collections.abc import Generator, Sequence
from typing import Final

import msgspec

from txvbcast.errors import StoreError
from txvbcast.interfaces import ISnapshotReader
from txvbcast.sql.position import Position
from txvbcast.sql.schema import Layout, Table, layout_of
from txvbcast.sql.session import Session

MAGIC: Final = b"txvbcast-sql"
VERSION: Final = 2
#: A dump without row IDs keeps this version, which every release reads.
_PLAIN_VERSION: Final = 1

_START: Final = struct.Struct(f">{len(MAGIC)}sI")
#: The number of a frame's table, counted from 1, and the length of its body.
_FRAME: Final = struct.Struct(">II")
#: The header and the end belong to no table.
_NO_TABLE: Final = 0


class Header(msgspec.Struct, frozen=True, omit_defaults=True):
    """The first frame of a dump.

    :ivar types: the type of each column, by the names of its table and itself. Dumps of version 0.12.0 have none.
    :ivar row_ids: for some tables, the name in ``tables`` that is no column, but SQLite's undeclared ``rowid``.
    """

    dialect: str
    position: Position
    tables: Layout
    types: dict[str, dict[str, str]] = {}
    row_ids: dict[str, str] = {}

    def columns_of(self, table: str) -> list[str]:
        """Return the names of a table's declared columns."""
        return [name for name in self.tables[table] if name != self.row_ids.get(table)]


def write(session: Session, position: Position, tables: Sequence[Table]) -> Generator[bytes]:
    """Yield the dump of a session's view in chunks."""
    types = {table.name: {column.name: column.type for column in table.columns} for table in tables}
    row_ids = {table.name: name for table in tables if (name := session.row_id_name(table.name))}
    tables = [table.with_row_id(row_ids.get(table.name, "")) for table in tables]
    header = Header(session.dialect, position, layout_of(tables), types, row_ids)
    yield _START.pack(MAGIC, VERSION if row_ids else _PLAIN_VERSION) + _frame(_NO_TABLE, msgspec.json.encode(header))
    for number, table in enumerate(tables, 1):
        for block in session.dump(table):
            yield _frame(number, block)
    yield _frame(_NO_TABLE, b"")


def _frame(number: int, body: bytes) -> bytes:
    return _FRAME.pack(number, len(body)) + body


class DumpParser:
    """Reads a dump from its start. The methods raise ``StoreError`` if it is invalid."""

    def __init__(self, reader: ISnapshotReader) -> None:
        self._reader = reader
        self._buffer = bytearray()
        self._names: list[str] = []

    async def header(self) -> Header:
        """Read the header. This must be the first call."""
        magic, version = _START.unpack(await self._take(_START.size))
        if magic != MAGIC:
            raise StoreError("the snapshot was not written by an SqlManager; give this manager another name")
        if version not in (_PLAIN_VERSION, VERSION):
            raise StoreError(f"the dump has format {version}, but this version reads up to {VERSION}; upgrade txvbcast")
        try:
            header = msgspec.json.decode((await self._next_frame())[1], type=Header)
        except msgspec.DecodeError as error:
            raise StoreError(f"the dump's header is corrupt: {error}") from error
        self._names = list(header.tables)
        return header

    async def block(self) -> tuple[str, bytes] | None:
        """Return the next block of rows with the name of its table, or None at the end."""
        number, body = await self._next_frame()
        if number > len(self._names):
            raise StoreError(f"the dump is corrupt: it has rows of table {number}, but only {len(self._names)} tables")
        return None if number == _NO_TABLE else (self._names[number - 1], body)

    async def _next_frame(self) -> tuple[int, bytes]:
        number, length = _FRAME.unpack(await self._take(_FRAME.size))
        return number, await self._take(length)

    async def _take(self, count: int) -> bytes:
        while len(self._buffer) < count:
            if not (chunk := await self._reader.read()):
                raise StoreError("the dump is truncated")
            self._buffer += chunk
        taken = bytes(self._buffer[:count])
        del self._buffer[:count]
        return taken
