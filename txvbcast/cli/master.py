"""``vbcast master``."""

from __future__ import annotations

import click

from txvbcast.cli.exit_codes import ExitCode
from txvbcast.cli.session import NODE_ID, CommandSession, node_command
from txvbcast.cli.status_text import fetch

#: A handover waits for what is under way; the node gives up by itself before this.
HANDOVER_S = 30.0


@click.group()
def master() -> None:
    """The node that orders the log."""


@master.command()
@node_command
def show(session: CommandSession) -> int:
    """Show which node is master; exit code 3 if there is none."""
    document = fetch(session).to_json()
    found = document.get("master")
    shown = {"master": found, "epoch": document.get("epoch"), "epoch_text": document.get("epoch_text")}
    session.emit(shown, "no master is known" if found is None else f"node {found}, epoch {document.get('epoch_text')}")
    return ExitCode.UNREACHABLE if found is None else ExitCode.DONE


@master.command()
@click.option("--to", type=NODE_ID, required=True, metavar="N", help="The node that is to be master.")
@node_command
def move(session: CommandSession, to: int) -> None:
    """Hand mastership over to another node, without a pause for clients."""
    answer = session.api.send("POST", "/v1/master", body={"to": to}, wait_s=HANDOVER_S)
    session.emit(answer.to_json(), f"node {answer.field('master', int)} is master")
