"""Generate a manual page for each ``vbcast`` command from its help text.

Usage: ``python debian/manpages.py FOLDER``
"""

import inspect
import re
import sys
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

import click

from txvbcast.cli.main import root

#: Wide enough that click never wraps a line.
_COLUMNS = 10_000


def escaped(text: str) -> str:
    """Escape ``text`` for roff, so that no line is interpreted as a roff request."""
    return re.sub(r"(?m)^(?=[.'])", r"\\&", text.replace("\\", "\\e").replace("-", "\\-"))


def page(command: click.Command, context: click.Context) -> str:
    """Return the roff source of one command's manual page."""
    name = context.command_path.replace(" ", "-")
    sections = [
        ("NAME", f"{escaped(name)} \\- {escaped(command.get_short_help_str(_COLUMNS).rstrip('.'))}"),
        ("SYNOPSIS", escaped(command.get_usage(context).removeprefix("Usage: "))),
        ("DESCRIPTION", _description(command.help or "")),
        ("OPTIONS", _entries(_options(command, context))),
        ("COMMANDS", _entries((inner.command_path, _short(inner.command)) for inner in inner_contexts(context))),
        ("SEE ALSO", _related(context)),
    ]
    head = f'.TH "{escaped(name.upper())}" 1 "" "txvbcast {version("txvbcast")}" "txvbcast"\n'
    return head + "".join(f".SH {heading}\n{text}\n" for heading, text in sections if text)


def _description(text: str) -> str:
    """Convert a help text to roff paragraphs."""
    return "\n.PP\n".join(_paragraph(each) for each in inspect.cleandoc(text).split("\n\n"))


def _paragraph(text: str) -> str:
    """Convert one paragraph to roff. Line breaks are kept if it starts with click's backspace marker."""
    if text.startswith("\b\n"):
        return f".nf\n{escaped(text[2:])}\n.fi"
    return escaped(text)


def _options(command: click.Command, context: click.Context) -> Iterator[tuple[str, str]]:
    for parameter in command.get_params(context):
        record = parameter.get_help_record(context)
        if record is not None:
            yield record


def _entries(records: Iterator[tuple[str, str]]) -> str:
    return "\n".join(f".TP\n\\fB{escaped(name)}\\fR\n{escaped(text)}" for name, text in records)


def _short(command: click.Command) -> str:
    return command.get_short_help_str(_COLUMNS)


def _related(context: click.Context) -> str:
    related = [] if context.parent is None else [context.parent]
    names = [each.command_path.replace(" ", "-") for each in [*related, *inner_contexts(context)]]
    return ",\n".join(f"\\fB{escaped(name)}\\fR(1)" for name in names)


def inner_contexts(context: click.Context) -> Iterator[click.Context]:
    """Yield a context for each subcommand, or nothing if the command is not a group."""
    group = context.command
    if isinstance(group, click.Group):
        for name in group.list_commands(context):
            found = group.get_command(context, name)
            assert found is not None
            yield click.Context(found, parent=context, info_name=name)


def write(context: click.Context, folder: Path) -> None:
    """Write the manual pages of a command and all its subcommands to ``folder``."""
    name = context.command_path.replace(" ", "-")
    (folder / f"{name}.1").write_text(page(context.command, context), encoding="utf-8")
    for inner in inner_contexts(context):
        write(inner, folder)


if __name__ == "__main__":
    write(
        click.Context(root, info_name="vbcast", terminal_width=_COLUMNS, max_content_width=_COLUMNS), Path(sys.argv[1])
    )
