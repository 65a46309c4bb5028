"""``vbcast members force-quorum``: the last resort."""

from __future__ import annotations

import json
import secrets
import time
from pathlib import Path
from typing import Final

import click

from txvbcast.cli.atomic_file import whole_file
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.session import json_command, printable
from txvbcast.config import Config
from txvbcast.config.file import load
from txvbcast.core import epochs
from txvbcast.errors import ConfigError, StoreError
from txvbcast.store.force_quorum import Survivor, look
from txvbcast.store.force_quorum import force_quorum as force


@click.command(
    name="force-quorum", short_help="Begin another cluster with one node, when most others are lost for good."
)
@click.argument("config", metavar="CONFIG", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--yes", is_flag=True, help="Do it. Without this, only what would be done is told.")
@json_command
def force_quorum(config: Path, yes: bool, as_json: bool) -> None:
    """Begin another cluster with one node, when most of the others are lost for good.

    CONFIG is the configuration of the node that goes on. It must not run. It gets a new cluster id, in CONFIG too, and
    is the only member. Then start it, and have new nodes join with vbcast init --join.

    Whatever only the lost nodes knew is lost, and that can be transactions whose clients heard that they are committed.
    Take the node that has the most: vbcast verify DATA_DIR tells how far one goes. Nodes of the old cluster cannot
    come back to the new one.

    The key-value store's revision jumps ahead and its history counts as compacted, so fencing tokens keep rising.

    As long as a majority can be brought back, do that instead. If only one disk is lost, see vbcast members replace.
    """
    try:
        node = load(config)
        found = look(node)
        if not yes:
            _tell_only(node, found)
        if found.cluster_id == node.cluster_id:
            node = _with_another_id(config, node)
        when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
        force(node, f"{when}: an operator has begun this cluster with node {node.node_id} alone, as of seq {found.seq}")
    except (ConfigError, StoreError) as error:
        raise _refused(str(error)) from error
    if as_json:
        click.echo(json.dumps({"node_id": node.node_id, "seq": found.seq, "cluster_id": node.cluster_id}))
        return
    click.echo(
        f"node {node.node_id} is the only member of cluster {node.cluster_id}, and has all up to seq {found.seq}"
    )
    if node.security is not None:
        click.echo(_NEEDS_CERTIFICATE.format(config=config.name, name=f"node{node.node_id}"))
    click.echo("Start it, then have new nodes join with: vbcast init DIR --join HOST:PORT")


#: Certificates name their cluster, and its authority makes none for another one.
_NEEDS_CERTIFICATE: Final = """\
It needs a new certificate, since the old one is for the old cluster. Make one in a new folder:
  vbcast cert add-nodes DIR/certs {config}
Name its ca.pem, {name}.pem and {name}-key.pem under 'security:' in {config}."""


def _tell_only(node: Config, found: Survivor) -> None:
    """:raises CommandError: always; nothing is to be done."""
    raise _refused(
        f"nothing is done yet. Node {node.node_id} has all up to seq {found.seq}, in epoch {epochs.text(found.epoch)}, "
        "and would go on alone with that; what only the other nodes know would be lost. Compare with their data "
        "directories, if they can be read: 'vbcast verify DATA_DIR'. If this is the one to go on with, add --yes"
    )


def _with_another_id(path: Path, node: Config) -> Config:
    """Write another cluster id into a configuration, and leave all else as it is.

    :raises ConfigError: where it stands there is not clear.
    """
    content, another = path.read_bytes(), secrets.token_hex(16)
    for encoding in ("utf-8", "utf-16-le", "utf-16-be"):
        old = node.cluster_id.encode(encoding)
        if content.count(old) == 1:
            with whole_file(str(path), keep_mode=True) as file:
                file.write(content.replace(old, another.encode(encoding)))
            return load(path)
    raise ConfigError(
        f"{path}: write {json.dumps(another)}, or another new id, under cluster: id: yourself, and run this again"
    )


def _refused(detail: str) -> CommandError:
    return CommandError("refused", printable(detail), code=ExitCode.REFUSED)
