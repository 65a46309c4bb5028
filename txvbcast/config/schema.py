"""Reads YAML by a description of its keys, and names file, line and key of whatever is wrong.

A :class:`Kind` says what a key may hold; :func:`section` puts kinds together into mappings.  Problems are
gathered in a :class:`ProblemReport`, so that one reading tells of all of them.
"""

from __future__ import annotations

import difflib
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import attrs
import yaml

from txvbcast.errors import ConfigError

#: How deep mappings and lists may be nested.
DEPTH_MAX: Final = 16

#: How many problems one error tells of.
PROBLEMS_TOLD_MAX: Final = 20

#: How much of a wrong value is quoted.
QUOTED_CHARS_MAX: Final = 60

#: The most that is told of what a parser said, since that may quote the whole file.
DETAIL_CHARS_MAX: Final = 500


class InvalidValue(Exception):
    """A value is not what was wanted; the text says both."""


class ProblemReport:
    """The problems so far, and the line of every key.

    :param where: the file's name.
    :param text: what is in it; kind: what it should hold.
    """

    def __init__(self, where: str, text: str, kind: Kind) -> None:
        self._where = where
        self._homes = tuple(_homes(kind))
        self._text = text.splitlines()
        self._lines: dict[str, int] = {}
        self._problems: list[tuple[int, str]] = []
        self._aliases: dict[str, str] = {}

    def note(self, path: str, line: int) -> None:
        """Remember where a key stands."""
        self._lines.setdefault(path, line)

    def note_alias(self, path: str, alias_path: str) -> None:
        """Record that the file spells the key ``path`` as ``alias_path``."""
        self._aliases[path] = alias_path

    def as_written(self, path: str) -> str:
        """Return the path of a key as the file spells it."""
        return self._aliases.get(path, path)

    def line_of(self, path: str) -> int:
        """The line of a key, or of the nearest one around it that is in the file."""
        while path and path not in self._lines:
            path = path[: max(path.rfind("."), path.rfind("["), 0)]
        return self._lines[path]

    def homes_of(self, name: str) -> list[str]:
        """The paths of the sections that have a key of this name."""
        return [path for key, path in self._homes if key == name]

    def add(self, line: int, path: str, text: str) -> None:
        """One more problem."""
        about = f"{path}: {text}" if path else text
        hint = lookalike("".join(self._text[line - 1 : line]))
        self._problems.append((line, f"{self._where}:{line}: {about}{hint}"))

    def raise_if_any(self) -> None:
        """Tell of the problems, in the file's order.

        :raises ConfigError: there are some; a line for each.
        """
        if not self._problems:
            return
        lines = [text for _, text in sorted(self._problems, key=lambda problem: problem[0])]
        if len(lines) > PROBLEMS_TOLD_MAX:
            lines[PROBLEMS_TOLD_MAX:] = [f"{self._where}: and {len(lines) - PROBLEMS_TOLD_MAX} more problems"]
        raise ConfigError("\n".join(lines))


@attrs.frozen
class Location:
    """A value in the file, the path and line of its key, and the report about both."""

    node: yaml.Node
    path: str
    line: int
    report: ProblemReport

    def __attrs_post_init__(self) -> None:
        self.report.note(self.path, self.line)

    def wrong(self, text: str) -> None:
        """Report a problem with this value."""
        self.report.add(self.line, self.path, text)

    def path_of(self, name: str) -> str:
        """The path of a key of this mapping."""
        shown = _shown(name)
        return f"{self.path}.{shown}" if self.path else shown

    def key(self, key: yaml.ScalarNode, node: yaml.Node) -> Location:
        """A value of this mapping."""
        return Location(node, self.path_of(str(key.value)), _line(key), self.report)

    def item(self, place: int, node: yaml.Node) -> Location:
        """An item of this list."""
        return Location(node, f"{self.path}[{place}]", _line(node), self.report)


@attrs.frozen
class Kind:
    """What a key may hold: ``wanted`` in words; ``read`` makes the value or raises :class:`InvalidValue`.

    :ivar keys: of a section, or of each section in a list.
    """

    wanted: str
    read: Callable[[Location], object]
    keys: Mapping[str, Key] = attrs.field(factory=dict)


@attrs.frozen
class Key:
    """A key of a section.

    :ivar name: the value's name in Python, if it differs from the key.
    :ivar aliases: older spellings of the key, which are accepted but never suggested.
    """

    kind: Kind
    name: str = ""
    required: bool = False
    aliases: tuple[str, ...] = ()


def _homes(kind: Kind, path: str = "") -> Iterator[tuple[str, str]]:
    """Each key in a section of this kind, however deep, and the path of the section that it stands in."""
    for name, key in kind.keys.items():
        for spelling in (name, *key.aliases):
            yield spelling, path
        yield from _homes(key.kind, f"{path}.{name}" if path else name)


# --- text to nodes ---------------------------------------------------------------------


class _Loader(yaml.SafeLoader):
    """Composes nodes; refuses what could make a short file mean an endless one."""

    depth = 0

    def fetch_more_tokens(self) -> None:
        """The next tokens; a number in them that is out of range is an error like any other."""
        try:
            super().fetch_more_tokens()
        except (ValueError, OverflowError) as error:  # of chr and int, which PyYAML lets through
            problem = "an escape is beyond U+10FFFF, or a version number is endless"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=self.get_mark()) from error

    def compose_node(self, parent: yaml.Node | None, index: int) -> yaml.Node | None:
        """The next node, with all in it."""
        mark = self.peek_event().start_mark  # type: ignore[no-untyped-call]
        if self.check_event(yaml.AliasEvent):
            raise yaml.MarkedYAMLError(problem="an alias (*name) is not supported, write it out", problem_mark=mark)
        if self.depth == DEPTH_MAX:
            raise yaml.MarkedYAMLError(problem=f"nested deeper than {DEPTH_MAX} levels", problem_mark=mark)
        self.depth += 1
        node = super().compose_node(parent, index)
        self.depth -= 1
        return node


def compose(text: str, where: str, kind: Kind) -> Location:
    """The root of the YAML ``text``, with a new report for the file ``where``.

    :param kind: what it should hold.
    :raises ConfigError: it is not YAML, or empty.
    """
    try:
        node = _Loader(text).get_single_node()
    except yaml.MarkedYAMLError as error:
        raise ConfigError(_syntax_error(text, where, error)) from error
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        character = f"the character {error.character:#x}"
        advice = "remove it" if error.character else "save the file as UTF-8"
        raise ConfigError(f"{where}:{line}: {character} is not allowed in YAML: {advice}") from error
    if node is None:
        raise ConfigError(f"{where}: is empty; 'vbcast init' writes a configuration to begin with")
    return Location(node, "", _line(node), ProblemReport(where, text, kind))


_BARE_IPV6: Final = re.compile(r"[:-]\s+\[[0-9A-Fa-f:.]*:[0-9A-Za-z:.%]*\]")

#: Words of PyYAML, and what to do.
_SYNTAX_HINTS: Final = {
    "single document": "one file holds one node's configuration, so remove the '---'",
    "scanning an alias": "put a value that begins with * into quotes",
    "mapping values": "indent each key like the others of its section, and put a value with a colon into quotes",
    "scanning a simple key": "a key ends with a colon and a space",
    "cannot start any token": "put a value that begins so into quotes",
    "<block end>": "indent each key like the others of its section, and close quotes and brackets before it",
    "<document start>": "a configuration begins with a key, such as 'cluster:'",
}


def _syntax_error(text: str, where: str, error: yaml.MarkedYAMLError) -> str:
    line = error.problem_mark.line if error.problem_mark else 0
    before = error.context_mark.line if error.context_mark else line - 1
    if error.context == "while scanning a simple key":
        line = before  # what lacks its colon; the parser has read on
    lines = text.splitlines()
    # A key without a colon that YAML knows is missed on a later line.
    line = next((each for each in (line, line - 1, before) if lookalike("".join(lines[each : each + 1]))), line)
    source = "".join(lines[line : line + 1])
    said = ", ".join(part for part in (error.context, error.problem) if part)[:DETAIL_CHARS_MAX]
    return f"{where}:{line + 1}: is not valid YAML: {said}{lookalike(source) or _syntax_hint(source, said)}"


def _syntax_hint(source: str, said: str) -> str:
    if "\t" in source:
        return "; YAML is indented by spaces, and this line has a tab"
    if _BARE_IPV6.search(source):
        return '; put an IPv6 address into quotes, as in "[::1]:8410"'
    return next((f"; {hint}" for words, hint in _SYNTAX_HINTS.items() if words in said), "")


#: What word processors and web pages put in place of the characters that YAML knows.
_PLAIN: Final = {
    **dict.fromkeys("\u00a0\u2002\u2003\u2007\u2009\u202f\u3000", "type a plain space instead"),
    **dict.fromkeys("\u00ad\u200b\u200c\u200d\u2060\ufeff", "remove it"),
    **dict.fromkeys("\u201c\u201d\u201e\u201f\u2018\u2019\u201a\u201b", "type a straight quote, or none"),
    **dict.fromkeys("\u2010\u2011\u2012\u2013\u2014\u2212", "type a plain - instead"),
    "\uff1a": "type a plain : instead",
}
_CURLY: Final = tuple("\u201c\u201d\u201e\u201f\u2018\u2019\u201a\u201b")
_COMMENT: Final = re.compile(r"(^|\s)#.*")


def lookalike(source: str) -> str:
    """A hint at the first character of a line, its comment aside, that only looks like one of YAML's; may be empty."""
    found = next((character for character in _COMMENT.sub("", source) if character in _PLAIN), None)
    if found is None:
        return ""
    return f"; this line has the character {unicodedata.name(found)} (U+{ord(found):04X}): {_PLAIN[found]}"


def _line(node: yaml.Node) -> int:
    return int(node.start_mark.line) + 1


# --- single values ---------------------------------------------------------------------

_TAG: Final = "tag:yaml.org,2002:"
_WHOLE_DIGITS: Final = re.compile(r"[+-]?(0|[1-9][0-9]{0,17})", re.ASCII)
_DECIMAL_DIGITS: Final = re.compile(r"[+-]?[0-9]{1,15}(\.[0-9]{0,15})?", re.ASCII)
_TYPES: Final = {"str": "text", "int": "number", "float": "number", "bool": "truth value", "timestamp": "date"}


def scalar(parse: Callable[[str], object], wanted: str, *types: str) -> Kind:
    """A scalar that YAML takes for one of ``types`` and that ``parse`` understands.

    :param parse: given the text as it stands in the file; its ValueError tells what is wrong.
    """

    def read(spot: Location) -> object:
        node = spot.node
        if not isinstance(node, yaml.ScalarNode) or _type(node) not in types:
            raise InvalidValue(f"expected {wanted}, got {_got(node)}{_quotes_hint(node, types)}")
        if node.style is None and node.value.startswith(_CURLY) and node.value.endswith(_CURLY):
            raise InvalidValue(f"the curly quotes would be a part of {_quoted(node.value)}")
        try:
            return parse(node.value)
        except ValueError as error:
            said = str(error)
            raise InvalidValue(
                said if len(said) <= DETAIL_CHARS_MAX else f"expected {wanted}, got {_got(node)}"
            ) from error

    return Kind(wanted, read)


def _quotes_hint(node: yaml.Node, types: tuple[str, ...]) -> str:
    """Templates like to put quotes around everything."""
    if not isinstance(node, yaml.ScalarNode) or node.style not in ("'", '"'):
        return ""
    plain = _Loader("").resolve(yaml.ScalarNode, node.value, (True, False))  # type: ignore[no-untyped-call]
    return ": remove the quotes" if plain.removeprefix(_TAG) in types else ""


def one_of(names: Iterable[str]) -> Kind:
    """One of a few words."""
    known = tuple(names)
    wanted = f"one of {', '.join(known)}"

    def parse(raw: str) -> str:
        if raw not in known:
            raise ValueError(f"expected {wanted}, got {_quoted(raw)}")
        return raw

    return scalar(parse, wanted, "str")


def _read_text(spot: Location) -> object:
    node = spot.node
    if isinstance(node, yaml.ScalarNode) and _type(node) in ("int", "float", "bool", "timestamp"):
        raise InvalidValue(f'expected a text, got {_got(node)}: put it into quotes, as in "{_shortened(node.value)}"')
    return _BARE_TEXT.read(spot)


def parse_text(raw: str) -> str:
    """A text of characters only, which can be written into a file, or name one.

    :raises ValueError: there is something else in it.
    """
    if "\0" in raw or any("\ud800" <= character <= "\udfff" for character in raw):
        raise ValueError("expected a text, got one with an escape that is not a character")
    return raw


def _parse_whole(raw: str) -> int:
    if not _WHOLE_DIGITS.fullmatch(raw):
        raise ValueError(f"expected a whole number in plain digits, got {_quoted(raw)}")
    return int(raw)


def _parse_number(raw: str) -> float:
    if not _DECIMAL_DIGITS.fullmatch(raw):
        raise ValueError(f"expected a number such as 1.5, got {_quoted(raw)}")
    return float(raw)


def _parse_truth(raw: str) -> bool:
    truth = yaml.SafeLoader.bool_values.get(raw.lower())
    if truth is None:
        raise ValueError(f"expected true or false, got {_quoted(raw)}")
    return truth


_BARE_TEXT: Final = scalar(parse_text, "a text", "str")
TEXT: Final = Kind("a text", _read_text)
WHOLE: Final = scalar(_parse_whole, "a whole number", "int")
NUMBER: Final = scalar(_parse_number, "a number such as 1.5", "int", "float")
TRUTH: Final = scalar(_parse_truth, "true or false", "bool")


def _type(node: yaml.Node) -> str:
    return str(node.tag).removeprefix(_TAG)


def _got(node: yaml.Node) -> str:
    """A wrong value in words."""
    if isinstance(node, yaml.MappingNode):
        return "a mapping"
    if isinstance(node, yaml.SequenceNode):
        return "a list"
    if _type(node) == "null":
        return "nothing"
    said = f"the {_TYPES[_type(node)]}" if _type(node) in _TYPES else f"a value of the type {_shown(_type(node))},"
    return f"{said} {_quoted(node.value)}"


def _shown(raw: str) -> str:
    """As it is, if that fits into a line."""
    return raw if raw.isprintable() and len(raw) <= QUOTED_CHARS_MAX else _quoted(raw)


def _quoted(raw: str) -> str:
    return repr(_shortened(raw))


def _shortened(raw: str) -> str:
    return raw if len(raw) <= QUOTED_CHARS_MAX else f"{raw[:QUOTED_CHARS_MAX]}..."


# --- lists and mappings ----------------------------------------------------------------


def list_of(kind: Kind) -> Kind:
    """A list of values of one kind, read as a tuple without the items that are wrong."""
    wanted = f"a list, each item {kind.wanted}"

    def read(spot: Location) -> tuple[object, ...]:
        if not isinstance(spot.node, yaml.SequenceNode):
            raise InvalidValue(f"expected {wanted}, got {_got(spot.node)}")
        items: list[object] = []
        for place, node in enumerate(spot.node.value):
            items.extend(_read_or_report(kind, spot.item(place, node)))
        return tuple(items)

    return Kind(wanted, read, kind.keys)


def one_or_more(kind: Kind) -> Kind:
    """A value of that kind, or a list of them; read as a tuple."""
    several = list_of(kind)

    def read(spot: Location) -> object:
        return several.read(spot) if isinstance(spot.node, yaml.SequenceNode) else (kind.read(spot),)

    return Kind(f"{kind.wanted}, or a list of them", read)


def section(keys: Mapping[str, Key]) -> Kind:
    """A mapping with these keys, read as a dict by their names in Python, without those that are wrong."""
    wanted = f"a mapping with the keys {', '.join(keys)}"
    canonical = {alias: name for name, key in keys.items() for alias in key.aliases}

    def read(spot: Location) -> dict[str, Any]:
        values: dict[str, Any] = {}
        missing = dict(keys)
        first: dict[str, tuple[str, int]] = {}
        for written, inner in _pairs(spot, wanted):
            name = canonical.get(written, written)
            if name in first:
                other, line = first[name]
                inner.wrong(f"is the same setting as {other} on line {line}: keep only {name}")
                continue
            first[name] = written, inner.line
            if written != name:
                spot.report.note_alias(spot.path_of(name), inner.path)
            key = missing.pop(name, None)
            if key is None:
                inner.wrong(f"unknown key{_home(spot.report.homes_of(name)) or _suggestion(name, keys)}")
                continue
            for value in _read_or_report(key.kind, inner):
                values[key.name or name] = value
        for name, key in missing.items():
            if key.required:
                spot.wrong(f"the key {name!r} is missing: expected {key.kind.wanted}")
        return values

    return Kind(wanted, read, keys)


def mapping_of(kind: Kind, names: Iterable[str], what: str) -> Kind:
    """A mapping from some of ``names``, each a ``what``, to values of one kind, read as a dict."""
    known = tuple(names)
    wanted = f"a mapping from each {what} to {kind.wanted}"

    def read(spot: Location) -> dict[str, object]:
        values: dict[str, object] = {}
        for name, inner in _pairs(spot, wanted):
            if name not in known:
                inner.wrong(f"unknown {what}{_suggestion(name, known)}")
                continue
            for value in _read_or_report(kind, inner):
                values[name] = value
        return values

    return Kind(wanted, read)


def _read_options(spot: Location) -> dict[str, object]:
    return {name: _read_free(inner) for name, inner in _pairs(spot, OPTIONS.wanted)}


def _read_free(spot: Location) -> object:
    """Any plain value; one that is not is reported, and None."""
    node = spot.node
    if isinstance(node, yaml.MappingNode):
        return _read_options(spot)
    if isinstance(node, yaml.SequenceNode):
        return [_read_free(spot.item(place, item)) for place, item in enumerate(node.value)]
    values = _read_or_report(_FREE.get(_type(node), TEXT), spot)
    return values[0] if values else None


OPTIONS: Final = Kind("a mapping of the plugin's own options", _read_options)


class WrittenNumber(float):
    """A number whose text is as it stands in the file: a version 1.10 does not become 1.1 for want of quotes."""

    written: str

    def __str__(self) -> str:
        return self.written

    __repr__ = __str__


def _parse_written(raw: str) -> WrittenNumber:
    number = WrittenNumber(_parse_number(raw))
    number.written = raw
    return number


# What options may hold, by the type that YAML sees.
_FREE: Final = {
    "int": WHOLE,
    "float": scalar(_parse_written, NUMBER.wanted, "float"),
    "bool": TRUTH,
    "null": Kind("nothing", lambda spot: None),
}


def _read_or_report(kind: Kind, spot: Location) -> tuple[object, ...]:
    """The value, or nothing when it is wrong."""
    try:
        return (kind.read(spot),)
    except InvalidValue as refused:
        spot.wrong(str(refused))
        return ()


def _pairs(spot: Location, wanted: str) -> Iterator[tuple[str, Location]]:
    """Each key of a mapping with its value; a key that is not text, or there for the second time, is reported.

    :raises InvalidValue: it is not a mapping.
    """
    if not isinstance(spot.node, yaml.MappingNode):
        raise InvalidValue(f"expected {wanted}, got {_got(spot.node)}")
    lines: dict[str, int] = {}
    for key, value in spot.node.value:
        if not isinstance(key, yaml.ScalarNode) or _type(key) != "str":
            spot.report.add(_line(key), spot.path, f"a key must be a text, got {_got(key)}")
        elif key.value in lines:
            text = f"is given twice, first on line {lines[key.value]}: remove one"
            spot.report.add(_line(key), spot.path_of(key.value), text)
        else:
            lines[key.value] = _line(key)
            yield key.value, spot.key(key, value)


def _home(paths: list[str]) -> str:
    """Where a key belongs that stands in another section; empty if there is no such key."""
    if not paths:
        return ""
    places = [repr(path) if path else "the top level, without indent" for path in paths]
    return f" here: move it to {' or '.join(places)}"


def _suggestion(name: str, known: Iterable[str]) -> str:
    near = difflib.get_close_matches(name, known, n=1)
    meant = f", did you mean {near[0]!r}?" if near else ":"
    return f"{meant} expected one of {', '.join(known)}"
