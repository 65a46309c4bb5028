"""``vbcast members force-quorum``: last-resort recovery from the permanent loss of a quorum."""

import json
import time
from pathlib import Path

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.cli.hosts.generation import begin_generation
from txvbcast.cli.hosts.manager_databases import AFTER_FORCED_QUORUM
from txvbcast.cli.hosts.ownership import keeping_owner
from txvbcast.cli.hosts.revision_jump import revision_jump_option
from txvbcast.cli.session import json_command
from txvbcast.config import Config
from txvbcast.config.file import load
from txvbcast.core.base import epochs
from txvbcast.errors import ConfigError, StoreError
from txvbcast.runtime.text import printable
from txvbcast.store.force_quorum import Survivor, inspect_survivor
from txvbcast.store.force_quorum import force_quorum as force


@click.command(name="force-quorum")
@click.argument("config", metavar="CONFIG", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--yes", is_flag=True, help="Make the change. Without --yes, only describe it.")
@revision_jump_option
@json_command
def force_quorum(config: Path, yes: bool, small_jump: bool | None, as_json: bool) -> None:
    """Form a new cluster from one surviving node, after a majority has been lost permanently.

    CONFIG is the configuration file of the surviving node, which must be stopped. The node becomes the only member of a
    new generation of the cluster, which is written to CONFIG. Certificates stay valid. Then start it, and add nodes.

    Any data that only the lost nodes had is lost, possibly including acknowledged transactions. Choose the node with
    the longest log: vbcast verify DATA_DIR prints a node's last seq. Nodes of the old cluster cannot rejoin the new
    one.

    The key-value store's revision jumps ahead and its history counts as compacted, so fencing tokens keep rising.

    If you can bring a majority back, do that instead. If only one disk is lost, see vbcast members replace.
    """
    try:
        node = load(config)
        with keeping_owner(node.data_dir):
            found = inspect_survivor(node)
        if not yes:
            _describe_only(node, found)
        if found.cluster_id == node.qualified_cluster_id:
            node = begin_generation(config)
        when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
        reason = f"{when}: an operator has begun this cluster with node {node.node_id} alone, as of seq {found.seq}"
        with keeping_owner(node.data_dir):
            force(node, reason, small_jump)
    except (ConfigError, StoreError) as error:
        raise _refused(str(error)) from error
    cluster_id = node.qualified_cluster_id
    if as_json:
        click.echo(json.dumps({"node_id": node.node_id, "seq": found.seq, "cluster_id": cluster_id}))
        return
    click.echo(f"node {node.node_id} is the only member of cluster {cluster_id}, with data up to seq {found.seq}")
    click.echo("Start it, then add nodes with 'vbcast members invite' or 'vbcast init DIR --join HOST:PORT'.")
    click.echo(AFTER_FORCED_QUORUM)


def _describe_only(node: Config, found: Survivor) -> None:
    """Describe the effect that ``--yes`` would have.

    :raises CommandError: always, with the description.
    """
    raise _refused(
        f"nothing was changed. Node {node.node_id} has data up to seq {found.seq}, in epoch "
        f"{epochs.text(found.epoch)}, and would continue alone; data that only other nodes have would be lost. If "
        "their data directories are readable, compare them with 'vbcast verify DATA_DIR'. To use this node, add --yes"
    )


def _refused(detail: str) -> CommandError:
    return CommandError("refused", printable(detail), code=ExitCode.REFUSED)
