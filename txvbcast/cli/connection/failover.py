"""The nodes that a command uses, and failover between them: a command uses the first one that can serve it."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from http import HTTPStatus
from typing import Any

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.admin_client.local_node import only_node
from txvbcast.cli.connection.credentials import given_credentials, given_login
from txvbcast.cli.connection.options import DEFAULT_NODE
from txvbcast.config.addresses import HTTP_PORT, split_address

#: Time that a node gets to respond to a health check when there are other nodes to try.
HEALTH_TIMEOUT_S = 1.0
#: Delay before trying the nodes again.
RETRY_S = 0.5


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

    def select(self, wait_s: float = 0.0) -> None:
        """Ask the nodes again which of them is ready, and try that one first from now on. See :func:`first_ready`.

        :param wait_s: time to keep asking while no node is ready.
        """
        self.api = first_ready(self._in_order(), wait_s)

    def get(self, path: str, query: Mapping[str, Any] | None = None, wait_s: float | None = None) -> ApiResponse:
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

    def call[Result](self, request: Callable[[Api], Result], is_idempotent: bool = True) -> Result:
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
                if self.has_others and failed.document.get("witness"):
                    failures.append(CommandError("unreachable", failed.message))
                    continue
                may_repeat = failed.code is ExitCode.UNKNOWN and is_idempotent
                if failed.code is not ExitCode.UNREACHABLE and not may_repeat:
                    raise
                failures.append(failed)
            else:
                self.api = api
                return result
        raise max(reversed(failures), key=lambda each: (each.code is ExitCode.UNKNOWN, each.kind == "no-quorum"))


def apis(given: str | None) -> list[Api]:
    """Parse a list of ``HOST[:PORT]`` addresses or URLs, separated by commas or spaces, into a client for each.

    An address without a scheme uses HTTPS if the user gave credentials. Otherwise it uses HTTP, and on this machine
    only if a trusted user listens there.

    :param given: the list, or None for the default node.
    :raises ValueError: if an address is malformed or the list is empty.
    :raises CommandError: if the credentials are unusable.
    """
    credentials, login = given_credentials(), given_login()
    if given is None:
        given = default_node(over_tcp=login is not None or credentials is not None and credentials.has_identity)
    addresses = given.replace(",", " ").split()
    if not addresses:
        raise ValueError(f"expected HOST:PORT, got {given!r}")
    scheme = "http" if credentials is None else "https"
    found = [
        Api(address, credentials) if "://" in address else Api(_url(scheme, address), credentials, checks_owner=True)
        for address in addresses
    ]
    return found if login is None else [api.logged_in(*login) for api in found]


def default_node(over_tcp: bool = False) -> str:
    """Return the address of this machine's only node, or :data:`DEFAULT_NODE`. See :func:`only_node`."""
    return only_node(over_tcp) or DEFAULT_NODE


def _url(scheme: str, address: str) -> str:
    address = address.rstrip("/")
    if address.isdecimal():
        raise ValueError(f"expected HOST:PORT, got {address!r}")
    if ":" not in address or address.endswith("]"):
        address = f"{address}:{HTTP_PORT}"
    split_address(address)
    return f"{scheme}://{address}"


def first_responsive(nodes: Sequence[Api]) -> Api:
    """Return the first node that responds to a health check. A single node is returned without a check.

    :raises CommandError: if none responds.
    """
    return next(_responding(nodes))[0]


def first_ready(nodes: Sequence[Api], wait_s: float = 0.0) -> Api:
    """Return the first node that passes ``/readyz``, or if there is none, as :func:`first_responsive` does.

    :param wait_s: time to keep asking while no node is ready.
    """
    until_s = time.monotonic() + wait_s
    while True:
        not_ready = []
        for api, is_ready in _responding(nodes):
            if is_ready:
                return api
            not_ready.append(api)
        if time.monotonic() >= until_s:
            return not_ready[0]
        time.sleep(RETRY_S)


def _responding(nodes: Sequence[Api]) -> Iterator[tuple[Api, bool]]:
    """Yield each node that responds, and whether it is ready. Raise :class:`CommandError` if there is none."""
    silent = []
    for api in nodes:
        try:
            yield api, len(nodes) == 1 or api.readiness(HEALTH_TIMEOUT_S) != HTTPStatus.SERVICE_UNAVAILABLE
        except CommandError:
            silent.append(api.url)
    if len(silent) == len(nodes):
        raise CommandError("unreachable", f"none of these nodes responded: {', '.join(silent)}")
