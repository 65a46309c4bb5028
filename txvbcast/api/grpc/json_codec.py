"""Messages as JSON, as the protocol has it: 64-bit integers are strings, bytes are base64, defaults are left out."""

from __future__ import annotations

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any, Final

import msgspec
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from txvbcast.api.grpc.calls import CallError, Code

#: How deeply messages may be nested, as in their binary form.
DEPTH_MAX: Final = 100

#: How much of a client's own words is quoted.
_EXCERPT_CHARS_MAX: Final = 80

_LONG_INTEGERS: Final = (FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_UINT64)
_INTEGERS: Final = (*_LONG_INTEGERS, FieldDescriptor.TYPE_UINT32)
_INTEGER: Final = re.compile("-?[0-9]+")
_decoder = json.JSONDecoder()


def encode(message: Any) -> bytes:
    """``message`` as JSON."""
    return msgspec.json.encode(_document(message))


def merged(parts: Sequence[bytes]) -> bytes:
    """One message of its parts, as :class:`~txvbcast.api.grpc.calls.ChunkedResponse` describes them."""
    lists, rest = [part for part in parts[:-1] if part != b"{}"], parts[-1]
    if not lists:
        return rest
    begin = lists[0].index(b"[") + 1
    pieces: list[bytes | memoryview] = [lists[0][:begin]]
    for part in lists:
        pieces += memoryview(part)[begin:-2], b","
    return b"".join([*pieces[:-1], b"],", rest[1:]])


def decode_all(message_type: Any, body: bytes) -> Iterator[Any]:
    """The messages in ``body``, which may hold several documents.  An empty one holds none; null is empty, too.

    :raises CallError: the next one cannot be understood; nobody looks at what is behind the last that is taken.
    """
    try:
        text = body.decode()
        at = _next(text, 0)
        while at < len(text):
            document, end = _decoder.raw_decode(text, at)
            yield _message(message_type, {} if document is None else document)
            at = _next(text, end)
    except RecursionError:
        raise _refusal("the JSON document is nested too deeply") from None
    except ValueError as error:
        raise _refusal(f"the body is not JSON: {error}") from None


def _message(message_type: Any, document: Any) -> Any:
    arguments = _arguments(message_type.DESCRIPTOR, document, 0)
    try:
        return message_type(**arguments)
    except ValueError as error:  # an integer out of range, or a choice that there is not
        raise _refusal(f"{message_type.__name__}: {error}") from None


def _next(text: str, at: int) -> int:
    """Where the next document begins."""
    while at < len(text) and text[at] in " \t\r\n":
        at += 1
    return at


def _refusal(words: str) -> CallError:
    return CallError(Code.INVALID_ARGUMENT, words)


# --- from messages -----------------------------------------------------------------------


def _document(message: Any) -> dict[str, Any]:
    document = {}
    for field, value in message.ListFields():
        name, write = _writer(field)
        document[name] = write(value)
    return document


@cache
def _writer(field: FieldDescriptor) -> tuple[str, Callable[[Any], Any]]:
    """The name of a field, and what makes JSON of its values."""
    one = _writer_of_one(field)
    return field.name, (lambda values: [one(value) for value in values]) if field.is_repeated else one


def _writer_of_one(field: FieldDescriptor) -> Callable[[Any], Any]:
    if field.message_type is not None:
        return _document
    if field.type == FieldDescriptor.TYPE_BYTES:
        return lambda value: b64encode(value).decode()
    if field.type in _LONG_INTEGERS:
        return str
    if field.enum_type is not None:
        names = {value.number: value.name for value in field.enum_type.values}
        return lambda number: names.get(number, number)
    return lambda value: value


# --- to messages -------------------------------------------------------------------------


def _arguments(kind: Descriptor, document: Any, depth: int) -> dict[str, Any]:
    """What makes the message of that kind that is in ``document``.

    :raises CallError: it is none.
    """
    if not isinstance(document, dict):
        raise _refusal(f"{kind.name} is a JSON object, not {_excerpt(document)}")
    if depth > DEPTH_MAX:
        raise _refusal(f"messages are nested more than {DEPTH_MAX} deep")
    fields = _fields(kind)
    return {
        fields[name].name: _value(fields[name], value, depth)
        for name, value in document.items()
        if name in fields and value is not None
    }


@cache
def _fields(kind: Descriptor) -> dict[str, FieldDescriptor]:
    """The fields of a message, by either of their names: ``range_end`` and ``rangeEnd``."""
    return {name: field for field in kind.fields for name in (field.name, field.camelcase_name)}


def _value(field: FieldDescriptor, value: Any, depth: int) -> Any:
    if not field.is_repeated:
        return _one_value(field, value, depth)
    if not isinstance(value, list):
        raise _refusal(f"{field.name}: a JSON array is expected, not {_excerpt(value)}")
    return [_one_value(field, each, depth) for each in value]


def _one_value(field: FieldDescriptor, value: Any, depth: int) -> Any:
    if field.message_type is not None:
        return _arguments(field.message_type, value, depth + 1)
    wanted, types, read = _READERS[field.type]
    if type(value) in types:
        try:
            return read(value)
        except ValueError:
            pass
    raise _refusal(f"{field.name}: {wanted} is expected, not {_excerpt(value)}")


def _integer(value: int | str) -> int:
    if isinstance(value, str) and not _INTEGER.fullmatch(value):
        raise ValueError
    return int(value)


def _bytes(text: str) -> bytes:
    """What is in base64, which may be cut into lines."""
    return b64decode(text.replace("\n", "").replace("\r", ""), validate=True)


def _excerpt(value: Any) -> str:
    """The beginning of ``value``, for people."""
    text = json.dumps(value)
    return text if len(text) <= _EXCERPT_CHARS_MAX else f"{text[:_EXCERPT_CHARS_MAX]}..."


#: For each type: what is expected, the types of JSON that it may have there, and what reads them.
_READERS: Final[dict[int, tuple[str, tuple[type, ...], Callable[[Any], Any]]]] = {
    FieldDescriptor.TYPE_BOOL: ("true or false", (bool,), bool),
    FieldDescriptor.TYPE_BYTES: ("base64", (str,), _bytes),
    FieldDescriptor.TYPE_ENUM: ("the name or number of a choice", (str, int), lambda value: value),
    FieldDescriptor.TYPE_STRING: ("a text", (str,), str),
    **dict.fromkeys(_INTEGERS, ("an integer", (int, str), _integer)),
}
