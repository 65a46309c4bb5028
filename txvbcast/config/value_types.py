"""The types of value that a setting can have.

A type only describes its values, so that the protocol core can import the settings without the YAML loader.
:mod:`txvbcast.config.file` parses each type, and :mod:`txvbcast.config.validation` checks it.
"""

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import attrs

from txvbcast.config.units import DURATION_S_MAX, format_duration, format_size


class ValueType[T]:
    """The type of a setting whose Python value is a ``T``."""

    def describe(self) -> str:
        """Return the type's name in the configuration reference."""
        raise NotImplementedError

    def to_yaml(self, value: Any) -> object:
        """Convert a value to the plain data that a configuration file would contain."""
        return value


@attrs.frozen(eq=False)
class Scalar[T](ValueType[T]):
    """A single value.

    :ivar minimum: the lower limit of a setting that declares none.
    :ivar maximum: the upper limit of a setting that declares none.
    """

    name: str
    formatted: Callable[[Any], object] = str
    minimum: float | None = None
    maximum: float | None = None

    def describe(self) -> str:
        return self.name

    def to_yaml(self, value: Any) -> object:
        return self.formatted(value)

    def show(self, value: float) -> str:
        """Format a number of this type for a message."""
        plain = self.formatted(value)
        return f"{plain:g}" if isinstance(plain, float) else str(plain)


@attrs.frozen(eq=False)
class Choice(ValueType[str]):
    """One of a fixed set of strings.

    :ivar noun: the word for a value, if there are too many values to list in the reference.
    """

    names: tuple[str, ...]
    noun: str = ""

    def describe(self) -> str:
        return self.noun or ", ".join(self.names)


@attrs.frozen(eq=False)
class ListOf[T](ValueType[tuple[T, ...]]):
    """A list, which is a tuple in Python."""

    item: ValueType[T]

    def describe(self) -> str:
        return f"list of {self.item.describe()}s" if isinstance(self.item, Scalar) else "list"

    def to_yaml(self, value: Any) -> object:
        return [self.item.to_yaml(each) for each in value]


@attrs.frozen(eq=False)
class OneOrMore(ValueType[tuple[str, ...]]):
    """One choice, or a list of at least one. It is a tuple in Python."""

    item: Choice
    name: str

    def describe(self) -> str:
        return self.name

    def to_yaml(self, value: Any) -> object:
        return list(value)


@attrs.frozen(eq=False)
class OneOrList[T](ValueType[T | tuple[T, ...]]):
    """One value, or a list of at least one. Only several values are a tuple in Python."""

    item: Scalar[T]

    def describe(self) -> str:
        return f"{self.item.describe()}, or a list of them"

    def to_yaml(self, value: Any) -> object:
        return (ListOf(self.item) if isinstance(value, tuple) else self.item).to_yaml(value)


@attrs.frozen(eq=False)
class MapOf[T](ValueType[Mapping[str, T]]):
    """A mapping with keys that the user chooses.

    :ivar noun: the word for a key in error messages.
    :ivar names: the allowed keys, or None to allow any.
    :ivar form: the pattern that each key must match, and its description for error messages.
    """

    item: ValueType[T]
    noun: str
    names: tuple[str, ...] | None = None
    form: tuple[re.Pattern[str], str] | None = None

    def describe(self) -> str:
        return f"mapping from {self.noun} to {self.item.describe()}"

    def to_yaml(self, value: Any) -> object:
        return {name: self.item.to_yaml(each) for name, each in value.items()}


BOOLEAN: Final = Scalar[bool]("boolean", bool)
WHOLE: Final = Scalar[int]("whole number", int)
NUMBER: Final = Scalar[float]("number", float)
#: A size in bytes.
SIZE: Final = Scalar[int]("size", format_size, 0)
#: A duration in seconds.
DURATION: Final = Scalar[float]("duration", format_duration, 0, DURATION_S_MAX)
#: A duration in seconds, for which ``off`` means 0.
INTERVAL: Final = Scalar[float]("duration, or `off`", format_duration, 0, DURATION_S_MAX)
TEXT: Final = Scalar[str]("string")
#: A string that follows the rule of :func:`txvbcast.config.names.check_name`.
NAME: Final = Scalar[str]("string")
PATTERN: Final = Scalar[str]("regular expression")
#: Paths. A relative path is resolved against the directory of the configuration file.
FILE: Final = Scalar[Path]("path")
DIRECTORY: Final = Scalar[Path]("path")
#: A path, for which ``false`` means None.
FILE_OR_FALSE: Final = Scalar[Path]("path, or `false`")
#: An :class:`~txvbcast.config.Address`.
ADDRESS: Final = Scalar[Any]("HOST:PORT")
#: A node ID, for which ``self`` means this node's.
MEMBER: Final = Scalar[int]("node ID, or `self`", int)
#: The options of a plugin, which validates them itself.
OPTIONS: Final = Scalar[Mapping[str, object]]("mapping", dict)
#: A program and its arguments.
COMMAND: Final = ListOf(TEXT)
