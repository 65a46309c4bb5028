"""``vbcast members invite``, ``vbcast members invitations`` and ``vbcast members revoke``."""

import datetime

import click

from txvbcast.admin_client.status_fields import read_status
from txvbcast.cli.connection.signer import certificates_in, find_signer, http_addresses
from txvbcast.cli.hosts.init import role_of
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import NODE_ID, CommandSession, Duration, node_command, to_ms
from txvbcast.config.units import format_duration
from txvbcast.runtime.text import printable
from txvbcast.security.ca import format_time
from txvbcast.security.invitations import TTL_S_MAX

#: Client timeout for a request about invitations. The node's own timeouts are shorter.
WAIT_S = 30.0


@click.command()
@click.option("--ttl", "ttl_s", type=Duration(least_s=1), default="1h", help="Validity, up to 30 days. Default: 1h.")
@click.option("--id", "node_id", metavar="ID", type=NODE_ID, help="The new node's id. Default: the next unused id.")
@click.option("--witness", is_flag=True, help="Invite a witness, which votes but serves no data.")
@click.option("--learner", is_flag=True, help="Invite a learner, which replicates all data but does not vote.")
@node_command
def invite(session: CommandSession, ttl_s: float, node_id: int | None, witness: bool, learner: bool) -> None:
    """Print a token with which one host can join the cluster: run vbcast join TOKEN there.

    Only the token goes to stdout. Keep it secret until it is used, because anyone who has it can become a member and
    then has full access. The signer, which is the node that holds the CA key, must be running when the host joins.
    """
    role = role_of(witness, learner)
    if ttl_s > TTL_S_MAX:
        raise click.BadParameter(f"expected at most {format_duration(TTL_S_MAX)}", param_hint="--ttl")
    ca = session.nodes.get("/v1/ca")
    status = session.nodes.call(read_status)
    nodes = http_addresses(status["members"])
    own = [address for address, each in nodes.items() if each == status["node_id"]]
    is_signer = ca.field("signer", bool)
    signer = own[0] if own and is_signer else find_signer(nodes, certificates_in(ca, "ca"))
    body = {"node_id": node_id, "role": role, "ttl_ms": to_ms(ttl_s), "signer": signer}
    response = session.nodes.send("POST", "/v1/invitations", body=body, wait_s=WAIT_S)
    if not session.json:
        invited = f"Invited node {response.field('node_id', int)} until {_time(response.field('expires', str))}"
        click.echo(printable(f"{invited}; the signer is node {nodes[signer]} at {signer}."), err=True)
        click.echo("On the new host, run 'vbcast join' with this token:", err=True)
    session.emit(response.to_json(), printable(response.field("token", str)))


@click.command()
@node_command
def invitations(session: CommandSession) -> None:
    """List the invitations: open, joining (the host has not connected yet), used, expired or revoked."""
    response = session.nodes.get("/v1/invitations", wait_s=WAIT_S)
    found = response.objects("invitations")
    if session.json:
        session.emit(response.to_json(), "")
        return
    rows = [(each["node_id"], each["role"], each["state"], _time(each["expires"])) for each in found]
    console().print(table((">id", "role", "state", "expires"), rows))


@click.command()
@click.argument("node_id", metavar="ID", type=NODE_ID)
@node_command
def revoke(session: CommandSession, node_id: int) -> None:
    """Revoke the invitation for node ID, so that its token no longer works."""
    response = session.nodes.send("DELETE", f"/v1/invitations/{node_id}", wait_s=WAIT_S)
    text = f"the invitation for node {node_id} is revoked"
    if response.field("is_member", bool):
        text += f", but that node is already a member; to lock it out, run 'vbcast members remove {node_id}'"
    session.emit(response.to_json(), text)


def _time(text: str) -> str:
    return format_time(datetime.datetime.fromisoformat(text))
