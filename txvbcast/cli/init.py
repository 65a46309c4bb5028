"""``vbcast init``: writes the configuration of a new cluster, or of a node that joins one."""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import click

from txvbcast.cli.credentials import credential_options
from txvbcast.cli.failover import apis, first_that_answers
from txvbcast.cli.http_client import Api
from txvbcast.cli.init_files import CERTS, DEFAULT_HOST, DEFAULT_NAME, DEFAULT_PORT, write_cluster
from txvbcast.cli.init_join import JoinRequest, join
from txvbcast.cli.session import NODE_ID, json_command
from txvbcast.cli.unit import unit_name
from txvbcast.config.file import load
from txvbcast.errors import ConfigError
from txvbcast.security.cert_dir import CertDirectory


@click.command(short_help="Write the configuration of a new cluster, or of a new node.")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@click.option("--nodes", metavar="N", type=int, help="A new cluster, with so many nodes.")
@click.option(
    "--join", "joined", metavar="HOST:PORT", help="One node that joins the cluster of this one (its HTTP port)."
)
@click.option(
    "--id", "node_id", metavar="ID", type=NODE_ID, help="With --join: its id. Default: the next that is free."
)
@click.option(
    "--witness", is_flag=True, help="The last node is a witness: it has a vote, and no data. With --join, the new one."
)
@click.option("--learner", is_flag=True, help="With --join: it gets everything, and has no vote.")
@click.option(
    "--host",
    "hosts",
    metavar="H",
    multiple=True,
    help=f"Name or address of the machine: one for all nodes, or one for each in order. Default {DEFAULT_HOST}; with "
    "--join the address by which this machine reaches the other node.",
)
@click.option(
    "--base-port",
    metavar="P",
    type=int,
    default=DEFAULT_PORT,
    help=f"Node k has the ports P + 10 k, and the three behind. Default {DEFAULT_PORT}.",
)
@click.option("--name", metavar="CLUSTER", help=f"Name of the new cluster. Default {DEFAULT_NAME}.")
@click.option("--insecure", is_flag=True, help="Without certificates: whoever can connect may do everything.")
@click.option(
    "--data",
    metavar="FOLDER",
    type=click.Path(path_type=Path),
    help="Where each node makes its data directory, such as /var/lib/txvbcast. Default DIR.",
)
@click.option("--systemd", is_flag=True, help="Write a systemd unit for each node, too.")
@partial(credential_options, hidden=True)
@json_command
def init(
    directory: Path,
    nodes: int | None,
    joined: str | None,
    node_id: int | None,
    witness: bool,
    learner: bool,
    hosts: tuple[str, ...],
    base_port: int,
    name: str | None,
    insecure: bool,
    data: Path | None,
    systemd: bool,
    as_json: bool,
) -> None:
    """Write the configuration of a new cluster, or of a new node for one that runs.

    With --nodes, DIR gets node1.yaml, node2.yaml ... and a data directory for each node. The folder DIR/certs gets
    their certificates, yours (admin.pem), and the key that makes more of them.

    With --join, DIR gets the same for one more node, and the cluster takes it for a member. Use the DIR that --nodes
    has written, so that there is a certificate, too. Then copy the files to the new machine, which --host names. Once
    the node is started it gets what the others have, and then its vote.

    Nothing is overwritten.
    """
    if (nodes is None) == (joined is None):
        raise click.UsageError("say either --nodes N, for a new cluster, or --join HOST:PORT, for one that runs")
    if joined is None and (node_id or learner):
        raise click.UsageError("--id and --learner are for a node that joins a cluster: give --join HOST:PORT")
    if joined is not None and (name or len(hosts) > 1):
        raise click.UsageError(
            "with --join there is one node, and the cluster has its name: leave out --name, and all but one --host"
        )
    try:
        if joined is None:
            files = write_cluster(
                directory,
                nodes or 0,
                hosts or (DEFAULT_HOST,),
                base_port,
                name or DEFAULT_NAME,
                insecure,
                systemd,
                witness,
                data,
            )
        else:
            host = hosts[0] if hosts else ""
            role = _role(witness, learner)
            wanted = JoinRequest(_api(joined), directory, host, base_port, node_id or 0, role, systemd, insecure, data)
            files = [join(wanted)]
    except ConfigError as error:
        raise click.UsageError(str(error)) from error
    if as_json:
        click.echo(json.dumps({"files": [str(path) for path in files]}))
        return
    certificate = CertDirectory(directory / CERTS).files(files[0].stem).certificate
    if not insecure and not certificate.exists():
        click.echo(_MISSING.format(config=_quoted(files[0]), name=files[0].stem, certs=_quoted(certificate.parent)))
    _tell_start(files, systemd)
    if not insecure and certificate.exists():
        name = files[0].stem if len(files) == 1 else "nodeK"
        folder = f"{name}, " if data is None else ""
        certs, http = _quoted(certificate.parent), load(files[0]).listen.http
        click.echo(_COPIED.format(name=name, data=folder, certs=certs, http=http))


def _role(witness: bool, learner: bool) -> str:
    if witness and learner:
        raise click.UsageError("--witness has a vote and --learner has none: give one of them")
    return "witness" if witness else "learner" if learner else "member"


def _api(address: str) -> Api:
    try:
        return first_that_answers(apis(address))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--join") from error


def _tell_start(files: Sequence[Path], systemd: bool) -> None:
    if systemd:
        click.echo("Written. To have systemd run a node, do what its file says at the top:")
        for path in files:
            click.echo(f"  {path.with_name(unit_name(path.stem))}")
        return
    click.echo("Written. Start each node with its line:")
    for path in files:
        click.echo(f"  twistd -n vbcast --config {_quoted(path)}")


def _quoted(path: Path) -> str:
    return shlex.quote(str(path))


#: What is left to do for a node that has joined without a certificate.
_MISSING: Final = """\
The node needs a certificate. Type this where the cluster's ca-key.pem is, with a copy of {config}:
  vbcast cert add-nodes DIR/certs {name}.yaml
Then copy ca.pem, {name}.pem and {name}-key.pem from there to {certs}.
"""

#: What goes where, and what is to be kept secret.
_COPIED: Final = """
A node on another machine needs there {name}.yaml, {data}and in certs ca.pem, {name}.pem and {name}-key.pem.
Commands on a node's own machine need nothing. Elsewhere they need your certificate and its key:
  vbcast --node {http} --cert {certs}/admin.pem status
Keep secret {certs}/ca-key.pem: it can make anybody a node or a user. No node needs it."""
