"""Parse endpoint strings for the clients that do not use Twisted."""

from __future__ import annotations

from typing import Final

PORT_MAX: Final = 65535


def host_and_port(endpoint: str) -> tuple[str, int]:
    """Return the host and port of a ``tcp:HOST:PORT`` endpoint.

    :raises ValueError: the endpoint has another form, or its host or port is invalid.
    """
    kind, _, rest = endpoint.partition(":")
    host, _, port = rest.replace("\\:", "\0").rpartition(":")
    host = host.replace("\0", ":").removeprefix("[").removesuffix("]")
    if kind != "tcp" or not host or not port.isascii() or not port.isdecimal():
        raise ValueError(f"endpoint must be tcp:HOST:PORT, such as tcp:192.0.2.1:8411, got {endpoint!r}")
    try:
        host.encode("idna")  # the encoding that name resolution uses
    except UnicodeError as error:
        raise ValueError(f"{host!r} is not a valid host name") from error
    if int(port) > PORT_MAX:
        raise ValueError(f"port must be at most {PORT_MAX}, got {endpoint!r}")
    return host, int(port)
