"""``vbcast restore``."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import attrs
import click

from txvbcast.cli.backups.backup_file import describe, read_backup
from txvbcast.cli.backups.backup_report import check_backup, refused, warn
from txvbcast.cli.backups.restored_access import (
    KEEP_ACCESS,
    is_policy_in_doubt,
    restore_warnings,
    restored_port,
)
from txvbcast.cli.backups.restored_names import describe_names, restored_node
from txvbcast.cli.backups.restored_settings import settings_warnings
from txvbcast.cli.hosts.create import (
    INVITE_OTHERS,
    create_from_backup,
    first_node,
    keep_the_ca,
    port_option,
    restored_cluster,
)
from txvbcast.cli.hosts.host import Host, refusing
from txvbcast.cli.hosts.manager_databases import AFTER_RESTORE
from txvbcast.cli.hosts.options import home_option, listen_option, start_option, systemd_option
from txvbcast.cli.hosts.outcome import start_and_report, warn_about_quota
from txvbcast.cli.hosts.ownership import keeping_owner
from txvbcast.cli.hosts.ports import warn_if_loopback
from txvbcast.cli.hosts.revision_jump import revision_jump_option
from txvbcast.cli.hosts.takeover import ReadEtcd, print_dry_run, takeover_options
from txvbcast.cli.session import NODE_ID, json_command
from txvbcast.config import Config
from txvbcast.config.file import load
from txvbcast.deploy.init_files import ClusterSpec, EtcdPortSpec, NodeSpec
from txvbcast.errors import ConfigError, StoreError
from txvbcast.runtime.paths import exists
from txvbcast.runtime.text import printable
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.store.database import DATABASE_NAME
from txvbcast.store.restore import reject_used_directory
from txvbcast.store.restore import restore as restore_to

_EXISTING_DIRECTORY = click.Path(exists=True, file_okay=False, path_type=Path)


@click.command()
@click.argument("file", metavar="FILE", type=click.Path(exists=True, dir_okay=False, allow_dash=True))
@click.argument("directory", metavar="[DIR]", type=_EXISTING_DIRECTORY, required=False)
@click.option("--host", "address", metavar="H", help="Without DIR: this host's name or address.")
@click.option(
    "--certs",
    metavar="FOLDER",
    type=_EXISTING_DIRECTORY,
    help="Without DIR: the folder with the old cluster's ca.pem and ca-key.pem. Default: this host's, if it has them.",
)
@takeover_options
@listen_option
@port_option
@home_option
@systemd_option
@start_option
@click.option(
    "--node", "node_id", metavar="ID", type=NODE_ID, help="With DIR: node to restore to. Default: the lowest id."
)
@click.option("--skip-hash-check", is_flag=True, help="Accept an etcd database without a valid SHA-256 at its end.")
@revision_jump_option
@json_command
@refusing()
def restore(
    file: str,
    directory: Path | None,
    address: str | None,
    certs: Path | None,
    read_etcd: ReadEtcd,
    listen: str,
    port: int | None,
    home: Path | None,
    systemd: bool,
    no_start: bool,
    node_id: int | None,
    skip_hash_check: bool,
    small_jump: bool | None,
    as_json: bool,
) -> None:
    """Restore the backup in FILE, or on stdin (-), into a new cluster.

    With --host, this host becomes the cluster's only node, as with vbcast create; then invite the other hosts. If the
    old cluster's CA is available, its client certificates remain valid, and the ids of removed members are not reused.

    With DIR, a directory that vbcast init wrote and whose nodes have never run, the backup is written to one node's
    data directory. The cluster resumes once all its nodes are up.

    The cluster continues with the keys, versions and request results from the backup. The key-value store's revision
    jumps ahead and its history counts as compacted, so fencing tokens keep rising.

    With --host, the node gets the backup's cluster-wide settings, except resource_managers. Empty the managers' own
    databases on every host: the nodes rebuild them.

    If the cluster replaced etcd, add --keep-access to restore the access policy in the backup. That policy overrides
    the one of --from-etcd, which is then optional and supplies the server certificate.

    FILE may also be an etcd snapshot, from etcdctl snapshot save. Its keys, revisions, leases, users and roles are
    restored, and the output says what could not be carried over. With --host, --from-etcd and --keep-access, etcd's
    clients keep their addresses and credentials.

    Nothing is overwritten. If FILE is corrupt, nothing is restored. If the command is interrupted, run it again; it
    names any directory that you must remove first.
    """
    keep_access, dry_run = read_etcd.given["keep_access"], read_etcd.given["dry_run"]
    source = read_etcd("keep_access", "dry_run") if keep_access else read_etcd()
    takeover = None if source is None else source.takeover()
    serves_etcd = keep_access or takeover is not None
    if directory is not None and not (address or certs or listen or port or systemd or no_start or serves_etcd):
        _restore_into(directory, node_id, file, not skip_hash_check, small_jump, as_json)
        return
    if directory is not None or address is None or node_id is not None:
        raise click.UsageError(
            "give either DIR or --host H; --node needs DIR, and --from-etcd, --keep-access, --certs, --listen, "
            "--port, --systemd and --no-start need --host"
        )
    host = Host.at(home, systemd)
    node = first_node(host, address, port, listen)
    kept = CertDirectory(certs) if certs else host.certs if exists(host.certs.ca_key) else None

    def check_free(node: NodeSpec, etcd: EtcdPortSpec | None) -> Config:
        """Check that the host can run the node, and return its default configuration."""
        node, cluster = attrs.evolve(node, etcd=etcd), ClusterSpec("new", "new", [node.member], "tls")
        freed = [each.port for each in (*etcd.listen, etcd.metrics) if each] if etcd else []
        host.check_free(node, [*freed, *(takeover.etcd_ports if takeover else ())] if dry_run else ())
        return host.plan(node, takeover.with_limits(cluster) if takeover else cluster)

    defaults = partial(check_free, node, takeover.port if takeover else None)
    with _restoring(file), read_backup(file, defaults, not skip_hash_check, True) as (chunks, from_etcd, origin):
        node = restored_node(origin, node, keeps_ca=kept is not None)
        etcd = restored_port(origin, host, node, takeover, keep_access)
        check_free(node, etcd.port)
        node = attrs.evolve(node, etcd=etcd.port)
        if dry_run:
            header = check_backup(chunks)
            config = host.plan(node, restored_cluster(header, host, node, kept, etcd.takeover))
        else:
            config, header = create_from_backup(chunks, host, node, kept, small_jump, etcd, origin.unpack)
    warn(
        restore_warnings(
            origin, config, keep_access, KEEP_ACCESS if dry_run else f"run 'vbcast reset', and {KEEP_ACCESS}"
        )
    )
    warn(settings_warnings(header, origin, config, is_new=True))
    warn_if_loopback(node)
    details, text = describe(header, from_etcd, end=".")
    text = "\n".join([text, *describe_names(origin, node)])
    about_ca = "The CA was kept, so existing client certificates remain valid."
    if kept is None:
        use = " for its nodes and administrators" if serves_etcd else ", so its clients need new certificates"
        about_ca = f"The cluster has a new CA{use}.\n{keep_the_ca(host)}"
    if serves_etcd:
        taken, settings = etcd.describe(config, host)
        details, text = {**details, **taken}, f"{text}\n{settings}"
    if dry_run:
        warn_about_quota(config)
        print_dry_run(details, f"Would restore to {printable(str(config.data_dir))}: {text}", as_json)
        return
    summary = f"Restored to {printable(str(config.data_dir))}: {text}\n{about_ca}"
    if origin.is_from_node:
        summary += f"\n{AFTER_RESTORE}"
    exceeds_quota = from_etcd is not None and from_etcd.exceeds_quota
    no_start = no_start or exceeds_quota or is_policy_in_doubt(origin, keep_access)
    start_and_report(host, config, no_start, as_json, summary, INVITE_OTHERS, **details, kept_ca=kept is not None)


@contextmanager
def _restoring(file: str) -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        raise refused(f"cannot restore {file}: {error}") from error


def _restore_into(
    directory: Path, node_id: int | None, file: str, checks_hash: bool, small_jump: bool | None, as_json: bool
) -> None:
    """Restore to a node that ``vbcast init`` has configured."""
    config = _config_in(directory, node_id)
    with (
        _restoring(file),
        read_backup(file, lambda: config, checks_hash) as (chunks, from_etcd, origin),
        keeping_owner(config.data_dir),
    ):
        header = restore_to(chunks, config, small_jump, origin.unpack)
    warn(settings_warnings(header, origin, config, is_new=False))
    warn(restore_warnings(origin, config, False, f"{KEEP_ACCESS} and --host instead of DIR"))
    warn_about_quota(config)
    details, text = describe(header, from_etcd, end=".")
    if as_json:
        click.echo(json.dumps({"data_dir": str(config.data_dir), "node_id": config.node_id, **details}))
        return
    click.echo(f"Restored to {printable(str(config.data_dir))}: {text}")
    if origin.is_from_node:
        click.echo(AFTER_RESTORE)
    click.echo(f"Start all nodes of the new cluster ({len(config.members)} in total). It resumes once all are up.")


def _config_in(directory: Path, node_id: int | None) -> Config:
    """Return the configuration of the node to restore to.

    :raises CommandError: if ``directory`` does not hold a new, unused cluster.
    """
    if exists(directory / DATABASE_NAME):
        raise refused(f"{directory} is the data directory of a node; specify the directory that 'vbcast init' wrote")
    files = sorted(directory.glob("node*.yaml"))
    if not files:
        raise refused(f"{directory} has no node1.yaml: create a new cluster there with 'vbcast init'")
    try:
        configs = {config.node_id: config for config in map(load, files)}
        for config in configs.values():
            reject_used_directory(config)
    except (ConfigError, StoreError) as error:
        raise refused(str(error)) from error
    if node_id is not None and node_id not in configs:
        known = ", ".join(map(str, sorted(configs)))
        raise click.BadParameter(f"{directory} has no node {node_id}; its nodes are: {known}", param_hint="--node")
    return configs[node_id or min(configs)]
