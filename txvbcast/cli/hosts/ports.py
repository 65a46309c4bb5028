"""The addresses on which a new node listens."""

import contextlib
import errno
import ipaddress
import socket
from collections.abc import Collection
from typing import Final

import click

from txvbcast.config import Config
from txvbcast.deploy.init_files import DEFAULT_PORT, PORTS_PER_NODE, NodeSpec
from txvbcast.errors import ConfigError

#: The first of a node's four ports.
FIRST_PORT: Final = DEFAULT_PORT + PORTS_PER_NODE


def node_at(number: int, host: str, port: int, is_signer: bool = False, listen: str = "") -> NodeSpec:
    """Return the settings of a node that listens on four consecutive ports, starting at ``port``."""
    return NodeSpec(number, host, port - PORTS_PER_NODE, same_ports=True, is_signer=is_signer, listen=listen)


def check_ports(node: NodeSpec, config: Config, freed_ports: Collection[int]) -> None:
    """Check that a new node will be able to listen on every address in ``config``.

    :param freed_ports: ports that may still be in use.
    :raises ConfigError: if not.
    """
    for key, address in config.listen.by_key().items():
        try:
            family, _, _, _, where = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0]
            socket.create_server(where, family=family).close()
        except OSError as error:
            is_used = error.errno == errno.EADDRINUSE
            if is_used and address.port in freed_ports:
                continue
            reason = str(error.strerror).partition(" (")[0]
            advice = "specify an address of this host with --host or --listen, or free ports with --port"
            if node.etcd is not None and key.startswith("listen.etcd"):
                advice = "give --from-etcd a file with the addresses of this host's etcd"
                advice = "stop etcd first, or add --dry-run" if is_used else advice
            raise ConfigError(f"cannot listen on {address}: {reason}; {advice}") from error


def warn_if_loopback(node: NodeSpec) -> None:
    """Warn if the node would listen on a loopback address that its host name does not reveal."""
    name = node.listen or node.host
    with contextlib.suppress(OSError):
        address = str(socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)[0][4][0])
        if ipaddress.ip_address(address).is_loopback and name.lower() not in (address, "localhost"):
            advice = "correct /etc/hosts or the configuration's listen addresses; next time, add --listen 0.0.0.0"
            click.echo(
                f"Warning: {name} resolves to the loopback address {address} on this host, so other hosts cannot "
                f"reach the node; {advice}",
                err=True,
            )
