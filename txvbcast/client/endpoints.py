"""Parse the addresses that applications give to a client. Internally, each is a Twisted endpoint string."""

import re
from typing import Final

from txvbcast.client.targets import endpoint as endpoint_of

PORT_MAX: Final = 65535

_PLAIN: Final = re.compile(r"(?!(tcp|ssl|tls|unix):)(\[.*\]|[^:]*):[0-9]+")


def is_plain(address: str) -> bool:
    """Return whether ``address`` has the form ``HOST:PORT``, as opposed to an endpoint string."""
    return _PLAIN.fullmatch(address) is not None


def as_endpoint(address: str) -> str:
    """Convert ``HOST:PORT`` to an endpoint string, and return an endpoint string unchanged.

    :raises ValueError: the address is a URL, or its host or port is invalid.
    """
    return endpoint_of(address) if is_plain(address) or address.startswith(("http://", "https://")) else address


def host_and_port(endpoint: str) -> tuple[str, int]:
    """Return the host and port of a ``tcp:HOST:PORT`` endpoint.

    :raises ValueError: the endpoint has another form, or its host or port is invalid.
    """
    kind, _, rest = endpoint.partition(":")
    host, _, port = rest.replace("\\:", "\0").rpartition(":")
    host = host.replace("\0", ":").removeprefix("[").removesuffix("]")
    if kind != "tcp" or not host or not port.isascii() or not port.isdecimal():
        raise ValueError(f"endpoint must be HOST:PORT, such as 192.0.2.1:8411, got {endpoint!r}")
    try:
        host.encode("idna")  # the encoding that name resolution uses
    except UnicodeError as error:
        raise ValueError(f"{host!r} is not a valid host name") from error
    if int(port) > PORT_MAX:
        raise ValueError(f"port must be at most {PORT_MAX}, got {endpoint!r}")
    return host, int(port)
