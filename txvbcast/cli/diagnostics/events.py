"""``vbcast events``: print or follow a node's cluster events."""

import time
from contextlib import suppress
from datetime import datetime
from typing import Any, NoReturn

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import STREAM_SILENCE_S, Api
from txvbcast.cli.connection.failover import RETRY_S
from txvbcast.cli.session import CommandSession, node_command
from txvbcast.events import as_event
from txvbcast.runtime.text import printable

#: Time that the other nodes get to elect a master, after the followed node has lost its quorum.
ELECTION_S = 5.0

_NAMED = ("id", "kind", "node_id", "reason", "time_s")


@click.command()
@click.option("--follow", is_flag=True, help="Print new events as they happen, until Ctrl-C.")
@click.option("--from", "first", type=click.IntRange(0), metavar="N", help="Start at event N (0 for the oldest).")
@node_command
def events(session: CommandSession, follow: bool, first: int | None) -> None:
    """Show the cluster's events, as one node saw them.

    Without --follow, prints the events that the node has retained. With --json, prints one event per line.

    If --node lists several nodes and the current one fails or loses its quorum, --follow continues with the new events
    of another. Each node numbers its events separately.
    """
    with suppress(KeyboardInterrupt):
        if follow:
            _follow(session, first)
        for event in session.nodes.call(lambda api: list(api.events({"from": first or 0, "follow": 0}))):
            session.emit(event, line(event))


def _follow(session: CommandSession, first: int | None) -> NoReturn:
    """Print new events, changing nodes whenever another is better.

    :raises CommandError: if a node rejects the request, or no other node is left.
    """
    nodes = session.nodes
    while True:
        api = nodes.api
        try:
            _print_while_selected(session, api, first)
        except CommandError as failed:
            if failed.kind != "unreachable":
                raise
            nodes.skip(api)
            nodes.select()
            if nodes.api is api:
                raise
            time.sleep(RETRY_S)
        click.echo(f"vbcast: continuing with the events of {nodes.api.url}", err=True)
        first = None


def _print_while_selected(session: CommandSession, api: Api, first: int | None) -> None:
    """Print the events of ``api`` until it is not ready and another node is.

    That is checked at each keep-alive, and for the length of an election after the node has lost its quorum.
    """
    for _, event in api.messages("/v1/events", {"from": first}, STREAM_SILENCE_S):
        if event is not None:
            session.emit(event, line(event))
        if session.nodes.has_others and (event is None or as_event(event).get("kind") == "quorum_lost"):
            session.nodes.select(ELECTION_S if event else 0.0)
            if session.nodes.api is not api:
                return
    raise CommandError("unreachable", f"{api.url} ended the event stream: the node is shutting down")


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
