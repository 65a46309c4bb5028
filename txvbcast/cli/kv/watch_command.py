"""Run the command of ``vbcast kv watch -- CMD`` for the changes in a watch event."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

from txvbcast.cli.child.command_run import NOT_FOUND, NOT_RUNNABLE
from txvbcast.cli.submit import field_bytes

#: Larger values are passed only on stdin, because the system limits the size of the environment.
VARIABLE_BYTES_MAX: Final = 32 << 10

_PREFIX: Final = b"VBCAST_WATCH_"


def run_for_event(command: Sequence[str], event: Mapping[str, Any], output_on_stderr: bool) -> None:
    """Run ``command`` once for each change in ``event``, or once if it is a gap, and wait for each run.

    :raises click.exceptions.Exit: with the command's exit code, if it fails.
    """
    if event.get("kind") == "gap":
        _run(command, {b"EVENT": b"gap"}, b"", output_on_stderr, event.get("asked"))
    for change in event.get("changes", ()):
        seq, value = event.get("seq"), field_bytes(change, "value")
        variables = {
            b"EVENT": b"put" if change.get("version") else b"delete",
            b"SEQ": str(seq).encode(),
            b"KEY": field_bytes(change, "key"),
            b"VALUE": value,
        }
        _run(command, variables, value, output_on_stderr, seq)


def _run(
    command: Sequence[str], variables: Mapping[bytes, bytes], value: bytes, output_on_stderr: bool, seq: object
) -> None:
    environment = {name: text for name, text in os.environb.items() if not name.startswith(_PREFIX)}
    environment |= {
        _PREFIX + name: text for name, text in variables.items() if len(text) <= VARIABLE_BYTES_MAX and 0 not in text
    }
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
