"""Run the command of ``vbcast inactive run``, and end the announced absence when it exits."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode, Interrupted
from txvbcast.cli.child.command_run import CommandRun
from txvbcast.cli.session import CommandSession
from txvbcast.events import ChangeOutcome

#: The node may still be unreachable when the command exits, so the request that ends the absence is retried for this
#: long.
REPORT_TIMEOUT_S = 30.0
RETRY_PAUSE_S = 0.5


def end_change(session: CommandSession, change_id: int, outcome: ChangeOutcome) -> dict[str, Any]:
    """Report the end of an announced VM change to the node, and return its response.

    :raises CommandError: if the node is unreachable or has no such change in progress.
    """
    return session.api.send("DELETE", f"/v1/inactive/{change_id}", {"outcome": outcome}).to_json()


def run_command(session: CommandSession, change_id: int, command: Sequence[str], grace_s: float) -> int:
    """Run ``command``, end the announced VM change, and return the command's exit code (128 + N if signal N killed it).

    The change is ended even after a terminating signal: it goes to the command, and this process waits for that.
    """
    code = CommandRun(command, session.json, grace_s=grace_s).run()
    _report_end(session, change_id, "done" if code == 0 else "failed")
    return code


def _report_end(session: CommandSession, change_id: int, outcome: ChangeOutcome) -> None:
    """Report the end of an announced VM change, with retries. If that fails, print the command that ends it by hand."""
    try:
        _end_with_retries(session, change_id, outcome)
    except (CommandError, KeyboardInterrupt) as error:
        why = error.message if isinstance(error, CommandError) else "interrupted"
        hint = f"end it with: vbcast inactive end {change_id} --outcome {outcome}"
        click.echo(f"vbcast: cannot report the end of the change to the node: {why}; {hint}", err=True)


def _end_with_retries(session: CommandSession, change_id: int, outcome: ChangeOutcome) -> None:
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
