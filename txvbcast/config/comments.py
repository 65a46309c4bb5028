"""Format settings for a generated configuration file, with their descriptions and their defaults as comments."""

import re
import textwrap
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from txvbcast.config.declaration import Section, Setting, Unconfigured
from txvbcast.config.settings import CONFIG

_LINE_CHARS: Final = 120
#: The column at which the descriptions of a section's keys start.
_DOC_COLUMN: Final = 30


class _Dumper(yaml.SafeDumper):
    """A YAML dumper that indents the items of a list."""

    def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:
        super().increase_indent(flow, False)


def commented_settings(omitted: Collection[str], sections: Mapping[str, object]) -> str:
    """Return the text of the optional settings, in which every line that has a default value is commented out.

    :param omitted: the top-level keys that the caller writes itself.
    :param sections: the settings objects of the sections that may differ from their defaults, by key.
    """
    blocks = []
    for entry in CONFIG.entries():
        each = entry.setting
        if entry.key.partition(".")[0] in omitted:
            continue
        if isinstance(each.type, Section):
            blocks.append(list(_section(entry.key, each.type, each.default, sections.get(entry.key, each.default))))
        elif each.default is None:
            blocks.append(_unset(entry.key, each))
        else:
            blocks.append([*_wrapped(_doc(each)), *(f"#{line}" for line in _lines(each, each.default))])
    return "\n\n".join("\n".join(block) for block in blocks) + "\n"


def _section(key: str, section: Section[Any], default: object, values: object) -> Iterator[str]:
    settings = {name: each for name, each in section.settings.items() if not each.is_obsolete}
    given = [(each, getattr(values, name, each.default)) for name, each in settings.items()]
    # Stating such a default has an effect, so it is only described.
    given = [(each, None if isinstance(value, Unconfigured) else value) for each, value in given]
    if any(value is not None for _, value in given):
        yield f"{'#' if values == default else ''}{key}:"
    for each, value in given:
        if value is not None:
            first, *rest = (f"{'#' if value == each.default else ''}  {line}" for line in _lines(each, value))
            doc, *more = _wrapped(_doc(each), _DOC_COLUMN)
            yield from (f"{first:<{_DOC_COLUMN - 1}} {doc.lstrip()}", *more, *rest)
    for each, value in given:
        if value is None:
            yield from _unset(f"{key}.{each.key}", each)


def _unset(key: str, each: Setting) -> list[str]:
    default = f" Default: {_plain(each.default_doc)}." if each.default_doc else ""
    if each.default is not None and not default:
        default = f" Default: {each.type.to_yaml(each.default)}."
    return _wrapped(f"{key} ({each.type.describe()}) is not set. {_doc(each)}{default}")


def _lines(each: Setting, value: object) -> list[str]:
    """Format a setting as YAML."""
    plain = each.type.to_yaml(value)
    if isinstance(plain, str) and plain.isdecimal() and not isinstance(value, str):
        plain = int(plain)  # a size without a unit needs no quotes
    if isinstance(plain, Path):
        plain = str(plain)
    return yaml.dump({each.key: plain}, Dumper=_Dumper, sort_keys=False).splitlines()


def _doc(each: Setting) -> str:
    return _plain(each.doc) + (" The same on every node." if each.cluster_wide else "")


def _plain(markdown: str) -> str:
    return re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", markdown).replace("`", "'")


def _wrapped(text: str, column: int = 0) -> list[str]:
    indent = " " * column + "# "
    return textwrap.wrap(text, _LINE_CHARS, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
