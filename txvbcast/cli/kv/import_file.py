"""Read and validate the input of ``vbcast kv import`` completely, into a temporary database."""

from __future__ import annotations

import codecs
import io
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from typing import IO, Any, Final

import apsw
import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.api.etcd.dbfile.reader import is_snapshot, open_snapshot
from txvbcast.cli.input_files import peek, seekable
from txvbcast.cli.kv import jsonl
from txvbcast.cli.kv.import_formats import Entry, UnsupportedKey, entry_of, etcd_entry
from txvbcast.cli.kv.json_stream import JsonStream
from txvbcast.errors import StoreError
from txvbcast.node.formats.backup_format import compression_of
from txvbcast.wire.kv import put_payload

#: Maximum number of invalid entries that are listed. The rest are only counted.
LISTED_MAX: Final = 10

_HEAD_BYTES: Final = 4096
_SPOOLED_BYTES: Final = 16 << 20
_UTF16: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
#: The start of JSON that does not have one entry per line: an array, an indented object, or a response of etcd.
_DOCUMENT: Final = re.compile(r'[\s\ufeff]*(\[|\{[ \t\r]*\n|\{\s*"(header|kvs|count|more)")')
_SCHEMA: Final = """
    PRAGMA journal_mode = OFF;
    CREATE TABLE keys (key BLOB PRIMARY KEY, size INTEGER, place TEXT, value BLOB);
    CREATE INDEX by_size ON keys (size);
"""


@contextmanager
def open_import(name: str, form: str | None = None) -> Iterator[ImportFile]:
    """Read the file ``name``, or stdin if it is ``-``.

    :param form: the format of its JSON entries, or None to recognize it by their fields.
    :raises click.UsageError: if the file cannot be read.
    :raises CommandError: if the file is corrupt, or any entry is not a valid key and value.
    """
    with closing(apsw.Connection("")) as database:
        try:
            with _opened(name) as file:
                found = ImportFile("stdin" if name == "-" else name, file, form, database)
        except OSError as error:
            raise click.UsageError(f"cannot read {name!r}: {error.strerror}") from error
        except apsw.Error as error:
            detail = f"cannot copy the keys to a temporary file: {error}; check TMPDIR"
            raise CommandError("output-failed", detail, code=ExitCode.OUTPUT_FAILED) from error
        yield found


def _opened(name: str) -> Any:
    if name != "-":
        return open(name, "rb")
    if sys.stdin is None:
        raise click.UsageError("cannot read the keys: stdin is closed")
    return nullcontext(sys.stdin.buffer)


class ImportFile:
    """The validated entries of one file. Create it with :func:`open_import`.

    :ivar keys: the number of distinct keys.
    :ivar repeated: the number of entries that a later entry with the same key overrides.
    """

    def __init__(self, name: str, file: IO[bytes], form: str | None, database: apsw.Connection) -> None:
        self._form = form
        self._database = database
        self._counts: Counter[str] = Counter()
        self._problems: list[str] = []
        self._has_more = False
        self._why_text = ""
        database.execute(_SCHEMA).fetchall()
        database.execute("BEGIN")
        try:
            self._read(file)
        except StoreError as error:
            raise CommandError("bad-request", f"{name}: nothing was changed: {error}", code=ExitCode.USAGE) from error
        database.execute("COMMIT")
        if self._problems:
            raise self._rejection(name)
        ((self.keys,),) = database.execute("SELECT count(*) FROM keys")
        self.repeated: int = self._counts["entries"] - self.keys

    def largest_first(self) -> Iterator[jsonl.KeyLine]:
        """Yield the last entry of each key, in descending order of transaction size."""
        for place, key, value in self._database.execute("SELECT place, key, value FROM keys ORDER BY size DESC"):
            yield jsonl.KeyLine(place, key.decode(), value)

    def warnings(self) -> list[str]:
        """Describe what the file holds, but an import does not carry over."""
        leases, flags = self._counts["leases"], self._counts["flags"]
        candidates = (
            (leases, f"keys that had a lease in etcd and now never expire: {leases}; 'vbcast restore' keeps leases"),
            (flags, f"keys whose Consul flags were dropped: {flags}"),
            (self._has_more, "etcd had more keys than the file holds; export them without --limit"),
            (self._why_text, f"read as plain text, because it is not etcd's or Consul's format ({self._why_text})"),
        )
        return [text for applies, text in candidates if applies]

    def _read(self, file: IO[bytes]) -> None:
        head, file = peek(file, _HEAD_BYTES)
        if head.startswith(b"txvbcast backup "):
            raise StoreError("the file is a txvbcast backup; use 'vbcast restore'")
        if compressed := compression_of(head):
            raise StoreError(f"it is {compressed} file; unpack it first")
        if is_snapshot(head):
            self._read_snapshot(file)
            return
        with seekable(file, _SPOOLED_BYTES) as copy:
            self._read_json(head, copy)

    def _read_json(self, head: bytes, file: IO[bytes]) -> None:
        file.seek(0)
        encoding, errors = ("utf-16", "strict") if head.startswith(_UTF16) else ("utf-8", "surrogateescape")
        text = io.TextIOWrapper(file, encoding, errors, newline="\n")
        try:
            (self._read_documents if _DOCUMENT.match(head.decode(encoding, "ignore")) else self._read_lines)(text)
            if self._form is None and self._counts["problems"] > self._counts["unsupported"]:
                self._reread_as_text(text)
        except UnicodeDecodeError as error:
            raise click.UsageError(
                f"the file starts with a UTF-16 byte order mark but is not UTF-16: {error.reason}; save it as UTF-8"
            ) from error
        finally:
            text.detach()

    def _reread_as_text(self, text: IO[str]) -> None:
        """Read a rejected file again as vbcast's own lines, whose extra fields may have the names of another format's.

        All lines are read again, because some text is valid base64. If this fails too, the first errors stand.
        """
        counts, problems = self._counts, self._problems
        self._form, self._counts, self._problems, self._has_more = "vbcast", Counter(), [], False
        self._database.execute("DELETE FROM keys")
        text.seek(0)
        self._read_lines(text)
        if self._problems:
            self._counts, self._problems = counts, problems
        else:
            self._why_text = problems[0]

    def _read_snapshot(self, file: IO[bytes]) -> None:
        with seekable(file) as copy, open_snapshot(copy) as snapshot:
            for number, record in enumerate(snapshot.keys(), 1):
                self._add(f"etcd snapshot entry {number}", partial(etcd_entry, record.key, record.value, record.lease))

    def _read_documents(self, text: IO[str]) -> None:
        stream = JsonStream(text)
        try:
            for number, document in enumerate(stream.entries(), 1):
                self._add(f"entry {number}", partial(entry_of, document, self._form))
        except UnicodeDecodeError:
            raise
        except ValueError as error:
            self._reject(f"line {stream.line}: {error}")
        self._has_more = stream.has_more

    def _read_lines(self, text: IO[str]) -> None:
        for number, line in enumerate(iter(partial(text.readline, jsonl.ENTRY_CHARS_MAX), ""), 1):
            if len(line) == jsonl.ENTRY_CHARS_MAX:
                self._reject(f"line {number}: {jsonl.TOO_LONG}")
                return
            # Concatenated files can have a byte order mark on any line.
            if data := line.removeprefix("\ufeff").encode(errors="surrogateescape").strip():
                self._add(f"line {number}", partial(self._parse_line, data))

    def _parse_line(self, data: bytes) -> Entry:
        return entry_of(jsonl.parse_line(data), self._form)

    def _add(self, place: str, parse: Callable[[], Entry]) -> None:
        try:
            entry = parse()
            size = len(put_payload(entry.key, entry.value, 0))  # validates the key by the store's own rules
        except ValueError as error:
            self._counts["unsupported"] += isinstance(error, UnsupportedKey)
            self._reject(f"{place}: {error}")
            return
        self._counts.update(entries=1, leases=entry.has_lease, flags=entry.has_flags)
        row = entry.key.encode(), size, place, entry.value
        self._database.execute("INSERT OR REPLACE INTO keys VALUES (?, ?, ?, ?)", row)

    def _reject(self, problem: str) -> None:
        self._counts["problems"] += 1
        if len(self._problems) < LISTED_MAX:
            self._problems.append(problem)

    def _rejection(self, name: str) -> CommandError:
        count = self._counts["problems"]
        head = f"{name}: nothing was changed, because the file is not a valid export of vbcast, etcd or Consul"
        rest = [f"and {count - LISTED_MAX} more"] if count > LISTED_MAX else []
        detail = "\n".join([head, *self._problems, *rest])
        return CommandError("bad-request", detail, {"bad_lines": count}, ExitCode.USAGE)
