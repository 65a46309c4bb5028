"""Generate the tables of ``docs/protocol/messages.md`` from the message classes and their docstrings."""

import enum
import inspect
import json
import re
import types
import typing
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Annotated, Any, Union

import msgspec

from txvbcast.conformance.requirements import SECTIONS
from txvbcast.wire.client_messages import CLIENT_OPCODES
from txvbcast.wire.messages import DATAGRAM_TYPES, INT64_MAX, OPCODES, Entry

_PLAIN = {bool: "bool", str: "str", bytes: "bin", int: "int"}
#: The names of the integer ranges, which ``docs/protocol/framing.md`` defines.
INTEGERS = {
    (0, INT64_MAX): "uint",
    (1, INT64_MAX): "positive",
    (1, 65535): "node",
    (-INT64_MAX - 1, INT64_MAX): "int64",
}
#: A field is described only once if this many maps of one protocol share it.
COMMON_MIN = 2
#: The possible origins of the annotation ``X | Y``, which depend on X and Y.
UNIONS = (types.UnionType, Union)
_NUMBERS = {cls: number for number, cls in {**OPCODES, **CLIENT_OPCODES}.items()}
#: The endings of an optional field's description that only repeat the page's general rule for defaults.
_USUAL_DEFAULT = re.compile(
    r"; (otherwise absent|(0|absent|empty|nil) if (not reported|(that is )?unknown|it knows of no reason"
    r"|(there (is|are|was)|it has|that has|they have) (none(, or it is unknown)?|no [\w ]+)))(?=\.$)"
)
#: A last sentence that restates the requirement which it cites. The page links to that requirement instead.
_RESTATED = re.compile(r"(?<=\. )[^.]+ \((([A-Z]+)-\d+)\)\.$")


def message_tables() -> str:
    """Return the Markdown for peer messages: type numbers, messages, nested structures and enumerations."""
    roots = [*OPCODES.values(), Entry]
    return _tables("peer", list(OPCODES.values()), _reachable(roots))


def client_tables() -> str:
    """Return the Markdown for client messages, omitting the types that the peer tables describe."""
    messages = list(CLIENT_OPCODES.values())
    peer_types = _reachable([*OPCODES.values(), Entry])
    return _tables("client", messages, _reachable(messages) - peer_types)


def _tables(family: str, messages: Sequence[type], reachable: set[type]) -> str:
    classes = sorted(reachable, key=lambda cls: cls.__name__)
    parts = [cls for cls in classes if issubclass(cls, msgspec.Struct) and cls not in messages]
    enums = [cls for cls in classes if issubclass(cls, enum.Enum)]
    common = _common_rows([*messages, *parts])
    sections = [f"### Common fields in {family} messages", _field_list(common)]
    sections += [f"### {family.title()} messages", *(_fields(cls, common) for cls in messages)]
    sections += [f"### Structures in {family} messages", *(_fields(cls, common) for cls in parts)]
    sections += [f"### Enumerations in {family} messages", *(_enumeration(cls) for cls in enums)]
    return "\n\n".join(sections) + "\n"


def _reachable(roots: list[type]) -> set[type]:
    """Return ``roots`` and all struct and enum classes that their fields use, recursively."""
    found: set[type] = set()
    pending = list(roots)
    while pending:
        cls = pending.pop()
        if cls not in found:
            found.add(cls)
            hints = typing.get_type_hints(cls).values() if issubclass(cls, msgspec.Struct) else ()
            pending += [part for hint in hints for part in _named(hint)]
    return found


def _named(hint: object) -> Iterator[type]:
    if isinstance(hint, type) and issubclass(hint, (msgspec.Struct, enum.Enum)):
        yield hint
    for inner in typing.get_args(hint):
        yield from _named(inner)


def _type_number(cls: type) -> str:
    """Return the sentences that begin a message's description, or an empty string for a nested structure."""
    if cls not in _NUMBERS:
        return ""
    return f"Type {_NUMBERS[cls]}. " + ("Also a datagram. " if cls in DATAGRAM_TYPES else "")


def _rows(cls: type) -> list[tuple[str, ...]]:
    descriptions = _descriptions(cls)
    return [
        (f"`{field.name}`", _shape(field.type) + _default(field), _brief(field, descriptions.get(field.name, "")))
        for field in msgspec.structs.fields(cls)
    ]


def _brief(field: msgspec.structs.FieldInfo, description: str) -> str:
    """Return a field's description without the parts that the specification states elsewhere."""
    description = _RESTATED.sub(lambda found: f"See [{found[1]}]({SECTIONS[found[2]]}.md).", description)
    return description if field.required else _USUAL_DEFAULT.sub("", description)


def _common_rows(classes: Sequence[type]) -> list[tuple[str, ...]]:
    """Return the most frequent row of each field name, if several maps share it."""
    by_name: dict[str, tuple[str, ...]] = {}
    for row, count in Counter(row for cls in classes if not _is_tuple(cls) for row in _rows(cls)).most_common():
        if count >= COMMON_MIN:
            by_name.setdefault(row[0], row)
    return sorted(by_name.values())


def _fields(cls: type, common: Sequence[tuple[str, ...]]) -> str:
    """Describe a class. A tuple lists all its fields, because their order matters."""
    shared = [] if _is_tuple(cls) else [row for row in _rows(cls) if row in common]
    own = [row for row in _rows(cls) if row not in shared]
    named = f" Common fields: {', '.join(row[0] for row in shared)}." if shared else ""
    listed = f"\n\n{_field_list(own)}" if own else ""
    return f"#### {_title(cls)}\n\n{_type_number(cls)}{_summary(cls)}{named}{listed}"


def _field_list(rows: Sequence[tuple[str, ...]]) -> str:
    """List ``rows``. Consecutive fields that echo the same message share one item."""
    items = []
    for source, group in groupby(rows, _echoed_message):
        fields = [(f"{name} ({shape})", description) for name, shape, description in group]
        if source and len(fields) > 1:
            fields = [(", ".join(field for field, _ in fields), f"those of {source}")]
        items += [f"- {field}: {description}" for field, description in fields]
    return "\n".join(items)


def _echoed_message(row: tuple[str, ...]) -> str:
    """Return the end of a description such as "the `epoch` of the Fetch.", or else an empty string."""
    name, _, description = row
    found = re.fullmatch(rf"the {name} of (the \w+\.)", description)
    return found[1] if found else ""


def _is_tuple(cls: Any) -> bool:
    return bool(cls.__struct_config__.array_like)


def _shape(hint: Any) -> str:
    """Describe the type ``hint`` in MessagePack's terms."""
    if typing.get_origin(hint) in UNIONS:
        (inner,) = (arm for arm in typing.get_args(hint) if arm not in (type(None), msgspec.UnsetType))
        return f"{_shape(inner)} or nil" if type(None) in typing.get_args(hint) else _shape(inner)
    if typing.get_origin(hint) is tuple:
        return f"array of {_shape(typing.get_args(hint)[0])}"
    if typing.get_origin(hint) is Annotated:
        _, limits = typing.get_args(hint)
        return INTEGERS[limits.ge, limits.le]
    if hint in _PLAIN:
        return _PLAIN[hint]
    if issubclass(hint, enum.Enum):
        return f"str {_link(hint)}"
    return f"tuple {_link(hint)}" if _is_tuple(hint) else _link(hint)


def _default(field: msgspec.structs.FieldInfo) -> str:
    """Return the suffix that gives an optional field's default."""
    if field.required:
        return ""
    if field.default is msgspec.UNSET:
        return ", optional"
    if field.default == b"":
        return ", default empty"
    default = field.default.value if isinstance(field.default, enum.Enum) else field.default
    return f", default {'nil' if default is None else json.dumps(default)}"


def _summary(cls: type) -> str:
    """Return the first paragraph of the class's docstring, as one line."""
    return _prose((inspect.getdoc(cls) or "").split("\n\n")[0])


def _descriptions(cls: type) -> dict[str, str]:
    """Return the ``:ivar`` description of each field in the class's docstring."""
    found: dict[str, str] = {}
    for names, text in re.findall(r":ivar ([\w, ]+): (.*?)(?=\n:|\n\n|\Z)", inspect.getdoc(cls) or "", re.DOTALL):
        found |= dict.fromkeys(re.split(r", *", names), _prose(text))
    return found


def _prose(text: str) -> str:
    """Convert reStructuredText to one line of Markdown."""
    text = re.sub(r":\w+:`~?(?:[\w]+\.)*(\w+)`", r"`\1`", text)
    return " ".join(text.replace("``", "`").split())


def _enumeration(cls: type[enum.Enum]) -> str:
    values = ", ".join(f'`"{member.value}"`' for member in cls)
    return f"#### {cls.__name__}\n\n{_summary(cls)} One of {values}."


def _title(cls: type) -> str:
    """Return a class's heading. Client messages get a prefix, because some share their name with a peer message."""
    return f"client {cls.__name__}" if cls in CLIENT_OPCODES.values() else cls.__name__


def _link(cls: type) -> str:
    return f"[{cls.__name__}](#{_title(cls).lower().replace(' ', '-')})"
