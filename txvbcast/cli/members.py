"""``vbcast members``."""

from __future__ import annotations

from typing import Any

import click

from txvbcast.cli.force_quorum import force_quorum
from txvbcast.cli.http_client import ApiResponse
from txvbcast.cli.init_join import CHANGE_S
from txvbcast.cli.session import NODE_ID, CommandSession, node_command, printable
from txvbcast.cli.status_text import fetch, master_of, standing, what
from txvbcast.cli.tables import console, table

#: How long the node may take until it says whether there is a master; it gives up by itself before this.
ELECTION_S = 60.0


@click.group()
def members() -> None:
    """The nodes of the cluster."""


@members.command(name="list")
@node_command
def list_members(session: CommandSession) -> None:
    """List the nodes and their standing."""
    answer = fetch(session)
    found = answer.field("members", list)
    if session.json:
        session.emit({"members": found}, "")
        return
    master = master_of(answer.to_json())
    rows = [
        (
            each.get("node_id"),
            each.get("name"),
            each.get("peer"),
            standing(each, master),
            _part(each),
            what(each),
            ", ".join(map(str, each["vms"] or ())),
        )
        for each in found
    ]
    console().print(table((">id", "name", "address", "standing", "vote", "what", "vms"), rows))


members.add_command(force_quorum)


def _part(member: dict[str, Any]) -> str:
    """Whether it has a vote; if not, whether that is to be so."""
    if member.get("role") in ("learner", "witness"):
        return str(member["role"])
    return "yes" if member.get("voter") else "no"


@members.command()
@click.argument("node_id", metavar="ID", type=NODE_ID)
@click.argument("address", metavar="HOST:PORT")
@click.option("--name", help="What it is called. Default: nodeID.")
@click.option("--learner", is_flag=True, help="It gets everything, and has no vote until it is promoted.")
@node_command
def add(session: CommandSession, node_id: int, address: str, name: str | None, learner: bool) -> None:
    """Make a new node a member, which the others reach at HOST:PORT (its listen.peer).

    This is for nodes whose configuration somebody else writes: vbcast init --join does both on the new machine. Then
    start the node with an empty data directory. It gets what the others have, and then its vote.

    One node joins at a time. The id of a node that was removed cannot be used again.
    """
    body = {"node_id": node_id, "peer": address, "role": "learner" if learner else "member"}
    answer = session.api.send("POST", "/v1/members", body=body | ({"name": name} if name else {}), wait_s=CHANGE_S)
    _tell(session, answer, f"node {node_id} is a member: start it, and it gets what the others have")


@members.command()
@click.argument("node_id", metavar="ID", type=NODE_ID)
@node_command
def remove(session: CommandSession, node_id: int) -> None:
    """Remove a node from the cluster, for good.

    Its process ends by itself, now or when it is started again, and its id cannot be used any more. Nothing is done if
    the others would have no quorum without it.
    """
    answer = session.api.send("DELETE", f"/v1/members/{node_id}", wait_s=CHANGE_S)
    _tell(session, answer, f"node {node_id} is a member no longer; its data directory can be deleted")


@members.command()
@click.argument("node_id", metavar="ID", type=NODE_ID)
@node_command
def promote(session: CommandSession, node_id: int) -> None:
    """Give a learner a vote."""
    answer = session.api.send("POST", f"/v1/members/{node_id}/promote", wait_s=CHANGE_S)
    _tell(session, answer, f"node {node_id} is no learner any more: it has a vote as soon as it lacks nothing")


@members.command(name="set-address")
@click.argument("node_id", metavar="ID", type=NODE_ID)
@click.argument("address", metavar="HOST:PORT")
@node_command
def set_address(session: CommandSession, node_id: int, address: str) -> None:
    """Tell the cluster that a node is reached at HOST:PORT from now on (its listen.peer).

    Links that stand go on. Then stop the node, change listen.peer in its configuration, and start it there.
    """
    answer = session.api.send("PATCH", f"/v1/members/{node_id}", body={"peer": address}, wait_s=CHANGE_S)
    _tell(session, answer, f"the others reach node {node_id} at {address}")


def _tell(session: CommandSession, answer: ApiResponse, text: str) -> None:
    session.emit(answer.to_json(), printable(text))


@members.command()
@click.argument("node_id", metavar="ID", type=NODE_ID)
@node_command
def replace(session: CommandSession, node_id: int) -> None:
    """Give the disk of a node up for lost, so that the others go on without it.

    This is needed only when the cluster itself says that it waits for that disk: vbcast status and vbcast doctor show
    it. As long as there is a master, a node whose disk is lost is just started with an empty data directory.

    Everything that only that disk held is lost. More can be lost if node ID had taken the vote of the node that is
    asked, as the other node of a cluster of two does during an absence: then it may have gone on alone, and what it
    committed meanwhile is lost too.

    Ask a node that still has the cluster's log.
    """
    answer = session.api.send("POST", f"/v1/members/{node_id}/replace", wait_s=ELECTION_S)
    document = answer.to_json()
    waits = f"the cluster still waits: {document.get('hindrance')}"
    state = f"node {document['master']} is master" if document.get("master") else waits
    session.emit(
        document,
        f"the disk of node {node_id} is given up; {state}\n"
        f"node {node_id} can be started with an empty data directory: it gets everything from the others",
    )
