"""Match host names and addresses against the signer's ``security.allowed_hosts``."""

from collections.abc import Iterable
from ipaddress import ip_address, ip_network


def is_allowed(host: str, patterns: Iterable[str]) -> bool:
    """Return whether ``host`` is one of the names, is below a ``*.DOMAIN``, or is an address in one of the networks."""
    return any(_matches(host.lower().rstrip("."), pattern.lower().rstrip(".")) for pattern in patterns)


def _matches(host: str, pattern: str) -> bool:
    try:
        address = ip_address(host)
    except ValueError:
        return host.endswith(pattern[1:]) if pattern.startswith("*.") else host == pattern
    try:
        return address in ip_network(pattern)
    except ValueError:
        return False
