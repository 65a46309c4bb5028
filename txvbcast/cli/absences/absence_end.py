"""Run the command of ``vbcast inactive run``, and end the announced absence when it exits."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode, Interrupted
from txvbcast.cli.absences.job_absence import JobAbsence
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


def run_command(
    session: CommandSession,
    request: Mapping[str, Any],
    change: Mapping[str, Any],
    command: Sequence[str],
    grace_s: float,
) -> int:
    """Run ``command``, end the announced VM change, and return the command's exit code (128 + N if signal N killed it).

    The change is ended even after a terminating signal: it goes to the command, and this process waits for that.

    :param request: the body of the announcement.
    :param change: the node's response to it. It has no key if the node has halted before it could announce.
    """
    job = JobAbsence(session, request, change) if "key" in change else None
    outcome: ChangeOutcome = "cancelled"
    try:
        with job.held() if job else nullcontext():
            code = CommandRun(command, session.json, grace_s=grace_s).run()
            outcome = "done" if code == 0 else "failed"
    finally:
        _report_end(session, change["change_id"], outcome, job)
    if job and job.has_expired:
        remedy = "give a longer --expect, up to inactivity.max"
        _warn(f"warning: absence {change['change_id']} expired before the command finished; {remedy}")
    return code


def _report_end(session: CommandSession, change_id: int, outcome: ChangeOutcome, job: JobAbsence | None = None) -> None:
    """Report the end of an announced VM change, with retries. If that fails, print the command that ends it by hand."""
    try:
        _with_retries(lambda: job.end(outcome) if job else end_change(session, change_id, outcome))
    except (CommandError, KeyboardInterrupt) as error:
        if isinstance(error, CommandError) and error.kind == "not-found":
            return  # the change has already timed out, or the node has ended it
        why = error.message if isinstance(error, CommandError) else "interrupted"
        hint = f"end it with: vbcast inactive end {job.selector if job else change_id} --outcome {outcome}"
        _warn(f"cannot report the end of the change to the node: {why}; {hint}")


def _warn(text: str) -> None:
    click.echo(f"vbcast: {text}", err=True)


def _with_retries(request: Callable[[], object]) -> None:
    give_up_at = time.monotonic() + REPORT_TIMEOUT_S
    while True:
        try:
            request()
            return
        except Interrupted:
            raise
        except CommandError as failed:
            if failed.code not in (ExitCode.UNREACHABLE, ExitCode.UNKNOWN) or time.monotonic() > give_up_at:
                raise
        time.sleep(RETRY_PAUSE_S)
