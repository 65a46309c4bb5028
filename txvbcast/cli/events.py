"""``vbcast events``: print or follow a node's cluster events."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import click

from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.session import CommandSession, node_command, printable

_NAMED = ("id", "kind", "node_id", "reason", "time_s")


@click.command()
@click.option("--follow", is_flag=True, help="Print new events as they happen, until Ctrl-C.")
@click.option("--from", "first", type=click.IntRange(0), metavar="N", help="Start at event N (0 for the oldest).")
@node_command
def events(session: CommandSession, follow: bool, first: int | None) -> None:
    """Show the cluster's events, as one node saw them.

    Without --follow, prints the events that the node has retained. With --json, prints one event per line.
    """
    if follow:
        query: dict[str, Any] = {"from": first}
    else:
        query = {"from": first or 0, "follow": 0}
    try:
        for event in session.api.events(query):
            session.emit(event, line(event))
    except KeyboardInterrupt:
        return
    if follow:
        raise CommandError("unreachable", f"{session.api.url} ended the event stream: the node is shutting down")


def line(event: dict[str, Any]) -> str:
    """Format an event as one line of text."""
    if event.get("kind") == "gap":
        return f"(events from {event.get('asked')} to before {event.get('oldest')} are no longer retained)"
    time_s = event.get("time_s")
    when = datetime.fromtimestamp(time_s).isoformat(" ", "milliseconds") if isinstance(time_s, int | float) else ""
    node = f"node {event['node_id']}" if event.get("node_id") else "cluster"
    details = " ".join(f"{name}={value}" for name, value in event.items() if name not in _NAMED)
    text = f"{event.get('id', ''):>5}  {when}  {event.get('kind', ''):16} {node:8} {event.get('reason', '')}  {details}"
    return printable(text.rstrip())
