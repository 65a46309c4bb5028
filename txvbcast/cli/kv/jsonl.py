"""The JSON Lines format that ``vbcast kv export`` writes and ``vbcast kv import`` reads."""

from __future__ import annotations

import base64
import codecs
import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import nullcontext
from itertools import chain
from typing import IO, Any

import attrs
import click

from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.failover import Failover
from txvbcast.cli.http_client import Api
from txvbcast.wire.kv import put_payload

#: Maximum number of invalid lines that are listed. The rest are only counted.
LISTED_MAX = 10

_UTF16 = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


@attrs.frozen
class KeyLine:
    """A key and value from an import file, with their line number."""

    number: int
    key: str
    value: bytes

    @property
    def payload_bytes(self) -> int:
        """The size of the transaction that sets the key."""
        return len(put_payload(self.key, self.value, 0))


# --- export ----------------------------------------------------------------------------------------


def listed(nodes: Failover, query: Mapping[str, Any], silence_s: float) -> Iterator[bytes]:
    """Stream a node's key listing as export lines. This relies on the node sending one item per line.

    :raises CommandError: if the node is unreachable, rejects the request or sends an incomplete listing.
    """

    def begin(api: Api) -> tuple[Api, Iterator[bytes]]:
        lines = api.lines("/v1/kv", query, silence_s)
        if next(lines, b"") != b'{"items":[\n':
            raise _not_a_listing(api)
        return api, lines

    api, lines = nodes.call(begin)
    for line in lines:
        if line.startswith(b"]"):
            return
        if line != b"\n":
            yield _exported(api, line)
    raise CommandError("unreachable", f"{api.url} sent an incomplete listing")


def _exported(api: Api, line: bytes) -> bytes:
    try:
        item = json.loads(line.rstrip(b",\n"))
    except ValueError:
        raise _not_a_listing(api) from None
    return json.dumps(item, ensure_ascii=False).encode() + b"\n"


def _not_a_listing(api: Api) -> CommandError:
    why = "it is not a listing of keys; is it a node of this version of txvbcast?"
    return CommandError("not-understood", f"unexpected response from {api.url}: {why}")


# --- import ----------------------------------------------------------------------------------------


def read_key_lines(name: str) -> list[KeyLine]:
    """Parse all non-blank lines of the file ``name``, or of stdin if it is ``-``.

    :raises click.UsageError: if the file cannot be read.
    :raises CommandError: if any line is not a valid key and value.
    """
    found: list[KeyLine] = []
    problems: list[str] = []
    try:
        with _opened(name) as file:
            for number, line in enumerate(_lines(file), 1):
                text = line.removeprefix(codecs.BOM_UTF8).strip()  # concatenated files can have a BOM on any line
                if not text:
                    continue
                try:
                    found.append(KeyLine(number, *_key_and_value(text)))
                except ValueError as error:
                    problems.append(f"line {number}: {error}")
    except OSError as error:
        raise click.UsageError(f"cannot read {name!r}: {error.strerror}") from error
    if problems:
        raise _bad_lines(name, problems)
    return found


def _opened(name: str) -> Any:
    if name != "-":
        return open(name, "rb")
    if sys.stdin is None:
        raise click.UsageError("cannot read the keys: stdin is closed")
    return nullcontext(sys.stdin.buffer)


def _lines(file: IO[bytes]) -> Iterable[bytes]:
    first = file.readline()
    if not first.startswith(_UTF16):
        return chain([first], file)
    try:
        return (first + file.read()).decode("utf-16").encode().split(b"\n")
    except UnicodeDecodeError as error:
        raise click.UsageError(
            f"the file starts with a UTF-16 byte order mark but is not UTF-16: {error.reason}; save it as UTF-8"
        ) from error


def _bad_lines(name: str, problems: list[str]) -> CommandError:
    shown = problems[:LISTED_MAX]
    more = len(problems) - len(shown)
    where = "stdin" if name == "-" else name
    head = f"{where}: nothing was changed, because not every line is a JSON object with a key and its value"
    rest = [f"and {more} more"] if more else []
    return CommandError("bad-request", "\n".join([head, *shown, *rest]), {"bad_lines": len(problems)}, ExitCode.USAGE)


def _key_and_value(text: bytes) -> tuple[str, bytes]:
    """Parse one line into its key and value.

    :raises ValueError: if the line is not in the export format.
    """
    document = _object(text)
    key = document.get("key")
    if not isinstance(key, str):
        raise ValueError(f'"key" must be a string, got {_shown(key)}' if "key" in document else '"key" is missing')
    value = _value(document)
    put_payload(key, value)  # validates the key by the store's own rules
    return key, value


def _object(text: bytes) -> dict[str, Any]:
    try:
        document = json.loads(text.decode(), object_pairs_hook=_reject_duplicates)
    except UnicodeDecodeError as error:
        raise ValueError(f"invalid UTF-8: byte {error.start + 1} is 0x{text[error.start]:02x}") from None
    except json.JSONDecodeError as error:
        raise ValueError(f"invalid JSON: {error.msg} at character {error.pos + 1}") from None
    except RecursionError:
        raise ValueError("JSON is nested too deeply") from None
    if not isinstance(document, dict):
        raise ValueError(f"expected a JSON object, got {_shown(document)}")
    return document


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        names = [name for name, _ in pairs]
        raise ValueError(f"{_shown(next(name for name in names if names.count(name) > 1))} is given twice")
    return found


def _value(document: Mapping[str, Any]) -> bytes:
    """Decode a line's text or base64 value. A null field counts as absent, since many tools write it that way."""
    text, encoded = document.get("value"), document.get("value_b64")
    if (text is None) == (encoded is None):
        raise ValueError('expected exactly one of "value" (text) and "value_b64" (base64)')
    name, given = ("value", text) if encoded is None else ("value_b64", encoded)
    if not isinstance(given, str):
        raise ValueError(f'"{name}" must be a string, got {_shown(given)}')
    if encoded is None:
        return _utf8(given)
    try:
        return base64.b64decode(given, validate=True)
    except ValueError as error:
        raise ValueError(f'"value_b64" is not base64: {error}') from None


def _utf8(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise ValueError(
            f'"value" is not valid Unicode: character {error.start + 1} is half a surrogate pair'
        ) from None


def _shown(found: object) -> str:
    """Format ``found`` as JSON for an error message, truncated to 40 characters."""
    text = json.dumps(found)
    return text if len(text) <= 40 else f"{text[:37]}..."
