"""Encode and decode the commands that set a key-value store's limits, alarms and first revision.

Only nodes submit these commands. They are addressed to the store's internal name (see
:data:`txvbcast.wire.labels.INTERNAL_PREFIX`), and are malformed if they are addressed to its ordinary name.
"""

from enum import StrEnum
from typing import Annotated, Union

import msgspec

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Positive = Annotated[int, msgspec.Meta(ge=1)]


class StoreLimits(msgspec.Struct, frozen=True, array_like=True):
    """The size limits of a key-value store.

    The defaults apply until the log sets other limits, so they are replicated state and must never change.

    :ivar quota_bytes: the total size of keys and values above which the store may not grow, or 0 for no quota.
    :ivar history_changes: the number of key events that the key history keeps.
    :ivar history_bytes: the size of the key history above which it keeps fewer events.
    """

    quota_bytes: _Count = 0
    history_changes: _Positive = 100_000
    history_bytes: _Positive = 256 << 20


class AlarmKind(StrEnum):
    """The kinds of alarm, which have etcd's names. NOSPACE makes the store reject puts, and CORRUPT is only listed."""

    NOSPACE = "NOSPACE"
    CORRUPT = "CORRUPT"


class Alarm(msgspec.Struct, frozen=True, array_like=True, order=True):
    """An alarm of a key-value store. It affects all nodes, whichever member it names.

    :ivar member: the ID of the member that the alarm is about, or 0.
    """

    kind: AlarmKind
    member: _Count = 0


class SetLimits(msgspec.Struct, frozen=True, array_like=True, tag="limits"):
    """Replaces the store's limits with those of the master of ``epoch``, if that master appended the command."""

    epoch: _Count
    limits: StoreLimits


class SetAlarm(msgspec.Struct, frozen=True, array_like=True, tag="alarm"):
    """Raises or clears an alarm."""

    alarm: Alarm
    is_raised: bool


class BeginStore(msgspec.Struct, frozen=True, array_like=True, tag="begin"):
    """Gives an unwritten store the master's revision. It changes nothing in a store that all nodes have always had.

    A store that is added later learns of the entries before feature level 11 only on nodes that replay them, so its
    revision can differ between nodes.

    :ivar applied: the seq as of which the master read its store. A later revision jump makes the command outdated.
    :ivar counters: the rows of the store's counter table that depend on those entries.
    """

    applied: _Count
    counters: dict[str, int]


InternalCommand = Union[SetLimits, SetAlarm, BeginStore]

#: The results of an internal command. A command is ignored if it is invalid, outdated or has nothing to clear.
APPLIED, IGNORED = b"\1", b""

_decoder: msgspec.msgpack.Decoder[InternalCommand] = msgspec.msgpack.Decoder(InternalCommand)


def encode_internal(command: InternalCommand) -> bytes:
    """Encode ``command`` as a transaction payload."""
    return msgspec.msgpack.encode(command)


def decode_internal(payload: bytes) -> InternalCommand | None:
    """Decode a payload. Return None if it is not a valid internal command."""
    try:
        return _decoder.decode(payload)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None
