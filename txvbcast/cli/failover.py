"""Failover between the nodes given with ``--node``: a command uses the first one that responds."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TypeVar

from txvbcast.cli.credentials import given_credentials
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.http_client import Api
from txvbcast.config.addresses import parse_address

#: Time that a node gets to respond to a health check when there are other nodes to try.
HEALTH_TIMEOUT_S = 1.0

Result = TypeVar("Result")


class Failover:
    """A list of nodes that are tried in order. The node that responds is tried first from then on.

    Use it only for requests that are safe to send twice.
    """

    def __init__(self, nodes: Sequence[Api]) -> None:
        self._nodes = nodes
        self.api = nodes[0]  #: the node that is tried first

    @property
    def has_others(self) -> bool:
        """Whether there is more than one node to try."""
        return len(self._nodes) > 1

    @property
    def all(self) -> Sequence[Api]:
        """All nodes, in the order in which they are tried."""
        return self._in_order()

    def prefer(self, api: Api) -> None:
        """Try ``api`` first from now on, adding it to the list if it is new."""
        known = {each.url: each for each in self._nodes}
        self.api = known.setdefault(api.url, api)
        self._nodes = list(known.values())

    @contextmanager
    def persistent(self) -> Iterator[Failover]:
        """Yield a copy that keeps one persistent connection per node. The copy is not thread-safe."""
        with ExitStack() as stack:
            yield Failover([stack.enter_context(api.persistent()) for api in self._in_order()])

    def _in_order(self) -> Sequence[Api]:
        begin = self._nodes.index(self.api)
        return (*self._nodes[begin:], *self._nodes[:begin])

    def call(self, request: Callable[[Api], Result]) -> Result:
        """Call ``request`` with each node in turn, and return the first result.

        The next node is tried only if one is unreachable or the outcome is unknown.

        :raises CommandError: if the cluster rejects the request, or if it fails on every node.
        """
        for api in self._in_order():
            try:
                result = request(api)
            except CommandError as failed:
                if failed.code not in (ExitCode.UNREACHABLE, ExitCode.UNKNOWN):
                    raise
                reason = failed
            else:
                self.api = api
                return result
        raise reason


def apis(given: str) -> list[Api]:
    """Parse a list of ``HOST:PORT`` addresses or URLs, separated by commas or spaces, into a client for each.

    An address without a scheme uses HTTPS if the user gave credentials, and HTTP otherwise.

    :raises ValueError: if an address is malformed or the list is empty.
    :raises CommandError: if the credentials are unusable.
    """
    addresses = given.replace(",", " ").split()
    if not addresses:
        raise ValueError(f"expected HOST:PORT, got {given!r}")
    credentials = given_credentials()
    scheme = "http" if credentials is None else "https"
    return [Api(address if "://" in address else _url(scheme, address), credentials) for address in addresses]


def _url(scheme: str, address: str) -> str:
    if ":" not in address:
        raise ValueError(f"expected HOST:PORT, got {address!r}")
    return f"{scheme}://{parse_address(address.rstrip('/'))}"


def first_responsive(found: Iterable[Api]) -> Api:
    """Return the first node that responds to a health check. A single node is returned without a check.

    :raises CommandError: if none responds.
    """
    known = list(found)
    chosen = known[0] if len(known) == 1 else next((api for api in known if api.is_responsive(HEALTH_TIMEOUT_S)), None)
    if chosen is None:
        raise CommandError("unreachable", f"none of these nodes responded: {', '.join(api.url for api in known)}")
    return chosen
