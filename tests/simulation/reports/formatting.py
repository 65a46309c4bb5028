"""Format protocol messages and log entries as single lines of text."""

import enum
import re
from functools import singledispatch

import msgspec
from msgspec import UNSET

from txvbcast.core.base import epochs
from txvbcast.wire.messages import (
    NEW_DISK,
    Committed,
    Entry,
    Flight,
    FlightId,
    MemberRow,
    MembersEntry,
    Message,
    Order,
    Refusal,
    Run,
    StandingEntry,
)

#: Fields that hold an epoch.
_EPOCHS = ("epoch", "log_epoch", "of_epoch", "promised")
#: Fields that identify a message among others of its type, in order of preference.
_NAMING = ("flight", "id", "seq", "first", "member", "nonce", "epoch")
#: Fields that are not useful to a human reader.
_HIDDEN = ("table_digest",)
#: Pattern of a simulated node's initial disk ID, which is omitted from the output.
_FIRST_DISK = re.compile(rf"({NEW_DISK}|disk-)\d+")
#: Maximum number of tuple elements to show. The rest are only counted.
_SHOWN_MAX = 4


def message_text(message: Message) -> str:
    """Format a message with all fields that are set, such as ``Order epoch 2.1, seq 17, ...``."""
    return f"{type(message).__name__} {fields_text(message)}".rstrip()


def short_text(message: Message) -> str:
    """Format a message as its type and one identifying field, such as ``Order 17``."""
    name = next((each for each in _NAMING if getattr(message, each, None) is not None), "")
    if isinstance(message, Committed):
        name = "committed"
    elif isinstance(message, Order):
        name = "seq"
    if not name:
        return type(message).__name__
    value = getattr(message, name)
    if isinstance(value, Flight):
        value = value.id
    return f"{type(message).__name__} {epochs.text(value) if name in _EPOCHS else _text(value)}"


def fields_text(message: msgspec.Struct) -> str:
    """Format the fields of a message as a list of names and values, omitting empty ones."""
    parts = []
    for name in message.__struct_fields__:
        value = getattr(message, name)
        if name in _HIDDEN or value in (None, UNSET, "", ()) or value is False:
            continue
        if name == "disk_id" and _FIRST_DISK.fullmatch(value):
            continue
        parts.append(f"{name} {epochs.text(value) if name in _EPOCHS else _text(value)}")
    return ", ".join(parts)


@singledispatch
def _text(value: object) -> str:
    return fields_text(value) if isinstance(value, msgspec.Struct) else str(value)


@_text.register
def _(value: enum.Enum) -> str:
    return str(value.value)


@_text.register
def _(value: tuple) -> str:  # type: ignore[type-arg]
    more = [f"{len(value) - _SHOWN_MAX} more"] if len(value) > _SHOWN_MAX else []
    return f"[{', '.join([*map(_text, value[:_SHOWN_MAX]), *more])}]"


@_text.register
def _(value: FlightId) -> str:
    return f"{value.origin}.{value.incarnation}.{value.number}"


@_text.register
def _(value: Flight) -> str:
    payloads = [item.decode(errors="replace") for item in value.items[:_SHOWN_MAX]]
    more = [f"{len(value.items) - _SHOWN_MAX} more"] if len(value.items) > _SHOWN_MAX else []
    return f"{_text(value.id)} {value.mode.value} [{', '.join([*payloads, *more])}]"


@_text.register
def _(value: StandingEntry) -> str:
    voter = "" if value.voter else ", no voter"
    return f"node {value.node_id} {value.standing.value}{voter}{f' ({value.reason})' if value.reason else ''}"


@_text.register
def _(value: MemberRow) -> str:
    voter = "" if value.voter else ", no voter"
    return f"node {value.node_id} {value.standing.value}{voter} with {value.disk_id or 'any disk'}"


@_text.register
def _(value: MembersEntry) -> str:
    return f"{'; '.join([*map(_text, value.rows), value.reason])}"


@_text.register
def _(value: Entry) -> str:
    return f"{value.seq} = {_text(value.flight or value.standing or value.members)}"


@_text.register
def _(value: Run) -> str:
    return f"{epochs.text(value.epoch)} from {value.first}"


@_text.register
def _(value: Refusal) -> str:
    return f"item {value.index}: {value.reason}"


def entry_text(entry: Entry) -> str:
    """Format a log entry, such as ``17 = 1.1.5 2pc [k0=3.1]``."""
    return _text(entry)
