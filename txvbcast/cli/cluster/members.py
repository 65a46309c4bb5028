"""``vbcast members``: list and change the cluster's membership."""

from collections.abc import Mapping
from contextlib import suppress

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import CHANGE_S, Api, ApiResponse
from txvbcast.admin_client.status_fields import complete, read_status
from txvbcast.cli.hosts.revision_jump import revision_jump_option
from txvbcast.cli.lazy_group import LazyCommand, LazyGroup
from txvbcast.cli.output.status_text import absence_text, fetch, master_of, standing
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import NODE_ID, CommandSession, node_command, single_node_command
from txvbcast.config.addresses import parse_address
from txvbcast.runtime.text import printable
from txvbcast.wire.status import MemberStatus

#: Client timeout for the election after a disk is replaced. The node's own timeout is shorter.
ELECTION_S = 60.0

_SLOW_TO_LOAD = {
    "invite": LazyCommand("txvbcast.cli.access.invite:invite", "Invite a host to join the cluster."),
    "invitations": LazyCommand("txvbcast.cli.access.invite:invitations", "List the invitations."),
    "revoke": LazyCommand("txvbcast.cli.access.invite:revoke", "Revoke an invitation."),
    "force-quorum": LazyCommand(
        "txvbcast.cli.cluster.force_quorum:force_quorum", "Recover from permanent quorum loss with one node."
    ),
}


@click.group(cls=LazyGroup, lazy=_SLOW_TO_LOAD)
def members() -> None:
    """List, invite, add and remove members."""


@members.command(name="list")
@node_command
def list_members(session: CommandSession) -> None:
    """List the members and their standing."""
    response = fetch(session)
    if session.json:
        session.emit({"members": response.field("members", list)}, "")
        return
    status = complete(response.to_json())
    master = master_of(status)
    rows = [
        (
            each["node_id"],
            each["name"],
            each["peer"],
            standing(each, master),
            _vote_text(each),
            absence_text(each),
            ", ".join(each["vms"]),
        )
        for each in status["members"]
    ]
    console().print(table((">id", "name", "address", "standing", "vote", "absence", "vms"), rows))


def _vote_text(member: MemberStatus) -> str:
    """Return the text of the "vote" column: ``learner`` or ``witness`` for those roles, otherwise yes or no."""
    if member["role"] in ("learner", "witness"):
        return member["role"]
    return "yes" if member["voter"] else "no"


@members.command()
@click.argument("node_id", metavar="ID", type=NODE_ID)
@click.argument("address", metavar="HOST:PORT")
@click.option("--name", help="Name of the node. Default: nodeID.")
@click.option("--learner", is_flag=True, help="Add a learner, which replicates but cannot vote until promoted.")
@node_command
def add(session: CommandSession, node_id: int, address: str, name: str | None, learner: bool) -> None:
    """Add a member whose peer address (listen.peer) is HOST:PORT.

    Use this if you write the node's configuration yourself; otherwise see vbcast members invite. Then start the node
    with an empty data directory. It catches up and then becomes a voter.

    No other node may be joining. The id of a removed node cannot be reused.
    """
    body = {"node_id": node_id, "peer": address, "role": "learner" if learner else "member"}
    response = _change(session, "POST", "/v1/members", body | ({"name": name} if name else {}))
    _print(session, response, f"node {node_id} is now a member; start it, and it will catch up")


@members.command()
@click.argument("node_id", metavar="ID", type=NODE_ID)
@node_command
def remove(session: CommandSession, node_id: int) -> None:
    """Permanently remove a node from the cluster.

    The node's process exits, either now or when it is next started, and its id cannot be reused. The removal is
    rejected if the remaining members would have no quorum.
    """
    is_last_signer = _is_last_signer(session, node_id)
    response = _change(session, "DELETE", f"/v1/members/{node_id}")
    if is_last_signer:
        click.echo(
            f"Warning: node {node_id} was the only signer that responded. Keep its CA key, and give it to another "
            "node, or no host can join or renew its certificate: see 'The signer' in docs/operations/certificates.md",
            err=True,
        )
    _print(session, response, f"node {node_id} is no longer a member; its data directory can be deleted")


def _is_last_signer(session: CommandSession, node_id: int) -> bool:
    """Return whether this member responds as a signer, and no other member does."""
    from txvbcast.cli.connection.signer import certificates_in, find_signer, http_addresses  # slow to load

    is_signer = False
    with suppress(CommandError):
        authorities = certificates_in(session.api.get("/v1/ca"), "ca")
        nodes = http_addresses(read_status(session.api)["members"])
        is_signer = bool(find_signer([each for each in nodes if nodes[each] == node_id], authorities))
        find_signer([each for each in nodes if nodes[each] != node_id], authorities)
        return False
    return is_signer


@members.command()
@click.argument("node_id", metavar="ID", type=NODE_ID)
@node_command
def promote(session: CommandSession, node_id: int) -> None:
    """Promote a learner to a voter."""
    response = _change(session, "POST", f"/v1/members/{node_id}/promote")
    _print(session, response, f"node {node_id} was promoted; it becomes a voter as soon as it has caught up")


@members.command(name="set-address")
@click.argument("node_id", metavar="ID", type=NODE_ID)
@click.argument("address", metavar="HOST:PORT")
@node_command
def set_address(session: CommandSession, node_id: int, address: str) -> None:
    """Change a member's peer address (listen.peer) to HOST:PORT.

    A node that starts with a new address for itself in members is moved automatically. This command is for an
    address that the cluster has not learned in that way.

    Established links stay up. Afterwards stop the node, change listen.peer and members in its configuration, and start
    it at the new address. If the host changes, also renew the node's certificate with vbcast cert renew.
    """
    from txvbcast.security.expiry import renewal_advice  # imported late: slow to load

    response = _change(session, "PATCH", f"/v1/members/{node_id}", {"peer": address})
    advice = renewal_advice([parse_address(address).host], f"the host of node {node_id}")
    text = f"the peer address of node {node_id} is now {address}; if its certificate lacks that address, {advice}"
    _print(session, response, text)


def _change(session: CommandSession, method: str, path: str, body: Mapping[str, object] | None = None) -> ApiResponse:
    """Request a membership change. It is safe to repeat, so an unknown outcome also leads to the next node.

    The outcome stays unknown if that node rejects the change, because the earlier attempt can still commit.
    """
    unknown: list[CommandError] = []

    def attempt(api: Api) -> ApiResponse:
        try:
            return api.send(method, path, body=body, wait_s=CHANGE_S)
        except CommandError as failed:
            if failed.code is ExitCode.UNKNOWN:
                unknown.append(failed)
            elif unknown and failed.code is not ExitCode.UNREACHABLE:
                detail = f"{unknown[0].message}; {api.url} then rejected the change: {failed.message}"
                raise unknown[0].with_detail(detail) from failed
            raise

    return session.nodes.call(attempt)


def _print(session: CommandSession, response: ApiResponse, text: str) -> None:
    session.emit(response.to_json(), printable(text))


@members.command()
@click.argument("node_id", metavar="ID", type=NODE_ID)
@revision_jump_option
@single_node_command
def replace(session: CommandSession, node_id: int, small_jump: bool | None) -> None:
    """Declare a node's disk lost, so that the cluster continues without it.

    This is needed only when vbcast status or vbcast doctor reports that the cluster is waiting for that disk. As long
    as there is a master, just start a node that lost its disk with an empty data directory.

    Any data that only that disk held is lost. More can be lost if node ID had removed the contacted node from the
    voters, as quorum.planned_floor allows during an absence: node ID may then have continued alone, and everything
    that it committed meanwhile is lost too.

    Run this against a node that still has the cluster's log.
    """
    body = None if small_jump is None else {"revision_jump": "small" if small_jump else "large"}
    response = session.api.send("POST", f"/v1/members/{node_id}/replace", body=body, wait_s=ELECTION_S)
    document = response.to_json()
    waits = f"the cluster is still waiting: {document.get('hindrance') or 'an election is in progress'}"
    state = f"node {document['master']} is master" if document.get("master") else waits
    session.emit(
        document,
        f"the disk of node {node_id} was declared lost; {state}\n"
        f"node {node_id} can be started with an empty data directory; it will catch up from the other members\n"
        "if a resource manager of that node keeps its own database, empty that too",
    )
