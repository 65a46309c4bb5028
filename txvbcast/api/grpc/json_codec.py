"""The protobuf JSON mapping: 64-bit integers are strings, bytes are base64, and default values are omitted."""

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any, Final

import msgspec
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from txvbcast.api.grpc.calls import ITEMS_MAX, TOO_MANY_OPERATIONS, CallError, Code
from txvbcast.runtime.steps import Steps
from txvbcast.wire.kv_operations import OPERATIONS_MAX

#: The maximum nesting depth of messages, the same as for protobuf's binary encoding.
DEPTH_MAX: Final = 100

#: How much of a client's input is quoted in an error message.
_EXCERPT_CHARS_MAX: Final = 80

_LONG_INTEGERS: Final = (FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_UINT64)
_INTEGERS: Final = (*_LONG_INTEGERS, FieldDescriptor.TYPE_UINT32)
#: The number of items of a list that are encoded in one step.
STEP_ITEMS: Final = 500

_INTEGER: Final = re.compile("-?[0-9]+")
_NOT_WHITESPACE: Final = re.compile(r"[^ \t\r\n]")


def encode(message: Any) -> bytes:
    """Encode a protobuf message as JSON."""
    return msgspec.json.encode(_to_json(message))


def encode_in_steps(message: Any) -> Steps[bytes]:
    """Return the same bytes as :func:`encode`, with pauses within long lists at any depth."""
    output: list[bytes] = []
    yield from _write_in_steps(message, output)
    return b"".join(output)


def _write_in_steps(message: Any, output: list[bytes]) -> Steps[None]:
    output.append(b"{")
    for number, (field, value) in enumerate(message.ListFields()):
        name, write = _writer(field)
        output.append(b'%b"%b":' % (b"," if number else b"", name.encode()))
        if field.message_type is None:
            output.append(msgspec.json.encode(write(value)))
        elif not field.is_repeated:
            yield from _write_in_steps(value, output)
        else:
            is_nested = any(each.message_type is not None for each in field.message_type.fields)
            for begin in range(0, len(value), 1 if is_nested else STEP_ITEMS):
                output.append(b"," if begin else b"[")
                if begin:
                    yield
                if is_nested:
                    yield from _write_in_steps(value[begin], output)
                else:
                    output.append(msgspec.json.encode(write(value[begin : begin + STEP_ITEMS]))[1:-1])
            output.append(b"]")
    output.append(b"}")


def merged(chunks: Sequence[bytes]) -> bytes:
    """Merge the JSON-encoded chunks of a :class:`~txvbcast.api.grpc.calls.ChunkedResponse` into one JSON object."""
    return b"".join(merged_parts(chunks))


def merged_parts(chunks: Sequence[bytes]) -> list[bytes | memoryview]:
    """Return the consecutive parts of :func:`merged`, without copying the lists."""
    lists, rest = [chunk for chunk in chunks[:-1] if chunk != b"{}"], chunks[-1]
    if not lists:
        return [rest]
    begin = lists[0].index(b"[") + 1
    output: list[bytes | memoryview] = [lists[0][:begin]]
    for chunk in lists:
        output += memoryview(chunk)[begin:-2], b","
    return [*output[:-1], b"],", memoryview(rest)[1:]]


class _ItemCount:
    """Limits the objects of a body while it is parsed, and its messages and list items before they are converted."""

    def __init__(self, kind: Descriptor, txn_ops_max: int) -> None:
        self._txn_ops_max = txn_ops_max
        self._is_txn = kind.name == "TxnRequest"
        self._items = self._objects = 0

    def on_object(self, document: dict[str, Any]) -> dict[str, Any]:
        self._objects += 1
        if self._objects > 2 * ITEMS_MAX:  # an item is an object that wraps another
            raise self._error()
        return document

    def add(self, count: int) -> None:
        self._items += count
        if self._items > ITEMS_MAX or self._is_txn and count > self._txn_ops_max:
            raise self._error()

    def _error(self) -> CallError:
        if self._is_txn:
            return TOO_MANY_OPERATIONS.error()
        reason = f"the body has more than {ITEMS_MAX} messages and list items; send several requests"
        return CallError(Code.RESOURCE_EXHAUSTED, reason)


def decode_all(message_type: Any, body: bytes, txn_ops_max: int = OPERATIONS_MAX) -> Iterator[Any]:
    """Lazily decode the concatenated JSON values in ``body`` into messages.

    An empty body yields nothing, and ``null`` yields an empty message. Input after the last message that the caller
    consumes is not parsed.

    :raises CallError: if the next value is invalid, or if there are too many messages or list items.
    """
    try:
        text, items = body.decode(), _ItemCount(message_type.DESCRIPTOR, txn_ops_max)
        decoder = json.JSONDecoder(object_hook=items.on_object)
        at = _skip_whitespace(text, 0)
        while at < len(text):
            document, end = decoder.raw_decode(text, at)
            yield _message(message_type, {} if document is None else document, items)
            at = _skip_whitespace(text, end)
    except RecursionError:
        raise _invalid("the JSON document is nested too deeply") from None
    except ValueError as error:
        raise _invalid(f"the body is not JSON: {error}") from None


def _message(message_type: Any, document: Any, items: _ItemCount) -> Any:
    items.add(1)
    arguments = _arguments(message_type.DESCRIPTOR, document, 0, items)
    try:
        return message_type(**arguments)
    except ValueError as error:  # an integer out of range, or an unknown enum name
        raise _invalid(f"{message_type.__name__}: {error}") from None


def _skip_whitespace(text: str, at: int) -> int:
    """Skip whitespace, and return the offset of the next JSON value."""
    found = _NOT_WHITESPACE.search(text, at)
    return found.start() if found else len(text)


def _invalid(message: str) -> CallError:
    return CallError(Code.INVALID_ARGUMENT, message)


# --- encoding -----------------------------------------------------------------------------


def _to_json(message: Any) -> dict[str, Any]:
    document = {}
    for field, value in message.ListFields():
        name, write = _writer(field)
        document[name] = write(value)
    return document


@cache
def _writer(field: FieldDescriptor) -> tuple[str, Callable[[Any], Any]]:
    """Return a field's name, and a function that converts its value to JSON."""
    one = _writer_of_one(field)
    return field.name, (lambda values: [one(value) for value in values]) if field.is_repeated else one


def _writer_of_one(field: FieldDescriptor) -> Callable[[Any], Any]:
    if field.message_type is not None:
        return _to_json
    if field.type == FieldDescriptor.TYPE_BYTES:
        return lambda value: b64encode(value).decode()
    if field.type in _LONG_INTEGERS:
        return str
    if field.enum_type is not None:
        names = {value.number: value.name for value in field.enum_type.values}
        return lambda number: names.get(number, number)
    return lambda value: value


# --- decoding -----------------------------------------------------------------------------


def _arguments(kind: Descriptor, document: Any, depth: int, items: _ItemCount) -> dict[str, Any]:
    """Convert a JSON object to constructor arguments for the message type ``kind``.

    :raises CallError: if the value does not match the message type.
    """
    if not isinstance(document, dict):
        raise _invalid(f"{kind.name} must be a JSON object, not {_excerpt(document)}")
    if depth > DEPTH_MAX:
        raise _invalid(f"messages are nested more than {DEPTH_MAX} levels deep")
    fields = _fields(kind)
    return {
        fields[name].name: _value(fields[name], value, depth, items)
        for name, value in document.items()
        if name in fields and value is not None
    }


@cache
def _fields(kind: Descriptor) -> dict[str, FieldDescriptor]:
    """Return a message's fields, indexed by both of their names, such as ``range_end`` and ``rangeEnd``."""
    return {name: field for field in kind.fields for name in (field.name, field.camelcase_name)}


def _value(field: FieldDescriptor, value: Any, depth: int, items: _ItemCount) -> Any:
    if not field.is_repeated:
        return _one_value(field, value, depth, items)
    if not isinstance(value, list):
        raise _invalid(f"{field.name}: expected a JSON array, got {_excerpt(value)}")
    items.add(len(value))
    return [_one_value(field, each, depth, items) for each in value]


def _one_value(field: FieldDescriptor, value: Any, depth: int, items: _ItemCount) -> Any:
    if field.message_type is not None:
        return _arguments(field.message_type, value, depth + 1, items)
    wanted, types, read = _READERS[field.type]
    if type(value) in types:
        try:
            return read(value)
        except ValueError:
            pass
    raise _invalid(f"{field.name}: expected {wanted}, got {_excerpt(value)}")


def _integer(value: int | str) -> int:
    if isinstance(value, str) and not _INTEGER.fullmatch(value):
        raise ValueError
    return int(value)


def _bytes(text: str) -> bytes:
    """Decode standard or URL-safe base64, with or without padding. Line breaks are ignored."""
    text = text.replace("\n", "").replace("\r", "")
    if not text.endswith("="):
        text += "=" * (-len(text) % 4)
    return b64decode(text, altchars=b"-_", validate=True)


def _excerpt(value: Any) -> str:
    """Return ``value`` as JSON, truncated for an error message."""
    text = json.dumps(value)
    return text if len(text) <= _EXCERPT_CHARS_MAX else f"{text[:_EXCERPT_CHARS_MAX]}..."


#: For each field type: its description in errors, the accepted JSON types, and the conversion function.
_READERS: Final[dict[int, tuple[str, tuple[type, ...], Callable[[Any], Any]]]] = {
    FieldDescriptor.TYPE_BOOL: ("true or false", (bool,), bool),
    FieldDescriptor.TYPE_BYTES: ("base64", (str,), _bytes),
    FieldDescriptor.TYPE_ENUM: ("an enum name or number", (str, int), lambda value: value),
    FieldDescriptor.TYPE_STRING: ("a string", (str,), str),
    **dict.fromkeys(_INTEGERS, ("an integer", (int, str), _integer)),
}
