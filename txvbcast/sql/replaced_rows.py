"""Save the rows that a restore deletes and its dump lacks, because another program may have written them.

The dump is read twice. First, its rows' hashes are counted in a scratch database. Each deleted row then uses up one of
these, and is saved if there is none. The disk therefore holds only the hashes and the saved rows.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol

import apsw
import msgspec

from txvbcast.errors import reason_of
from txvbcast.sql.schema import Table
from txvbcast.sql.session import Session

#: Hashes are sorted in batches of this many. Smaller ones visit each page of a large scratch database more often.
BATCH_ROWS: Final = 100_000
#: A batch of deleted rows also ends at this size, because it is held in memory.
BATCH_BYTES: Final = 16 << 20

_COUNT: Final = (
    "INSERT INTO t{} SELECT value, ?2 FROM json_each(?1) WHERE true ON CONFLICT DO UPDATE SET count = count + ?2"
)


class RowsFolder(Protocol):
    """A view of :class:`~txvbcast.store.replaced_rows.ReplacedRowsFolder`."""

    def create_draft(self, purpose: str) -> Path:
        """Create an empty private file."""

    def delete_drafts(self) -> None:
        """Delete all unfinished files."""

    def make_room(self, size_bytes: int, written_bytes: int) -> bool:
        """Return whether drafts of ``written_bytes`` may grow by ``size_bytes``."""

    def publish(self, draft: Path, digest: str) -> Path:
        """Make a draft durable, and return its new path."""


class CannotKeep(Exception):
    """The rows cannot be saved. The message gives the cause."""


class ReplacedRows:
    """The rows that one attempt to restore a dump replaces. The methods block, and raise :class:`CannotKeep`.

    :ivar count: the number of rows that are saved.
    """

    def __init__(self, folder: RowsFolder) -> None:
        self.count = 0
        self._folder = folder
        self._files: dict[str, tuple[Path, apsw.Connection]] = {}  # by their purpose
        self._numbers: dict[str, int] = {}  # of the tables in the scratch database
        self._inserts: dict[str, str] = {}  # the statements that save a row, by table
        self._saved_names: list[str] = []
        self._digest = hashlib.sha256()
        self._batch: list[int] = []
        self._batch_table = ""

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except (OSError, apsw.Error) as error:
            raise CannotKeep(reason_of(error)) from error

    def _open(self, purpose: str) -> apsw.Connection:
        if purpose not in self._files:
            path = self._folder.create_draft(purpose)
            self._files[purpose] = path, apsw.Connection(str(path))
            self._files[purpose][1].execute("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; BEGIN").fetchall()
        return self._files[purpose][1]

    def require_room(self, size_bytes: int = 0) -> None:
        """Raise if these files take space that the node needs. Its database may be filling the same disk."""
        with self._writing():
            written_bytes = sum(path.stat().st_size for path, _ in self._files.values())
            if (size_bytes or written_bytes) and not self._folder.make_room(size_bytes, written_bytes):
                raise CannotKeep("the disk of data_dir is short of space")

    # --- the comparison ---

    def add_dumped(self, name: str, rows: Iterable[Sequence[object]]) -> None:
        """Note rows of the dump, with the columns that :meth:`add_deleted` will get."""
        if name != self._batch_table or len(self._batch) >= BATCH_ROWS:
            self._flush()
        self._batch_table = name
        self._batch += _hashes(rows)

    def _flush(self) -> None:
        if self._batch:
            self._count(self._batch_table, self._batch, 1)
            self._batch = []

    def _count(self, name: str, hashes: list[int], change: int) -> Counter[int]:
        """Change the count of each hash, and return those that were missing."""
        with self._writing():
            scratch = self._open("hashes")
            if name not in self._numbers:
                self._numbers[name] = len(self._numbers)
                scratch.execute(f"CREATE TABLE t{self._numbers[name]} (hash INTEGER PRIMARY KEY, count)")
            sql = _COUNT.format(self._numbers[name]) + " RETURNING iif(count < 0, hash, NULL)" * (change < 0)
            rows = scratch.execute(sql, (msgspec.json.encode(sorted(hashes)).decode(), change))
            missing = Counter(each for (each,) in rows if each is not None)
        self.require_room()
        return missing

    def add_deleted(self, session: Session, table: Table, columns: Sequence[str], blocks: Iterable[bytes]) -> None:
        """Save those rows of a table that the dump lacks.

        :param columns: the table's columns, in the order in which they are compared.
        """
        self._flush()
        batch: list[tuple[bytes, list[int]]] = []
        rows = size = 0
        for block in blocks:
            batch.append((block, _hashes(session.unpack(block, table.names, columns))))
            rows, size = rows + len(batch[-1][1]), size + len(block)
            if rows >= BATCH_ROWS or size >= BATCH_BYTES:
                self._sift(session, table, batch)
                batch, rows, size = [], 0, 0
        self._sift(session, table, batch)

    def _sift(self, session: Session, table: Table, batch: list[tuple[bytes, list[int]]]) -> None:
        missing = self._count(table.name, [each for _, hashes in batch for each in hashes], -1)
        for block, hashes in batch:
            if not missing.keys().isdisjoint(hashes):
                rows = []
                for each, row in zip(hashes, session.unpack(block, table.names, table.names), strict=True):
                    if each in missing and missing[each]:
                        missing[each] -= 1
                        rows.append(session.readable(row))
                self._save(table, rows)

    # --- the file ---

    def _save(self, table: Table, rows: list[Sequence[object]]) -> None:
        encoded = msgspec.msgpack.encode([table.name, table.names, rows])
        self.require_room(len(encoded))
        with self._writing():
            file = self._open("rows")
            if table.name not in self._inserts:
                taken: list[str] = []
                name, columns = _unique(table.name, self._saved_names), [_unique(each, taken) for each in table.names]
                file.execute(f"CREATE TABLE {name} ({', '.join(columns)})")
                self._inserts[table.name] = f"INSERT INTO {name} VALUES ({', '.join('?' * len(columns))})"
            file.executemany(self._inserts[table.name], rows)  # type: ignore[arg-type]
        self._digest.update(encoded)
        self.count += len(rows)

    def end_comparison(self) -> None:
        """Free the space of the hashes before the dump is loaded."""
        with self._writing():
            if "rows" in self._files:
                self._files["rows"][1].execute("COMMIT")
            if "hashes" in self._files:
                path, scratch = self._files.pop("hashes")
                scratch.close()
                path.unlink()

    def publish(self) -> Path:
        """Make the saved rows durable, and return their file. This must precede the commit of their deletion."""
        with self._writing():
            path, file = self._files.pop("rows")
            file.close()
            return self._folder.publish(path, self._digest.hexdigest()[:16])

    def close(self) -> None:
        """Delete whatever is not published. This never raises."""
        while self._files:
            with suppress(apsw.Error):
                self._files.popitem()[1][1].close()
        self._folder.delete_drafts()


def _hashes(rows: Iterable[Sequence[object]]) -> list[int]:
    """Return 64 bits for each row, which are valid only within this process."""
    return list(map(hash, map(msgspec.msgpack.Encoder().encode, rows)))


def _unique(name: str, taken: list[str]) -> str:
    """Quote a server's name for SQLite, which ignores case and reserves a prefix, and add it to ``taken``."""
    while name.lower() in taken or name.lower().startswith("sqlite_"):
        name = f"_{name}"
    taken.append(name.lower())
    return '"' + name.replace('"', '""') + '"'
