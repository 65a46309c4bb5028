"""Run the command of ``vbcast kv watch -- CMD`` for the changes in a watch event."""

import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

from txvbcast.cli.child.command_run import NOT_FOUND, NOT_RUNNABLE
from txvbcast.cli.submit import field_bytes
from txvbcast.runtime.children import caller_environb
from txvbcast.runtime.text import printable

#: Linux limits a variable, with its name, to 128 KiB.
VARIABLE_BYTES_MAX: Final = 127 << 10

_PREFIX: Final = b"VBCAST_WATCH_"


def run_for_event(command: Sequence[str], event: Mapping[str, Any], output_on_stderr: bool, reads_stdin: bool) -> None:
    """Run ``command`` once for each change in ``event``, or once if it is a gap, and wait for each run.

    :param reads_stdin: whether the command can do without the value's variable.
    :raises click.exceptions.Exit: if the command fails, or a value does not fit in the variable that it needs.
    """
    if not reads_stdin:
        for change in event.get("changes", ()):  # before the first run, which a resumed watch would repeat
            _check_value(change, event.get("seq"))
    if event.get("kind") == "gap":
        _run(command, {b"EVENT": b"gap"}, b"", output_on_stderr, event.get("asked"))
    for change in event.get("changes", ()):
        seq, value = event.get("seq"), field_bytes(change, "value")
        variables = {
            b"EVENT": b"put" if change.get("version") else b"delete",
            b"SEQ": str(seq).encode(),
            b"KEY": field_bytes(change, "key").replace(b"\0", rb"\x00"),
            b"VALUE": value,
        }
        _run(command, variables, value, output_on_stderr, seq)


def _misfit(text: bytes) -> str:
    """Return why a variable cannot hold ``text``, or an empty string if it can."""
    if len(text) > VARIABLE_BYTES_MAX:
        return f"is {len(text)} bytes, more than {VARIABLE_BYTES_MAX >> 10} KiB"
    return "contains NUL" if 0 in text else ""


def _check_value(change: Mapping[str, Any], seq: object) -> None:
    if why := _misfit(field_bytes(change, "value")):
        key = printable(field_bytes(change, "key").decode(errors="backslashreplace"))
        remedy = f"make the command read it from stdin, and resume with --stdin --from {seq}"
        click.echo(f"vbcast: $VBCAST_WATCH_VALUE cannot hold the value of '{key}', which {why}; {remedy}", err=True)
        raise click.exceptions.Exit(NOT_RUNNABLE)


def _run(
    command: Sequence[str], variables: Mapping[bytes, bytes], value: bytes, output_on_stderr: bool, seq: object
) -> None:
    environment = {name: text for name, text in caller_environb().items() if not name.startswith(_PREFIX)}
    environment |= {_PREFIX + name: text for name, text in variables.items() if not _misfit(text)}
    try:
        output = sys.stderr if output_on_stderr else None
        code = subprocess.run(command, input=value, stdout=output, env=environment).returncode
        code = code if code >= 0 else 128 - code
        failure = f"{command[0]!r} exited with {code}"
    except OSError as error:
        code = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
        failure = f"cannot run {command[0]!r}: {error.strerror}"
    if code:
        click.echo(f"vbcast: {failure}; resume with --from {seq}", err=True)
        raise click.exceptions.Exit(code)
