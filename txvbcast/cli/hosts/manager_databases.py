"""What the recovery commands say and do about resource managers that keep their own databases."""

from __future__ import annotations

import socket
from typing import Final

import click

from txvbcast.cli.hosts.ownership import keeping_owner
from txvbcast.config import Config
from txvbcast.errors import StoreError
from txvbcast.runtime.files import sync_directory
from txvbcast.runtime.links import make_directories, pinned
from txvbcast.runtime.text import printable

_ADVICE: Final = "If a resource manager keeps its own database, empty it {when}; the node rebuilds it."

AFTER_RESET: Final = _ADVICE.format(when="before this host runs another node")
AFTER_RESTORE: Final = _ADVICE.format(when="on every host before the node starts")
AFTER_JOIN: Final = "The cluster was recovered. " + _ADVICE.format(when="before this node starts")
AFTER_FORCED_QUORUM: Final = _ADVICE.format(when="on every other host before that joins")
BEFORE_FIRST_START: Final = (
    "If a resource manager has its own database from another cluster, empty it before this node runs it. The node "
    "cannot detect such a database once the cluster's log has reached its applied_seq."
)


def may_have_databases(config: Config) -> bool:
    """Return whether a node is configured with a resource manager that may keep its own database."""
    return not config.protocol.witness and any(each.plugin != "kv" for each in config.resource_managers)


def mark_directory(config: Config) -> None:
    """Put the recovery mark into a new node's data directory.

    :raises StoreError: the directory's path has an unsafe link.
    :raises OSError: the mark cannot be written.
    """
    from txvbcast.store.recovery_mark import mark  # imported late: slow to load

    with keeping_owner(config.data_dir):
        missing = [path for path in (config.data_dir, *config.data_dir.parents) if not path.exists()]
        make_directories(config.data_dir.parent, 0o755)  # the node may run under another account
        with pinned(config.data_dir, 0o700) as directory:
            mark(directory)
        for path in missing:
            sync_directory(path.parent)


def mark_if_local(config: Config) -> None:
    """Mark the data directory of a generated configuration, unless it is on another host. Warn of a failure."""
    try:
        if config.data_dir.exists() or _runs_here(config):
            mark_directory(config)
    except (StoreError, OSError) as error:
        text = f"Warning: cannot mark {config.data_dir}, so its node will not detect a manager's old database: {error}"
        click.echo(printable(text), err=True)


def _runs_here(config: Config) -> bool:
    host = next(member.peer.host for member in config.members if member.id == config.node_id)
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except OSError:
        return False
    return True
