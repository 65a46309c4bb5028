"""Validate the arguments of API calls before they are sent, so that the receiver can always decode them.

In each function, ``name`` is the argument's name for the error message, and ``given`` is its value.
"""

import math
import operator
from collections.abc import Iterable, Mapping, Sequence
from reprlib import repr as shortened
from typing import Final

import msgspec

from txvbcast.config.units import DURATION_S_MAX
from txvbcast.wire.messages import INT64_MAX, Label, Mode

#: The maximum size of a request ID from an application that embeds the node, in bytes.
SESSION_BYTES_MAX: Final = 1 << 16

_BYTES_LIKE = (bytes, bytearray, memoryview)
_ONLY_BYTES = {bytes}

_encoder = msgspec.msgpack.Encoder()
_labels = msgspec.msgpack.Decoder(tuple[Label, ...])


def _wrong_type(name: str, wanted: str, given: object) -> TypeError:
    return TypeError(f"{name} must be {wanted}, got {type(given).__name__}: {shortened(given)}")


def text(name: str, given: object) -> str:
    """Return ``given`` as a plain str that can be encoded as UTF-8.

    :raises TypeError: the value is not a str.
    :raises ValueError: the value contains a lone surrogate.
    """
    if not isinstance(given, str):
        raise _wrong_type(name, "a str", given)
    try:
        given.encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"{name} must be encodable as UTF-8: {error.reason}") from error
    return str.__str__(given)  # converts a subclass to str


def data(name: str, given: object) -> bytes:
    """Return ``given`` as bytes. A bytearray or memoryview is copied.

    :raises TypeError: the value is not bytes, a bytearray or a memoryview.
    """
    if not isinstance(given, _BYTES_LIKE):
        raise _wrong_type(name, "bytes", given)
    return bytes(given)


def many_data(name: str, given: object) -> tuple[bytes, ...]:
    """Validate each item of a sequence with :func:`data`, and return the results as a tuple.

    :raises TypeError: the value is not a sequence, or an item has the wrong type.
    """
    many = _sequence(name, "bytes", given)
    if set(map(type, many)) <= _ONLY_BYTES:
        return many  # type: ignore[return-value]
    return tuple([data(f"{name}[{index}]", each) for index, each in enumerate(many)])


def many_texts(name: str, given: object) -> tuple[str, ...]:
    """Validate each item of a sequence with :func:`text`, and return the results as a tuple.

    :raises TypeError: the value is not a sequence, or an item is not a str.
    :raises ValueError: an item contains a lone surrogate.
    """
    return tuple([text(f"{name}[{index}]", each) for index, each in enumerate(_sequence(name, "str", given))])


def _sequence(name: str, of: str, given: object) -> tuple[object, ...]:
    if isinstance(given, (str, *_BYTES_LIKE)) or not isinstance(given, Iterable):
        raise _wrong_type(name, f"a sequence of {of}", given)
    return tuple(given)


def mapping(name: str, given: object) -> Mapping[str, object]:
    """Return ``given`` after checking that it is a mapping.

    :raises TypeError: the value is not a mapping.
    """
    if not isinstance(given, Mapping):
        raise _wrong_type(name, "a mapping", given)
    return given


def seconds(name: str, given: object) -> float:
    """Return ``given`` as a positive number of seconds, of at most one year.

    :raises TypeError: the value is not a number.
    :raises ValueError: the value is not positive, or is too large.
    """
    value = _number_of_seconds(name, given)
    if not value > 0:  # also rejects NaN
        raise ValueError(f"{name} must be positive, got {given}")
    if value > DURATION_S_MAX:
        raise ValueError(f"{name} must be at most {DURATION_S_MAX:.0f} s, got {given}")
    return value


def wait(name: str, given: object) -> float:
    """Return ``given`` as a time to wait in seconds, clamped to the range from 0 to one year.

    :raises TypeError: the value is not a number.
    :raises ValueError: the value is NaN.
    """
    value = _number_of_seconds(name, given)
    if math.isnan(value):
        raise ValueError(f"{name} must be a number of seconds, got {given}")
    return min(max(0.0, value), DURATION_S_MAX)


def _number_of_seconds(name: str, given: object) -> float:
    if not hasattr(given, "__float__"):  # isinstance(given, SupportsFloat) takes ten times as long
        raise _wrong_type(name, "a number of seconds", given)
    try:
        return float(given)
    except OverflowError:
        raise ValueError(f"{name} must be at most {DURATION_S_MAX:.0f} s, got a number too large for a float") from None


def whole_number(name: str, given: object) -> int:
    """Return ``given`` as an int.

    :raises TypeError: the value is not an integer.
    """
    if not hasattr(given, "__index__"):
        raise _wrong_type(name, "an integer", given)
    return int(operator.index(given))


def count(name: str, given: object) -> int:
    """Return ``given`` as an int from 0 to INT64_MAX.

    :raises TypeError: the value is not an integer.
    :raises ValueError: the value is negative, or too large.
    """
    value = whole_number(name, given)
    if not 0 <= value <= INT64_MAX:
        raise ValueError(f"{name} must be from 0 to {INT64_MAX}, got {value}")
    return value


def mode(given: object) -> Mode:
    """Convert ``given``, a :class:`Mode` or the name of one, to a :class:`Mode`.

    :raises TypeError: the value is neither a str nor a Mode.
    :raises ValueError: no mode has that name.
    """
    if isinstance(given, Mode):
        return given
    if not isinstance(given, str):
        raise _wrong_type("mode", "a str", given)
    try:
        return Mode(given)
    except ValueError:
        names = ", ".join(each.value for each in Mode)
        raise ValueError(f"{shortened(given)} is not a mode; valid modes: {names}") from None


def required_mode(manager: object) -> Mode:
    """Return the weakest mode that a resource manager accepts, from its optional attribute ``required_mode``.

    :raises TypeError, ValueError: as for :func:`mode`.
    """
    try:
        return mode(getattr(manager, "required_mode", Mode.BROADCAST))
    except (TypeError, ValueError) as error:
        raise type(error)(f"required_mode of resource manager {getattr(manager, 'name', '')}: {error}") from None


def labels(given: Sequence[Label]) -> tuple[Label, ...]:
    """Return ``given`` as a tuple of labels, after checking that they can be encoded and decoded again.

    :raises TypeError: an item is not a valid :class:`Label`.
    :raises ValueError: a string cannot be encoded, or a request ID is too long.
    """
    many = tuple(given)
    try:
        found = _labels.decode(_encoder.encode(many))
    except (msgspec.ValidationError, OverflowError, TypeError) as error:
        raise TypeError(f"labels must be Label objects with valid fields: {error}") from error
    longest = max((len(label.session.encode()) for label in found if label.session is not None), default=0)
    if longest > SESSION_BYTES_MAX:
        raise ValueError(f"request ID must be at most {SESSION_BYTES_MAX} bytes, got {longest}")
    return found
