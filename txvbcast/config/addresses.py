"""Parse and validate ``HOST:PORT`` addresses."""

import ipaddress
import re
from typing import Final

from txvbcast import config  # loads Address lazily, because most commands only split addresses

#: The HTTP port of a node that ``--node`` or ``$VBCAST_NODE`` names without a port.
HTTP_PORT: Final = 8412

_LABEL: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?", re.ASCII)
_BRACKETED: Final = re.compile(r"\[(?P<host>[^\[\]]*)\]:(?P<port>.*)", re.ASCII)
_INTERFACE: Final = re.compile(r"[A-Za-z0-9._-]{1,15}", re.ASCII)
# The scheme of a URL or a Twisted endpoint string. In "tcp:8410", "tcp" is a host name.
_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*://|(tcp|tcp4|tcp6|udp|http|https):(?=.*:))", re.ASCII)
_PORT: Final = re.compile(r"[0-9]{1,5}", re.ASCII)


def parse_address(text: str) -> config.Address:
    """Parse ``HOST:PORT``. An IPv6 host must be in brackets, as in ``[::1]:8410``.

    :raises ValueError: the address is invalid. The message says why.
    """
    return config.Address(*split_address(text))


def split_address(text: str) -> tuple[str, int]:
    """Return the host and the port of an address, which is checked as by :func:`parse_address`."""
    scheme = _SCHEME.match(text)
    if scheme:
        raise ValueError(f"expected HOST:PORT without a scheme, got {text!r}{_address_hint(text[scheme.end() :])}")
    bracketed = _BRACKETED.fullmatch(text)
    if bracketed:
        host, port = bracketed["host"], bracketed["port"]
        if ":" not in host:
            raise ValueError(f"{text!r} has brackets around {host!r}, which is not an IPv6 address")
    else:
        host, colon, port = text.rpartition(":")
        if _is_ipv6(host) or _is_ipv6(text):
            raise ValueError(f"an IPv6 address must be in brackets, as in [2001:db8::1]:8410, got {text!r}")
        if not colon or ":" in host:
            raise ValueError(f"expected HOST:PORT, such as 192.0.2.1:8410, got {text!r}")
    if not _PORT.fullmatch(port):
        raise ValueError(f"the port in {text!r} is not a number")
    check_host(host)
    _check_port(int(port))
    return host, int(port)


def _address_hint(text: str) -> str:
    """Return a hint that suggests the ``HOST:PORT`` part of a URL, or an empty string if that part is invalid."""
    try:
        return f": write {parse_address(text.partition('/')[0])}"
    except ValueError:
        return ""


def check_address(address: config.Address) -> None:
    """Check that a node could listen on ``address`` or be reached there.

    :raises ValueError: the host or port is invalid. The message says why.
    """
    check_host(address.host)
    _check_port(address.port)


def _check_port(port: int) -> None:
    if not 1 <= port <= 65535:
        raise ValueError(f"expected a port from 1 to 65535, got {port}")


def check_host(host: str) -> None:
    """Check that ``host`` is a host name, a unicast IP address (without brackets) or a wildcard address.

    :raises ValueError: the host is invalid. The message says why.
    """
    ip = _ip_address(host)
    if ip is None:
        _check_host_name(host)
    elif "%" in host and not _INTERFACE.fullmatch(host.partition("%")[2]):
        raise ValueError(f"{host!r} has no valid network interface name after the %")
    elif ip.is_multicast:
        raise ValueError(f"{host} is a multicast address; nodes need unicast addresses")
    elif host == "255.255.255.255":
        raise ValueError(f"{host} is the broadcast address; nodes need unicast addresses")


def check_peer_listener(host: str) -> None:
    """Check that the peer port can be bound to ``host``. Twisted's UDP port drops the interface of an IPv6 address.

    :raises ValueError: the host is an IPv6 link-local address.
    """
    ip = _ip_address(host)
    if isinstance(ip, ipaddress.IPv6Address) and ip.is_link_local:
        raise ValueError(
            f"{host} is an IPv6 link-local address, at which a node cannot listen for peers; "
            "use an IPv4 address, or a global or unique local (fd00::/8) IPv6 address"
        )


def is_wildcard(host: str) -> bool:
    """Return whether ``host`` is a wildcard address: ``0.0.0.0`` or ``::``."""
    ip = _ip_address(host)
    return ip is not None and ip.is_unspecified


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is ``localhost`` or a loopback address."""
    ip = _ip_address(host)
    return host.lower() == "localhost" if ip is None else ip.is_loopback


def ip_version(host: str) -> int | None:
    """Return 4 or 6 for an IP address, and None for a host name."""
    ip = _ip_address(host)
    return None if ip is None else ip.version


def _ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _is_ipv6(host: str) -> bool:
    return isinstance(_ip_address(host), ipaddress.IPv6Address)


def _check_host_name(host: str) -> None:
    if host in ("", "*"):
        what = f"{host!r} is not a host" if host else "the host is missing before the port"
        raise ValueError(f"{what}; 0.0.0.0 listens on all addresses")
    labels = host.removesuffix(".").split(".")
    if ":" in host or labels[-1].isdecimal():
        raise ValueError(f"{host!r} is not a valid IP address")
    if len(host) > 253 or not all(_LABEL.fullmatch(label) for label in labels):
        raise ValueError(f"{host!r} is not a valid host name")


def reached_by(advertised: str, host: str) -> str:
    """Return the ``HOST:PORT`` at which other machines can reach an advertised listen address.

    :param advertised: the address that a remote process reported. It may be any string.
    :param host: that process's known host name or IP address, which replaces a wildcard such as ``0.0.0.0``.
    :return: the address, or an empty string if ``advertised`` is not a valid address.
    """
    try:
        address = parse_address(advertised)
    except ValueError:
        return ""
    return str(config.Address(_unmapped(host), address.port) if is_wildcard(address.host) else address)


def _unmapped(host: str) -> str:
    """Convert an IPv4-mapped IPv6 address, as reported by a dual-stack socket, to plain IPv4."""
    ip = _ip_address(host)
    return str(ip.ipv4_mapped) if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped else host


def ip_key(host: str) -> str:
    """Return a normalized form of an IP address, so that one from a socket compares equal to a configured one."""
    plain = _unmapped(host.partition("%")[0])
    return str(_ip_address(plain) or plain)


def address_key(address: config.Address) -> tuple[str, int]:
    """Return a normalized form of an address, so that equivalent addresses compare equal."""
    ip = _ip_address(address.host)
    return (str(ip) if ip else address.host.removesuffix(".").lower(), address.port)
