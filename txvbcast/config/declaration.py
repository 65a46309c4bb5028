"""Declare a setting on the attrs field that holds its value, and list the declarations of a settings class."""

from collections.abc import Iterator, Mapping
from typing import Any, Final, cast

import attrs

from txvbcast.config.value_types import ValueType

#: The default of a setting that every file must contain.
REQUIRED: Final[Any] = object()


class Unconfigured:
    """The default of a setting for which it matters whether a configuration states it, even with the same value."""


class UnconfiguredFloat(Unconfigured, float):
    """An :class:`Unconfigured` duration or number."""


class UnconfiguredInt(Unconfigured, int):
    """An :class:`Unconfigured` whole number."""


@attrs.frozen
class Setting:
    """The declaration of one key of the configuration file.

    :ivar key: the YAML key, relative to the enclosing section. It may be dotted. If it is empty, the keys of the
        :class:`Section` in ``type`` belong to the enclosing section.
    :ivar default: the value if the file lacks the key, or :data:`REQUIRED`. None means that the setting is not set.
    :ivar doc: the description in the reference and in generated files. It is Markdown, with links relative to
        ``docs/reference/``.
    :ivar minimum: the smallest value, or the fewest items of a list or mapping.
    :ivar maximum: the largest value, or the most items.
    :ivar reloadable: whether a reload applies a change. The node must then read the value each time it is used.
    :ivar cluster_wide: whether a joining node copies the value, and ``vbcast doctor`` compares it between members.
    :ivar aliases: former names of the key, which are accepted but never suggested.
    :ivar is_obsolete: whether the key is only accepted, so that generated files omit it.
    :ivar default_doc: the reference's description of a default that is not a literal value.
    :ivar range_error: the error for a value outside the limits, if "expected at least ..." does not say enough. It may
        contain ``{minimum}``, ``{maximum}`` and ``{got}``.
    """

    key: str
    type: ValueType[Any]
    default: Any
    doc: str
    minimum: float | None = attrs.field(default=None, kw_only=True)
    maximum: float | None = attrs.field(default=None, kw_only=True)
    reloadable: bool = attrs.field(default=False, kw_only=True)
    cluster_wide: bool = attrs.field(default=False, kw_only=True)
    aliases: tuple[str, ...] = attrs.field(default=(), kw_only=True)
    is_obsolete: bool = attrs.field(default=False, kw_only=True)
    default_doc: str = attrs.field(default="", kw_only=True)
    range_error: str = attrs.field(default="", kw_only=True)


def setting[T](key: str, type: ValueType[T], default: T, doc: str, **options: Any) -> T:
    """Return an attrs field that is declared as a :class:`Setting`, with the same default in Python as in a file."""
    in_python = attrs.Factory(default.copy) if isinstance(default, dict) else default
    return cast(T, attrs.field(default=in_python, metadata=declared(key, type, default, doc, **options)))


def section[T](key: str, default: T) -> T:
    """Return an attrs field for the section ``key``, whose keys are declared on the class of ``default``."""
    return setting(key, Section(type(default)), default, "")


def declared(key: str, type: ValueType[Any], default: object, doc: str, **options: Any) -> dict[Any, Setting]:
    """Return the metadata that declares a field as a :class:`Setting`.

    Use it with ``attrs.field`` if the field has no default in Python, or another one than in a file. Type checkers
    assume that every field made by :func:`setting` is optional.
    """
    return {Setting: Setting(key, type, default, doc, **options)}


@attrs.frozen
class Entry:
    """A setting and its position within a :class:`Section`.

    :ivar key: the dotted YAML key.
    :ivar attribute: the dotted attribute path, or an empty string if no attribute holds the value.
    """

    key: str
    attribute: str
    setting: Setting

    def inside(self, outer: Entry) -> Entry:
        """Return this entry's position within the section that contains ``outer``."""
        return Entry(
            dotted(outer.key, self.key), self.attribute and f"{outer.attribute}.{self.attribute}", self.setting
        )


@attrs.frozen(eq=False)
class Section[T](ValueType[T]):
    """A mapping with fixed keys, which is an instance of a settings class in Python.

    :ivar extra: settings that are not declared on the fields of ``cls``, by Python name.
    :ivar order: keys or sections in the order in which they are listed. Others follow in the order of their fields.
    """

    cls: type[T]
    extra: Mapping[str, Setting] = attrs.field(factory=dict)
    order: tuple[str, ...] = ()

    @property
    def settings(self) -> dict[str, Setting]:
        """The section's own declarations, by Python name."""
        fields = attrs.fields(cast(Any, self.cls))
        return {**self.extra, **{field.name: field.metadata[Setting] for field in fields if Setting in field.metadata}}

    def entries(self) -> list[Entry]:
        """Return the section's keys. A nested section is one entry."""
        found: list[Entry] = []
        for name, each in self.settings.items():
            entry = Entry(each.key, name if name in attrs.fields_dict(cast(Any, self.cls)) else "", each)
            if not each.key and isinstance(each.type, Section):
                found += [inner.inside(entry) for inner in each.type.entries()]
            else:
                found.append(entry)
        rank = {key: index for index, key in enumerate(self.order)}
        return sorted(found, key=lambda entry: rank.get(entry.key, rank.get(entry.key.partition(".")[0], len(rank))))

    def leaves(self) -> Iterator[Entry]:
        """Yield the section's keys, with each nested section replaced by its own keys."""
        for entry in self.entries():
            if isinstance(entry.setting.type, Section):
                yield from (inner.inside(entry) for inner in entry.setting.type.leaves())
            else:
                yield entry

    def describe(self) -> str:
        return "mapping"

    def to_yaml(self, value: Any) -> object:
        """Convert an instance, or its fields as :func:`attrs.asdict` returns them. Missing fields get their default."""
        fields = value if isinstance(value, Mapping) else attrs.asdict(value)
        values = ((each, fields.get(name, each.default)) for name, each in self.settings.items())
        return {each.key: each.type.to_yaml(inner) for each, inner in values if inner is not None}


def dotted(outer: str, inner: str) -> str:
    """Join two parts of a YAML key, either of which may be empty."""
    return f"{outer}.{inner}" if outer and inner else outer or inner
