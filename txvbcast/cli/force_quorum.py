"""``vbcast members force-quorum``: last-resort recovery from the permanent loss of a quorum."""

from __future__ import annotations

import json
import secrets
import time
from pathlib import Path
from typing import Final

import click

from txvbcast.cli.atomic_file import atomic_write
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.session import json_command, printable
from txvbcast.config import Config
from txvbcast.config.file import load
from txvbcast.core import epochs
from txvbcast.errors import ConfigError, StoreError
from txvbcast.store.force_quorum import Survivor, inspect_survivor
from txvbcast.store.force_quorum import force_quorum as force


@click.command(name="force-quorum", short_help="Recover from permanent quorum loss with one node.")
@click.argument("config", metavar="CONFIG", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--yes", is_flag=True, help="Make the change. Without --yes, only describe it.")
@json_command
def force_quorum(config: Path, yes: bool, as_json: bool) -> None:
    """Form a new cluster from one surviving node, after a majority has been lost permanently.

    CONFIG is the configuration file of the surviving node, which must be stopped. The node gets a new cluster id, which
    is also written to CONFIG, and becomes the only member. Then start it, and add nodes with vbcast init --join.

    Any data that only the lost nodes had is lost, possibly including acknowledged transactions. Choose the node with
    the longest log: vbcast verify DATA_DIR prints a node's last seq. Nodes of the old cluster cannot rejoin the new
    one.

    The key-value store's revision jumps ahead and its history counts as compacted, so fencing tokens keep rising.

    If you can bring a majority back, do that instead. If only one disk is lost, see vbcast members replace.
    """
    try:
        node = load(config)
        found = inspect_survivor(node)
        if not yes:
            _describe_only(node, found)
        if found.cluster_id == node.cluster_id:
            node = _with_another_id(config, node)
        when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
        force(node, f"{when}: an operator has begun this cluster with node {node.node_id} alone, as of seq {found.seq}")
    except (ConfigError, StoreError) as error:
        raise _refused(str(error)) from error
    if as_json:
        click.echo(json.dumps({"node_id": node.node_id, "seq": found.seq, "cluster_id": node.cluster_id}))
        return
    click.echo(f"node {node.node_id} is the only member of cluster {node.cluster_id}, with data up to seq {found.seq}")
    if node.security is not None:
        click.echo(_NEEDS_CERTIFICATE.format(config=config.name, name=f"node{node.node_id}"))
    click.echo("Start it, then add nodes with: vbcast init DIR --join HOST:PORT")


#: A certificate names its cluster, and a cluster's CA does not issue certificates for another cluster.
_NEEDS_CERTIFICATE: Final = """\
The node needs a new certificate, because its current one is for the old cluster. Create one in a new directory:
  vbcast cert add-nodes DIR/certs {config}
Then point 'security:' in {config} to the new ca.pem, {name}.pem and {name}-key.pem."""


def _describe_only(node: Config, found: Survivor) -> None:
    """Describe the effect that ``--yes`` would have.

    :raises CommandError: always, with the description.
    """
    raise _refused(
        f"nothing was changed. Node {node.node_id} has data up to seq {found.seq}, in epoch "
        f"{epochs.text(found.epoch)}, and would continue alone; data that only other nodes have would be lost. If "
        "their data directories are readable, compare them with 'vbcast verify DATA_DIR'. To use this node, add --yes"
    )


def _with_another_id(path: Path, node: Config) -> Config:
    """Replace the cluster id in a configuration file, leaving the rest unchanged. Return the new configuration.

    :raises ConfigError: if the old id does not occur exactly once in the file.
    """
    content, another = path.read_bytes(), secrets.token_hex(16)
    for encoding in ("utf-8", "utf-16-le", "utf-16-be"):
        old = node.cluster_id.encode(encoding)
        if content.count(old) == 1:
            with atomic_write(str(path), keep_mode=True) as file:
                file.write(content.replace(old, another.encode(encoding)))
            return load(path)
    raise ConfigError(
        f"{path}: set cluster.id to {json.dumps(another)} or another new id by hand, and run this command again"
    )


def _refused(detail: str) -> CommandError:
    return CommandError("refused", printable(detail), code=ExitCode.REFUSED)
