"""Run child commands. For ``vbcast inactive run``, also end the announced absence when the command exits."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from types import FrameType
from typing import Any

import click

from txvbcast.cli.exit_codes import CommandError, ExitCode, Interrupted
from txvbcast.cli.session import CommandSession

#: The shell's exit codes for a command that is not found or not executable.
NOT_FOUND = 127
NOT_RUNNABLE = 126
#: The node may still be unreachable when the command exits, so the request that ends the absence is retried for this
#: long.
REPORT_TIMEOUT_S = 30.0
RETRY_PAUSE_S = 0.5


def end_change(session: CommandSession, change_id: int, outcome: str) -> dict[str, Any]:
    """Report the end of an announced VM change to the node, and return its response.

    :raises CommandError: if the node is unreachable or has no such change in progress.
    """
    return session.api.send("DELETE", f"/v1/inactive/{change_id}", {"outcome": outcome}).to_json()


def run_command(session: CommandSession, change_id: int, command: Sequence[str]) -> int:
    """Run ``command``, end the announced VM change, and return the command's exit code (128 + N if signal N killed it).

    The change is ended even after Ctrl-C or SIGTERM: the signal goes to the command, and this process waits for it.
    """
    code = CommandRun(command, session.json).run()
    _report_end(session, change_id, "done" if code == 0 else "failed")
    return code


class CommandRun:
    """A child command that inherits this process's standard streams. SIGTERM is forwarded to it.

    :param output_on_stderr: redirect the command's stdout to stderr.
    :param environment: variables to add to this process's environment.
    """

    def __init__(
        self, command: Sequence[str], output_on_stderr: bool = False, environment: Mapping[str, str] | None = None
    ) -> None:
        self._command = command
        self._output = sys.stderr if output_on_stderr else None
        self._environment = {**os.environ, **(environment or {})}
        self._child: subprocess.Popen[bytes] | None = None
        self._is_asked_to_end = False

    def end(self) -> None:
        """Send SIGTERM to the command, or do so as soon as it has started. This is thread-safe."""
        self._is_asked_to_end = True
        if self._child is not None:
            self._child.terminate()

    def run(self) -> int:
        """Run the command and return its exit code, or 128 + N if signal N killed it."""

        def pass_on(number: int, frame: FrameType | None) -> None:
            if number == signal.SIGTERM:  # Ctrl-C reaches the command from the terminal
                self.end()

        before = {number: signal.signal(number, pass_on) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            self._child = subprocess.Popen(self._command, stdout=self._output, env=self._environment)
            if self._is_asked_to_end:  # end() was called during startup
                self._child.terminate()
            code = self._child.wait()
        except OSError as error:
            click.echo(f"vbcast: cannot run {self._command[0]!r}: {error.strerror}", err=True)
            return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
        return code if code >= 0 else 128 - code


def _report_end(session: CommandSession, change_id: int, outcome: str) -> None:
    """Report the end of an announced VM change, with retries. If that fails, print the command that ends it by hand."""
    try:
        _end_with_retries(session, change_id, outcome)
    except (CommandError, KeyboardInterrupt) as error:
        why = error.message if isinstance(error, CommandError) else "interrupted"
        hint = f"end it with: vbcast inactive end {change_id} --outcome {outcome}"
        click.echo(f"vbcast: cannot report the end of the change to the node: {why}; {hint}", err=True)


def _end_with_retries(session: CommandSession, change_id: int, outcome: str) -> None:
    give_up_at = time.monotonic() + REPORT_TIMEOUT_S
    while True:
        try:
            end_change(session, change_id, outcome)
            return
        except Interrupted:
            raise
        except CommandError as failed:
            if failed.kind == "not-found":
                return  # the change has already timed out, or the node has ended it
            if failed.code not in (ExitCode.UNREACHABLE, ExitCode.UNKNOWN) or time.monotonic() > give_up_at:
                raise
        time.sleep(RETRY_PAUSE_S)
