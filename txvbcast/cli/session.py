"""What commands share: ``--node``, ``--json``, and how they print."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar
from urllib.parse import urlsplit

import click

from txvbcast.cli.credentials import credential_options
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.failover import Failover, apis, first_that_answers
from txvbcast.cli.http_client import DEFAULT_NODE, Api
from txvbcast.config.units import format_duration, parse_duration

NODE_VARIABLE = "VBCAST_NODE"

Command = TypeVar("Command", bound=Callable[..., Any])


class CommandSession:
    """One run of a command against one node.

    :ivar json: print JSON, and nothing else, on stdout.
    :ivar nodes: all that were named, that one first: a command that goes on for long can turn to others.
    """

    def __init__(self, api: Api, as_json: bool, nodes: Iterable[Api] = ()) -> None:
        self.api = api
        self.nodes = Failover([api, *(each for each in nodes if each is not api)])
        self.json = as_json

    def emit(self, document: object, text: str) -> None:
        """Print ``document`` with ``--json``, else ``text``."""
        click.echo(json.dumps(document) if self.json else text)


json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON, and nothing else, on stdout.")


def wants_json(context: click.Context, as_json: bool) -> bool:
    """Whether ``--json`` was given, here or to ``vbcast``."""
    return as_json or (context.find_object(tuple) or (None, False))[1]


@contextlib.contextmanager
def failing_in_json(as_json: bool) -> Iterator[None]:
    """Print a failure as a document too, if that is asked for."""
    try:
        yield
    except CommandError as failed:
        if as_json:
            click.echo(json.dumps(failed.document))
        raise


def json_command(command: Command) -> Command:
    """Add ``--json`` to a command; it is told as ``as_json`` whether that was given, here or to ``vbcast``."""

    @functools.wraps(command)
    @click.pass_context
    def with_json(context: click.Context, /, *args: Any, as_json: bool, **kwargs: Any) -> Any:
        as_json = wants_json(context, as_json)
        with failing_in_json(as_json):
            return command(*args, as_json=as_json, **kwargs)

    return json_option(with_json)  # type: ignore[return-value]


def _shared(command: Command, is_root: bool) -> Command:
    """Add ``--node``, ``--json`` and those for TLS, of which only the root command's help tells."""
    command = credential_options(command, hidden=not is_root)
    node = click.option(
        "--node",
        "node",
        metavar="HOST:PORT",
        help="HTTP address of a node, or of several (A,B): the first that answers. "
        f"Default ${NODE_VARIABLE}, else {urlsplit(DEFAULT_NODE).netloc}.",
    )
    return node(json_option(command))


def root_options(command: Command) -> Command:
    """The shared options for the root command, which keeps them for the others."""

    @functools.wraps(command)
    @click.pass_context
    def keeping(context: click.Context, /, *args: Any, node: str | None, as_json: bool, **kwargs: Any) -> Any:
        context.obj = (node, as_json)
        return command(*args, **kwargs)

    return _shared(keeping, is_root=True)  # type: ignore[return-value]


def node_command(command: Command) -> Command:
    """Add the shared options to a command and give it a :class:`CommandSession` as its first argument."""

    @functools.wraps(command)
    @click.pass_context
    def with_session(context: click.Context, /, *args: Any, node: str | None, as_json: bool, **kwargs: Any) -> Any:
        root_node, _ = context.find_object(tuple) or (None, False)
        given = node or root_node or os.environ.get(NODE_VARIABLE) or urlsplit(DEFAULT_NODE).netloc
        as_json = wants_json(context, as_json)
        with failing_in_json(as_json):
            try:
                known = apis(given)
            except ValueError as error:
                source = "--node" if node or root_node else f"${NODE_VARIABLE}"
                raise click.BadParameter(str(error), param_hint=source) from error
            return command(CommandSession(first_that_answers(known), as_json, known), *args, **kwargs)

    return _shared(with_session, is_root=False)  # type: ignore[return-value]


class Duration(click.ParamType):  # type: ignore[type-arg]
    """A duration such as ``30s``; its value is in seconds.

    :param least_s: a shorter one is refused.
    """

    name = "duration"

    def __init__(self, least_s: float = 0.0) -> None:
        self._least_s = least_s

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """The seconds that ``value`` says."""
        if isinstance(value, float):
            return value
        try:
            duration_s = parse_duration(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if duration_s < self._least_s:
            self.fail(f"expected at least {format_duration(self._least_s)}, got {value}", param, ctx)
        return duration_s


class Number(click.IntRange):
    """A number that another command shows.

    :param what: it is, for whoever gives something else.
    """

    def __init__(self, what: str, least: int = 1) -> None:
        super().__init__(min=least)
        self._what = what

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """The number that ``value`` says."""
        if isinstance(value, str) and not value.isdecimal():
            self.fail(f"expected {self._what}, got {value!r}", param, ctx)
        return super().convert(value, param, ctx)


NODE_ID = Number("the id of a node, a number that vbcast status shows")
LEASE_ID = Number("the id of a lease, a number that vbcast kv lease list shows")
DURATION = Duration()
#: How long something may take: the shortest that a node accepts is a millisecond.
TIMEOUT = Duration(least_s=0.001)


prefix_option = click.option("--prefix", default="", help="Only keys that start with this.")


def to_ms(duration_s: float) -> int:
    """Whole milliseconds, at least one unless there is nothing at all."""
    return max(round(duration_s * 1000), 1) if duration_s else 0


def read_input(argument: str | None, file: str | None, what: str) -> bytes:
    """The bytes that a command is given: as its argument, in a file, or on stdin (``-``).

    :raises click.UsageError: not exactly one of them is given, or the file cannot be read.
    """
    if (argument is None) == (file is None):
        raise click.UsageError(f"give the {what} either as an argument (- for stdin) or with --file")
    if argument == "-" or file == "-":
        if sys.stdin is None:
            raise click.UsageError(f"the {what} is to come from stdin, which is closed")
        return sys.stdin.buffer.read()
    if file is None:
        return os.fsencode(argument or "")
    try:
        with open(file, "rb") as opened:
            return opened.read()
    except OSError as error:
        raise click.UsageError(f"cannot read {file!r}: {error.strerror}") from error


def text_argument(argument: str, what: str) -> str:
    """A command line argument as text, also where the locale knows only ASCII.

    :raises click.UsageError: it is not UTF-8.
    """
    try:
        return os.fsencode(argument).decode()
    except UnicodeDecodeError as error:
        raise click.UsageError(f"the {what} is not UTF-8: {argument!r}") from error


def printable(text: str) -> str:
    """``text`` on one line, with what would move a terminal's cursor or change its colours written out."""
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)
