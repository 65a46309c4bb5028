"""Print other users' data unchanged to a pipe or file, and with control characters escaped on a terminal."""

import json
import sys

import click

from txvbcast.runtime.text import printable_lines


def is_terminal() -> bool:
    """Return whether stdout is a terminal."""
    return sys.stdout is not None and sys.stdout.isatty()


def value_output(value: bytes) -> bytes | str:
    """Return a value in the form in which it can be written to stdout."""
    return printable_lines(value.decode(errors="backslashreplace")) if is_terminal() else value


def print_value(value: bytes) -> None:
    """Print a value unchanged. On a terminal, escape its control characters, and end its last line."""
    click.echo(value_output(value), nl=is_terminal() and not value.endswith(b"\n"))


def json_output(line: bytes) -> bytes:
    """Return single-line JSON in the form in which it can be written to stdout. Its meaning does not change."""
    if not is_terminal():
        return line
    return "".join(
        each if each.isprintable() or each == "\n" else json.dumps(each)[1:-1] for each in line.decode(errors="replace")
    ).encode()
