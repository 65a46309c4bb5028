"""Failover between the nodes given with ``--node``: a command uses the first one that can serve it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, TypeVar

from txvbcast.cli.credentials import given_credentials
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.http_client import Api, ApiResponse
from txvbcast.config.addresses import parse_address

#: Time that a node gets to respond to a health check when there are other nodes to try.
HEALTH_TIMEOUT_S = 1.0

Result = TypeVar("Result")


class Failover:
    """A list of nodes that are tried in order. The node that responds is tried first from then on.

    A node is skipped if it is unreachable or has no quorum.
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

    def skip(self, api: Api) -> None:
        """Try the node after ``api`` first from now on."""
        self.api = self._nodes[(self._nodes.index(api) + 1) % len(self._nodes)]

    def get(self, path: str, query: Mapping[str, Any], wait_s: float) -> ApiResponse:
        """Send a GET request to the first node that can serve it. See :meth:`Api.get`."""
        return self.call(lambda api: api.get(path, query, wait_s))

    def send(
        self,
        method: str,
        path: str,
        query: Mapping[str, Any] | None = None,
        body: Mapping[str, Any] | bytes | None = None,
        wait_s: float | None = None,
        changes: bool = True,
    ) -> ApiResponse:
        """Send a request to each node in turn for as long as it has had no effect. See :meth:`Api.send`."""
        return self.call(lambda api: api.send(method, path, query, body, wait_s, changes), is_idempotent=False)

    def call(self, request: Callable[[Api], Result], is_idempotent: bool = True) -> Result:
        """Call ``request`` with each node in turn, and return the first result.

        :param is_idempotent: whether the request may go to the next node even if its outcome is unknown.
        :raises CommandError: if the cluster rejects the request, or if it fails on every node. An unknown outcome is
            reported in preference to a missing quorum, and that in preference to an unreachable node.
        """
        failures = []
        for api in self._in_order():
            try:
                result = request(api)
            except CommandError as failed:
                may_repeat = failed.code is ExitCode.UNKNOWN and is_idempotent
                if failed.code is not ExitCode.UNREACHABLE and not may_repeat:
                    raise
                failures.append(failed)
            else:
                self.api = api
                return result
        raise max(reversed(failures), key=lambda each: (each.code is ExitCode.UNKNOWN, each.kind == "no-quorum"))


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
