"""Runs other commands; ``vbcast inactive run`` ends the change whatever becomes of its command."""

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

#: What shells say of a command that is not there, or cannot be run.
NOT_FOUND = 127
NOT_RUNNABLE = 126
#: A command may leave the node away for a while: how long, and how often, its end is told until it is heard.
TELLING_S = 30.0
TELLING_PAUSE_S = 0.5


def end_change(session: CommandSession, change_id: int, outcome: str) -> dict[str, Any]:
    """Tell the node that a change is over.

    :raises CommandError: it cannot be reached, or knows of no such change under way.
    """
    return session.api.send("DELETE", f"/v1/inactive/{change_id}", {"outcome": outcome}).to_json()


def run_command(session: CommandSession, change_id: int, command: Sequence[str]) -> int:
    """Run ``command``, end the change, and return the command's exit code (128 + N if signal N ended it).

    Its end is told even if Ctrl-C or SIGTERM comes meanwhile: the command gets it, this process waits.
    """
    code = CommandRun(command, session.json).run()
    _tell(session, change_id, "done" if code == 0 else "failed")
    return code


class CommandRun:
    """A command with the streams of this process; whoever asks this process to end asks the command.

    :param output_on_stderr: what the command prints goes there.
    :param environment: besides that of this process.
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
        """Ask the command to end, also while it is starting; from any thread."""
        self._is_asked_to_end = True
        if self._child is not None:
            self._child.terminate()

    def run(self) -> int:
        """Run it; its exit code, 128 + N if signal N has ended it."""

        def pass_on(number: int, frame: FrameType | None) -> None:
            if number == signal.SIGTERM:  # Ctrl-C reaches the command from the terminal
                self.end()

        before = {number: signal.signal(number, pass_on) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            self._child = subprocess.Popen(self._command, stdout=self._output, env=self._environment)
            if self._is_asked_to_end:  # while it was starting
                self._child.terminate()
            code = self._child.wait()
        except OSError as error:
            click.echo(f"vbcast: cannot run {self._command[0]!r}: {error.strerror}", err=True)
            return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
        return code if code >= 0 else 128 - code


def _tell(session: CommandSession, change_id: int, outcome: str) -> None:
    """Tell it until it is heard; the message that it was not is all that can be done then."""
    try:
        _tell_until_heard(session, change_id, outcome)
    except (CommandError, KeyboardInterrupt) as error:
        why = error.message if isinstance(error, CommandError) else "interrupted"
        hint = f"say it with: vbcast inactive end {change_id} --outcome {outcome}"
        click.echo(f"vbcast: the node does not know that the change is over: {why}; {hint}", err=True)


def _tell_until_heard(session: CommandSession, change_id: int, outcome: str) -> None:
    give_up_at = time.monotonic() + TELLING_S
    while True:
        try:
            end_change(session, change_id, outcome)
            return
        except Interrupted:
            raise
        except CommandError as failed:
            if failed.kind == "not-found":
                return  # its time limit, or the node's own word, was quicker
            if failed.code not in (ExitCode.UNREACHABLE, ExitCode.UNKNOWN) or time.monotonic() > give_up_at:
                raise
        time.sleep(TELLING_PAUSE_S)
