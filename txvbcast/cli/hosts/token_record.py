"""The record of the token with which a host has joined, by which a repeated ``vbcast join`` is recognized."""

import shlex
from hashlib import sha256
from pathlib import Path

from txvbcast.cli.atomic_file import atomic_write
from txvbcast.cli.hosts.host import Host
from txvbcast.cli.hosts.node_service import start_command
from txvbcast.config.file import load
from txvbcast.deploy.init_files import NodeSpec
from txvbcast.errors import ConfigError
from txvbcast.runtime.paths import exists


def record_token(host: Host, node: NodeSpec, secret: bytes) -> None:
    """Record the token with which ``node`` is joining, for :func:`check_not_joined`."""
    with atomic_write(str(token_record(host, node.name))) as file:
        file.write(_token_digest(secret))


def token_record(host: Host, name: str) -> Path:
    """Return the path of the file that identifies the token with which node ``name`` has joined."""
    return host.home / f"{name}.joined"


def check_not_joined(host: Host, secret: bytes) -> None:
    """Check that the host's node has not joined with this token. Otherwise, say how to finish that join.

    The CA and the node ID would not identify the node, because a restored cluster can have both again.
    """
    for path in host.config_files():
        record = token_record(host, path.stem)
        if exists(record) and record.read_bytes() == _token_digest(secret):
            config = load(path)
            raise ConfigError(
                f"this host has already joined cluster {config.cluster_name} as node {config.node_id}, and "
                f"nothing was changed. Unless the node is running, start it with '{start_command(host, config)}'. "
                f"To set up its platform, run 'vbcast platform setup --config {shlex.quote(str(path))}'"
            )


def _token_digest(secret: bytes) -> bytes:
    return f"{sha256(secret).hexdigest()}\n".encode()
