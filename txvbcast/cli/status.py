"""``vbcast status``."""

from __future__ import annotations

import time
from typing import Any

import click

from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.session import DURATION, CommandSession, node_command
from txvbcast.cli.status_text import fetch, view
from txvbcast.cli.status_watch import show
from txvbcast.cli.tables import console


@click.command()
@click.option("--watch", is_flag=True, help="Go on showing it until Ctrl-C, also while nodes are away.")
@click.option("--interval", type=DURATION, default="1s", show_default=True, help="How often --watch asks.")
@node_command
def status(session: CommandSession, watch: bool, interval: float) -> None:
    """Show the cluster as one node sees it.

    The star marks the master. The timeouts are those for the member's heartbeats and for its answers, as they are
    now: longer, and nothing, while it is away. The queue is what is kept for it: entries and bytes.

    NO QUORUM says that nothing can be decided now, and why. Of the members is then told who is there.

    With --watch a terminal shows a page that follows the cluster. When a node does not answer, another one is asked.
    """
    if watch:
        _watch(session, max(interval, 0.05))
        return
    answer = fetch(session)
    if session.json:
        session.emit(answer.to_json(), "")
    else:
        console().print(view(answer.to_json()))


def _watch(session: CommandSession, interval_s: float) -> None:
    out = console()
    if out.is_terminal and not out.is_dumb_terminal and not session.json:
        show(session.nodes, interval_s, out)
        return
    try:
        while True:
            document = _document(session)
            if session.json:
                session.emit(document, "")
            else:
                out.print(view(document), "")
            time.sleep(interval_s)
    except KeyboardInterrupt:
        return


def _document(session: CommandSession) -> dict[str, Any]:
    """The status, or the problem that there is none: someone who watches wants to see that too."""
    try:
        return fetch(session).to_json()
    except CommandError as failed:
        return failed.document
