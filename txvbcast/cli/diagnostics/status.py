"""``vbcast status``: show the cluster's status once, or continuously."""

import time
from typing import Any

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.connection import waiting
from txvbcast.cli.output.status_text import fetch, fetch_from, view
from txvbcast.cli.output.tables import console
from txvbcast.cli.session import DURATION, CommandSession, node_command


@click.command()
@click.option("--watch", is_flag=True, help="Keep refreshing until Ctrl-C, even while nodes are unreachable.")
@click.option("--interval", type=DURATION, default="1s", show_default=True, help="Refresh interval for --watch.")
@node_command
def status(session: CommandSession, watch: bool, interval: float) -> None:
    """Show the cluster's status, as one node sees it.

    A star marks the master. A member's standing is normal, inactive, catching up or failed. The timeouts are its
    current heartbeat and response timeouts: during an absence the first is longer, and the second is zero by default.
    The queue is the number and size of the entries retained for the member.

    NO QUORUM means that nothing can be committed, and gives the reason. Normal members are then shown as reachable or
    unreachable.

    With --watch, a terminal shows a live view. If a node stops responding, another one is used.
    """
    if watch:
        _watch(session, max(interval, 0.05))
        return
    try:
        response = fetch(session)
    except CommandError as failed:
        raise _explained(failed, session) from failed
    if session.json:
        session.emit(response.to_json(), "")
    else:
        console().print(view(response.to_json()))


def _watch(session: CommandSession, interval_s: float) -> None:
    out = console()
    if out.is_terminal and not out.is_dumb_terminal and not session.json:
        from txvbcast.cli.diagnostics.status_watch import show  # imported late: slow to load

        show(session.nodes, interval_s, out, lambda failed: _explained(failed, session))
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
    """Return the node's status, or the error as a JSON object if the request fails, so that ``--watch`` can show it."""
    try:
        return session.nodes.call(fetch_from).to_json()
    except CommandError as failed:
        return _explained(failed, session).document


def _explained(failed: CommandError, session: CommandSession) -> CommandError:
    if failed.kind != "unreachable":
        return failed
    return waiting.explained(failed, session.named, waiting.is_port_closed(failed))
