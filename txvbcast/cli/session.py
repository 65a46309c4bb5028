"""Options, parameter types and output helpers that the ``vbcast`` commands share."""

import contextlib
import functools
import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import IO, Any

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.connection.failover import Failover, apis, first_ready, first_responsive
from txvbcast.cli.connection.options import NODE_VARIABLE as NODE_VARIABLE
from txvbcast.cli.connection.options import given_nodes, json_option, shared_options
from txvbcast.config.units import format_duration, parse_duration

#: More than the largest request body that a node accepts with the highest possible ``limits.payload``.
INPUT_BYTES_MAX = 33 << 20


class CommandSession:
    """The context of one command run: the node to use and the output format.

    :ivar api: the client for the selected node, for requests that concern that particular node.
    :ivar json: whether to print only JSON on stdout.
    :ivar nodes: all given nodes, the selected one first, for requests that any node with a quorum can serve.
    :param is_default: whether the user has named no node.
    """

    def __init__(self, api: Api, as_json: bool, nodes: Iterable[Api] = (), is_default: bool = False) -> None:
        self._is_default = is_default
        self.api = api
        self.nodes = Failover([api, *(each for each in nodes if each is not api)])
        self.json = as_json

    @property
    def named(self) -> list[Api] | None:
        """The selected node, or None if it is only the default."""
        return None if self._is_default else [self.api]

    def emit(self, document: object, text: str) -> None:
        """Print ``document`` as JSON if ``--json`` was given, and ``text`` otherwise."""
        click.echo(json.dumps(document) if self.json else text)


def wants_json(context: click.Context, as_json: bool) -> bool:
    """Return whether ``--json`` was given, either to this command or to ``vbcast`` itself."""
    return as_json or (context.find_object(tuple) or (None, False))[1]


@contextlib.contextmanager
def failing_in_json(as_json: bool) -> Iterator[None]:
    """Print a :class:`CommandError` raised in the block as JSON if ``as_json`` is set, and re-raise it."""
    try:
        yield
    except CommandError as failed:
        if as_json:
            click.echo(json.dumps(failed.document))
        raise


def json_command[Command: Callable[..., Any]](command: Command) -> Command:
    """Add ``--json`` to a command. Its ``as_json`` argument is also true if the option precedes the command's name."""

    @functools.wraps(command)
    @click.pass_context
    def with_json(context: click.Context, /, *args: Any, as_json: bool, **kwargs: Any) -> Any:
        as_json = wants_json(context, as_json)
        with failing_in_json(as_json):
            return command(*args, as_json=as_json, **kwargs)

    return json_option(with_json)  # type: ignore[return-value]


def node_command[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the shared options to a command and give it a :class:`CommandSession` as its first argument.

    Of several nodes, the session selects the first that has a quorum.
    """
    return _with_session(command, first_ready)


def single_node_command[Command: Callable[..., Any]](command: Command) -> Command:
    """Like :func:`node_command`, for a command about a particular node: it selects the first that responds."""
    return _with_session(command, first_responsive)


def patient_node_command[Command: Callable[..., Any]](command: Command) -> Command:
    """Like :func:`node_command`, for a command that retries: it also runs if no node responds."""

    def select(nodes: Sequence[Api]) -> Api:
        with contextlib.suppress(CommandError):
            return first_ready(nodes)
        return nodes[0]

    return _with_session(command, select)


def first_node_command[Command: Callable[..., Any]](command: Command) -> Command:
    """Like :func:`node_command`, for a command that never fails over: it selects the first node, and asks none."""
    return _with_session(command, lambda nodes: nodes[0])


def _with_session[Command: Callable[..., Any]](command: Command, select: Callable[[Sequence[Api]], Api]) -> Command:
    @functools.wraps(command)
    @click.pass_context
    def with_session(context: click.Context, /, *args: Any, node: str | None, as_json: bool, **kwargs: Any) -> Any:
        given, source = given_nodes(node)
        as_json = wants_json(context, as_json)
        with failing_in_json(as_json):
            try:
                known = apis(given)
            except ValueError as error:
                raise click.BadParameter(str(error), param_hint=source) from error
            try:
                selected = select(known)
            except CommandError as failed:
                from txvbcast.cli.connection.waiting import explained  # imported late: rarely needed

                raise explained(failed, known, may_be_closed=True) from failed
            return command(CommandSession(selected, as_json, known, given is None), *args, **kwargs)

    return shared_options(with_session, is_root=False)  # type: ignore[return-value]


class Duration(click.ParamType):  # type: ignore[type-arg]
    """A click parameter type for a duration such as ``30s``, converted to seconds.

    :param least_s: the minimum accepted duration.
    """

    name = "duration"

    def __init__(self, least_s: float = 0.0) -> None:
        self._least_s = least_s

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Parse ``value`` into seconds, and check the minimum."""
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
    """A click parameter type for an id or other integer, with a descriptive error message.

    :param what: a description of the expected value, for the error message.
    """

    def __init__(self, what: str, least: int = 1) -> None:
        super().__init__(min=least)
        self._what = what

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse ``value`` as a decimal integer, and check the minimum."""
        if isinstance(value, str) and not value.isdecimal():
            self.fail(f"expected {self._what}, got {value!r}", param, ctx)
        return super().convert(value, param, ctx)


NODE_ID = Number("the id of a node, a number that vbcast status shows")
LEASE_ID = Number("the id of a lease, a number that vbcast kv lease list shows")
DURATION = Duration()
#: The parameter type of timeouts. Nodes accept no less than one millisecond.
TIMEOUT = Duration(least_s=0.001)


prefix_option = click.option("--prefix", default="", help="Only keys that start with this prefix.")


def to_ms(duration_s: float) -> int:
    """Convert seconds to whole milliseconds. A nonzero duration gives at least 1."""
    return max(round(duration_s * 1000), 1) if duration_s else 0


def read_input(argument: str | None, file: str | None, what: str) -> bytes:
    """Return a command's input bytes, from an argument, a file or stdin (``-``).

    :param what: the name of the input, for error messages.
    :raises click.UsageError: unless exactly one source is given and can be read.
    :raises CommandError: if the input exceeds ``INPUT_BYTES_MAX``.
    """
    if (argument is None) == (file is None):
        raise click.UsageError(f"specify the {what} either as an argument (- for stdin) or with --file")
    if argument == "-" or file == "-":
        if sys.stdin is None:
            raise click.UsageError(f"cannot read the {what}: stdin is closed")
        return _read_limited(sys.stdin.buffer, f"the {what} on stdin")
    if file is None:
        return os.fsencode(argument or "")
    try:
        with open(file, "rb") as opened:
            return _read_limited(opened, f"the {what} in {file!r}")
    except OSError as error:
        raise click.UsageError(f"cannot read {file!r}: {error.strerror}") from error


def read_text_input(argument: str | None, file: str | None, what: str) -> str:
    """Return a command's input as text. Arguments and errors are as for :func:`read_input`."""
    try:
        return read_input(argument, file, what).decode("utf-8-sig")
    except UnicodeDecodeError:
        raise CommandError("bad-request", f"the {what} is not UTF-8; save it as UTF-8") from None


def _read_limited(file: IO[bytes], what: str) -> bytes:
    content = file.read(INPUT_BYTES_MAX + 1)
    if len(content) > INPUT_BYTES_MAX:
        size = f"more than {INPUT_BYTES_MAX} bytes"
        raise CommandError("too-large", f"{what} is larger than any node accepts ({size}); is it the right file?")
    return content


def text_argument(argument: str, what: str) -> str:
    """Decode a command-line argument as UTF-8, even in an ASCII-only locale.

    :raises click.UsageError: if it is not valid UTF-8.
    """
    try:
        return os.fsencode(argument).decode()
    except UnicodeDecodeError as error:
        raise click.UsageError(f"the {what} is not UTF-8: {argument!r}") from error
