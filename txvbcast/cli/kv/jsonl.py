"""Keys and their values as lines of JSON: what ``vbcast kv export`` writes and ``vbcast kv import`` reads."""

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
from txvbcast.cli.http_client import Api
from txvbcast.wire.kv import put_payload

#: Bad lines that are told of; the others are counted.
TOLD_MAX = 10

_UTF16 = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


@attrs.frozen
class KeyLine:
    """A key and its value, and the number of the line that says them."""

    number: int
    key: str
    value: bytes

    @property
    def payload_bytes(self) -> int:
        """The size of the transaction that sets the key."""
        return len(put_payload(self.key, self.value, 0))


# --- out -------------------------------------------------------------------------------------------


def listed(api: Api, query: Mapping[str, Any], silence_s: float) -> Iterator[bytes]:
    """A line for each key, as they come: a node writes each item of a listing on a line of its own.

    :raises CommandError: the node cannot be reached, says no, or has not sent all.
    """
    lines = api.lines("/v1/kv", query, silence_s)
    if next(lines, b"") != b'{"items":[\n':
        raise _not_a_listing(api)
    for line in lines:
        if line.startswith(b"]"):
            return
        if line != b"\n":
            yield _exported(api, line)
    raise CommandError("unreachable", f"{api.url} ended the listing before its end")


def _exported(api: Api, line: bytes) -> bytes:
    try:
        item = json.loads(line.rstrip(b",\n"))
    except ValueError:
        raise _not_a_listing(api) from None
    return json.dumps(item, ensure_ascii=False).encode() + b"\n"


def _not_a_listing(api: Api) -> CommandError:
    why = "it is not a listing of keys; is it a node of this version of txvbcast?"
    return CommandError("not-understood", f"the answer of {api.url} is not understood: {why}")


# --- in --------------------------------------------------------------------------------------------


def read_key_lines(name: str) -> list[KeyLine]:
    """All lines of a file (``-``: of stdin) that are not blank.

    :raises click.UsageError: it cannot be read.
    :raises CommandError: there are lines that do not say a key and its value.
    """
    found: list[KeyLine] = []
    problems: list[str] = []
    try:
        with _opened(name) as file:
            for number, line in enumerate(_lines(file), 1):
                text = line.removeprefix(codecs.BOM_UTF8).strip()  # files that were put together have it inside, too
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
        raise click.UsageError("the keys are to come from stdin, which is closed")
    return nullcontext(sys.stdin.buffer)


def _lines(file: IO[bytes]) -> Iterable[bytes]:
    first = file.readline()
    if not first.startswith(_UTF16):
        return chain([first], file)
    try:
        return (first + file.read()).decode("utf-16").encode().split(b"\n")
    except UnicodeDecodeError as error:
        raise click.UsageError(f"the file begins as UTF-16 and is not: {error.reason}; save it as UTF-8") from error


def _bad_lines(name: str, problems: list[str]) -> CommandError:
    told = problems[:TOLD_MAX]
    more = len(problems) - len(told)
    where = "stdin" if name == "-" else name
    head = f"{where}: nothing was changed, because not every line is a JSON object with a key and its value"
    rest = [f"and {more} more"] if more else []
    return CommandError("bad-request", "\n".join([head, *told, *rest]), {"bad_lines": len(problems)}, ExitCode.USAGE)


def _key_and_value(text: bytes) -> tuple[str, bytes]:
    """What a line says.

    :raises ValueError: it is not a line of an export.
    """
    document = _object(text)
    key = document.get("key")
    if not isinstance(key, str):
        raise ValueError(f'"key" must be text, got {_shown(key)}' if "key" in document else 'there is no "key"')
    value = _value(document)
    put_payload(key, value)  # the rules for keys are the store's own
    return key, value


def _object(text: bytes) -> dict[str, Any]:
    try:
        document = json.loads(text.decode(), object_pairs_hook=_once)
    except UnicodeDecodeError as error:
        raise ValueError(f"it is not UTF-8: byte {error.start + 1} is 0x{text[error.start]:02x}") from None
    except json.JSONDecodeError as error:
        raise ValueError(f"it is not JSON: {error.msg} at character {error.pos + 1}") from None
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    if not isinstance(document, dict):
        raise ValueError(f"expected a JSON object, got {_shown(document)}")
    return document


def _once(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        names = [name for name, _ in pairs]
        raise ValueError(f"{_shown(next(name for name in names if names.count(name) > 1))} is given twice")
    return found


def _value(document: Mapping[str, Any]) -> bytes:
    """The value, as text or as base64; null is what programs write for a field that is not there."""
    text, encoded = document.get("value"), document.get("value_b64")
    if (text is None) == (encoded is None):
        raise ValueError('expected exactly one of "value" (text) and "value_b64" (base64)')
    name, given = ("value", text) if encoded is None else ("value_b64", encoded)
    if not isinstance(given, str):
        raise ValueError(f'"{name}" must be text, got {_shown(given)}')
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
        raise ValueError(f'"value" is not text: character {error.start + 1} is half a surrogate pair') from None


def _shown(found: object) -> str:
    """``found`` as JSON, and not all of it."""
    text = json.dumps(found)
    return text if len(text) <= 40 else f"{text[:37]}..."
