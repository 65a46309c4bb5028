"""Mutate MessagePack bodies, either byte by byte or value by value."""

import enum
import math
import re
from collections.abc import Callable, Hashable, Iterable
from random import Random
from typing import Any, Final

import msgspec

from tests import fuzz
from tests.wire import samples as wire_samples
from txvbcast.wire.bodies import encode
from txvbcast.wire.client_messages import CLIENT_OPCODES, ClientMessage
from txvbcast.wire.messages import OPCODES, Message

#: The fuzzer's byte-level mutator. It takes the input and the maximum size of the result.
Blind = Callable[[bytes, int], bytes]

_CLASSES: Final[dict[int, type]] = {**OPCODES, **CLIENT_OPCODES}
_FIELDS: Final = {cls: cls.__struct_fields__ for cls in _CLASSES.values()}

#: Matches the type and field names in a decoder's error message.
_REASON: Final = re.compile(r"`[^`]*`")
REASON_CHARS_MAX: Final = 120

_ODD: Final[tuple[Any, ...]] = (
    0, 1, -1, 127, 128, 65535, 65536, 2**31, 2**32, 2**53 + 1, 2**63 - 1, 2**63, 2**64 - 1, -(2**63),
    None, True, False, 1.5, math.nan, math.inf,
    "", "a", "\0", "\n", "\x1b[2J", "\u202e", "e\u0301", "\xe9", "\U0001f600", "x" * 300, "normal", "2pc", "silence",
    b"", b"\xff", b"\0" * 300,
    [], [0], [None] * 20, {}, {"": None}, {"id": 1},
)  # fmt: skip


def messages() -> dict[str, Message]:
    """Return samples of each peer message type: typical, all fields at their minimum, and all at their maximum."""
    return {**wire_samples.TYPICAL, **_extremes(OPCODES.values())}


def client_messages() -> dict[str, ClientMessage]:
    """Return typical, minimum and maximum samples of each client protocol message type."""
    return {**wire_samples.CLIENT_TYPICAL, **_extremes(CLIENT_OPCODES.values())}


def _extremes(classes: Iterable[type]) -> dict[str, Any]:
    return {
        f"{cls.__name__}.{name}": wire_samples.extreme(cls, greatest)
        for cls in classes
        for name, greatest in (("min", False), ("max", True))
    }


def good(number: int, rng: Random) -> bytes:
    """Return a valid body for the message type ``number``."""
    return rng.choice(_GOOD[number])


_SAMPLES: Final = (*messages().values(), *client_messages().values())
_GOOD: Final = {
    number: [encode(message) for message in _SAMPLES if type(message) is cls] for number, cls in _CLASSES.items()
}


def report_kinds(message: Message | ClientMessage) -> None:
    """Report the kind of value in each field of ``message`` to the fuzzer."""
    cls = type(message)
    for name in _FIELDS[cls]:
        fuzz.reached((cls, name, _kind(getattr(message, name))))


def report_rejection(cls: type, error: str) -> None:
    """Report to the fuzzer which field of a ``cls`` was invalid and why, based on the decoder's error message."""
    fuzz.reached((cls, *_REASON.findall(error[:REASON_CHARS_MAX])))


def _kind(value: object) -> Hashable:
    """Classify a value by its approximate size, or by its type."""
    if isinstance(value, int):
        return value.bit_length() // 8
    if isinstance(value, str | bytes | tuple):
        return len(value).bit_length()
    return (type(value), value if isinstance(value, enum.Enum) else None)


def changed(body: bytes, bytes_max: int, rng: Random, blind: Blind) -> bytes:
    """Mutate a body, usually keeping it valid MessagePack with values of the same types."""
    if rng.random() < 0.25:
        return blind(body, bytes_max)
    try:
        value = msgspec.msgpack.decode(body)
        other = msgspec.msgpack.encode(_changed_value(value, rng))
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError, TypeError, OverflowError:
        return blind(body, bytes_max)
    return other if len(other) <= bytes_max else body


def _changed_value(value: Any, rng: Random) -> Any:
    """Return ``value`` with one nested value replaced, removed, duplicated or added."""
    if isinstance(value, dict) and value and rng.random() < 0.9:
        return _changed_map(value, rng)
    if isinstance(value, list) and value and rng.random() < 0.9:
        return _changed_list(value, rng)
    if type(value) is int and rng.random() < 0.3:
        return value + rng.choice((-1, 1, 256, -256))
    alike = [odd for odd in _ODD if type(odd) is type(value)]
    return rng.choice(alike if alike and rng.random() < 0.9 else _ODD)


def _changed_map(fields: dict[Any, Any], rng: Random) -> dict[Any, Any]:
    name = rng.choice(list(fields))
    what = rng.random()
    if what < 0.1:
        return {key: value for key, value in fields.items() if key != name}
    if what < 0.2:
        return {**fields, f"{name}2": fields[name]}
    return {**fields, name: _changed_value(fields[name], rng)}


def _changed_list(items: list[Any], rng: Random) -> list[Any]:
    at = rng.randrange(len(items))
    what = rng.random()
    if what < 0.1:
        return items[:at] + items[at + 1 :]
    if what < 0.2:
        return items[:at] + items[at : at + 1] + items[at:]
    return [*items[:at], _changed_value(items[at], rng), *items[at + 1 :]]
