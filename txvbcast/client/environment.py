"""Take a client's nodes and credentials from the environment variables that the ``vbcast`` command uses."""

import os
from collections.abc import Sequence
from typing import Final

from txvbcast.client.endpoints import is_plain
from txvbcast.client.targets import endpoint
from txvbcast.config.addresses import HTTP_PORT
from txvbcast.errors import ConfigError
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.wire import arguments

_CREDENTIALS: Final = ("VBCAST_CA", "VBCAST_CERT", "VBCAST_KEY", "VBCAST_TOKEN")


def http_endpoints() -> list[str]:
    """Return the endpoints of the HTTP ports in ``$VBCAST_NODE``.

    :raises ValueError: an address is invalid.
    """
    try:
        return [endpoint(_host_and_port(node)) for node in _nodes()]
    except ValueError as error:
        raise ValueError(f"$VBCAST_NODE: {error}") from None


def credentials(addresses: Sequence[str], given: ClientCredentials | None) -> ClientCredentials | None:
    """Return the credentials to connect with: the given ones, or else those in the environment.

    An address that names its transport, such as ``tcp:HOST:PORT`` or ``http://HOST:PORT``, is taken literally, and the
    environment's credentials are ignored.

    :param addresses: the addresses that the application has given.
    :raises TypeError: an argument has the wrong type.
    :raises ConfigError: the environment's credentials are unusable, or missing for an ``https://`` address.
    """
    if not isinstance(given, ClientCredentials | None):
        raise TypeError(f"tls must be txvbcast.client.Credentials, got {type(given).__name__}")
    if given is not None or not all(map(is_plain, arguments.many_texts("endpoints", addresses))):
        return given
    nodes = () if addresses else _nodes()
    if nodes and all(node.startswith("http://") for node in nodes):
        return None
    ca, cert, key, token = (os.environ.get(name) or None for name in _CREDENTIALS)
    if not (ca or cert or key or token or any(node.startswith("https://") for node in nodes)):
        return None
    try:
        return ClientCredentials(ca, cert, key, token or "")
    except ConfigError as error:
        raise ConfigError(f"{error} (${', $'.join(_CREDENTIALS)})") from None


def _nodes() -> list[str]:
    return os.environ.get("VBCAST_NODE", "").replace(",", " ").split()


def _host_and_port(node: str) -> str:
    address = node.removeprefix("http://").removeprefix("https://").rstrip("/")
    return f"{address}:{HTTP_PORT}" if ":" not in address or address.endswith("]") else address
