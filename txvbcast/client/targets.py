"""The addresses that a client can dial, both supplied by the application and discovered from nodes."""

from collections.abc import Iterable, Sequence
from typing import Final

import attrs
from zlib_ng.zlib_ng import crc32

from txvbcast.config.addresses import parse_address
from txvbcast.wire.client_messages import NodeLine

#: The initial and the maximum backoff after an address has failed.
PAUSE_S: Final = 0.05
PAUSE_S_MAX: Final = 1.0
#: The maximum backoff for the home node of an external resource manager, whose votes wait for the client's return.
HOME_PAUSE_S_MAX: Final = 0.25
#: The backoff after a node has rejected this client, which is unlikely to change without reconfiguration.
REFUSED_PAUSE_S: Final = 5.0
#: How often a client without a connection retries a node that is full, with the normal backoff, before it gives up.
FULL_RETRIES_MAX: Final = 5
#: The maximum number of known addresses.
TARGETS_MAX: Final = 1024


@attrs.define(eq=False)
class DialTarget:
    """One address that a client can dial, with its backoff state.

    :ivar given: True if the application supplied the address, and False if it was discovered from a node.
    :ivar node_id: the ID of the node at the address, or 0 if unknown.
    :ivar rank: the dial order, lowest first.
    :ivar failures: the number of failures since the last Welcome.
    :ivar retries: the number of rejections that were retried since the last Welcome.
    :ivar not_before_s: the earliest time for the next attempt.
    :ivar problem: the error of the last attempt, or an empty string.
    :ivar refused: whether the node rejected the last attempt.
    :ivar refused_standby: whether that attempt was for a standby connection, and the cause was temporary.
    :ivar is_home: whether the client returns to this node whenever it can.
    :ivar is_http: whether this is the address of a node's HTTP port, which responds with the address to use instead.
    """

    address: str
    given: bool
    rank: int
    node_id: int = 0
    failures: int = 0
    retries: int = 0
    not_before_s: float = 0.0
    problem: str = ""
    refused: bool = False
    refused_standby: bool = False
    is_home: bool = False
    is_http: bool = False

    @property
    def _pause_s_max(self) -> float:
        return HOME_PAUSE_S_MAX if self.is_home else PAUSE_S_MAX

    def failed(self, now_s: float, problem: str) -> None:
        """Record a failed attempt, and back off exponentially."""
        pause_s = min(PAUSE_S * 2.0**self.failures, self._pause_s_max)
        self.failures = min(self.failures + 1, 16)
        self._back_off(now_s + pause_s, problem)

    def rejected(self, now_s: float, reason: str, is_temporary: bool) -> None:
        """Record that the node rejected this client.

        :param is_temporary: whether the cause lies with the node, which may be stopping or full.
        """
        self.refused = True
        pause_s = HOME_PAUSE_S_MAX if self.is_home and is_temporary else REFUSED_PAUSE_S
        self._back_off(now_s + pause_s, f"refused: {reason}")

    def retry_rejection(self, now_s: float, reason: str) -> bool:
        """Record a temporary rejection as an ordinary failure. Return False if the retries are used up."""
        if self.retries >= FULL_RETRIES_MAX:
            return False
        self.retries += 1
        self.failed(now_s, f"refused: {reason}")
        return True

    def leaves(self, now_s: float, reason: str) -> None:
        """Back off from a node that has announced a pause or shutdown.

        It is still retried occasionally, in case no other node is available.
        """
        self._back_off(now_s + self._pause_s_max, f"the node left: {reason}")

    def answered(self, node_id: int) -> None:
        """Record a successful connection, and reset the backoff."""
        self.node_id = node_id
        self.failures = self.retries = 0
        self.problem = ""
        self.refused = self.refused_standby = False

    def _back_off(self, until_s: float, problem: str) -> None:
        self.not_before_s = until_s
        self.problem = problem


class DialTargets:
    """All node addresses that a client knows.

    :param addresses: the application's addresses, in order of preference.
    :param session: the session name, which seeds the order of discovered addresses. This spreads the clients of a
        leaving node over the others.
    :param are_http: whether the addresses are those of HTTP ports.
    :raises ValueError: there is no address.
    """

    def __init__(self, addresses: Iterable[str], session: str, are_http: bool = False) -> None:
        self._session = session
        self._all = {each: DialTarget(each, True, rank, is_http=are_http) for rank, each in enumerate(addresses)}
        if not self._all:
            raise ValueError("at least one endpoint is required, such as 192.0.2.1:8411; pass one, or set $VBCAST_NODE")
        self._first = next(iter(self._all.values()))

    @property
    def has_adopted_home(self) -> bool:
        """Whether :meth:`adopt_home` has been called."""
        return self._first.is_home

    def adopt_home(self) -> None:
        """Make the node at the application's first address the client's home."""
        self._first.is_home = True
        self._first.not_before_s = 0.0

    @property
    def home(self) -> DialTarget | None:
        """The address of the client's home, or None if it has none."""
        return self._first if self._first.is_home else None

    def forget_standby_rejections(self) -> None:
        """End the backoff of nodes that had no slot for a standby, because they may have one for an active client."""
        for target in self._all.values():
            if target.refused_standby:
                target.refused = target.refused_standby = False
                target.not_before_s = 0.0

    def redirect(self, target: DialTarget, address: str) -> None:
        """Replace the address of an HTTP port with that of the same node's native port."""
        others = {known: each for known, each in self._all.items() if known != target.address}
        target.address, target.is_http, self._all = address, False, others | {address: target}

    def learn(self, lines: Sequence[NodeLine]) -> None:
        """Replace the discovered addresses with the member addresses that a node has just reported.

        No address is added for a node that is reachable at an address that the application supplied.
        """
        known = {target.node_id for target in self._all.values() if target.given and not target.problem}
        discovered = {endpoint(line.client): line.node_id for line in lines if line.client}
        for address, node_id in discovered.items():
            target = self._all.get(address)
            if target is not None:
                target.node_id = node_id
            elif node_id not in known and len(self._all) < TARGETS_MAX:
                self._all[address] = DialTarget(address, False, self._spread(address), node_id)
        for address, target in tuple(self._all.items()):
            if not target.given and (address not in discovered or target.node_id in known):
                del self._all[address]

    def addresses_of(self, line: NodeLine) -> list[str]:
        """Return the addresses at which a member may be reachable, the likeliest first.

        The application's addresses count too, because the advertised one may be unreachable from here.
        """
        given = [target for target in self._all.values() if target.given and not target.is_http]
        own = [target.address for target in given if target.node_id == line.node_id]
        advertised = [endpoint(line.client)] if line.client else []
        return list(dict.fromkeys([*own, *advertised, *(target.address for target in given if not target.node_id)]))

    def _spread(self, address: str) -> int:
        return TARGETS_MAX + crc32(f"{self._session} {address}".encode())

    def best(self, now_s: float, taken: set[DialTarget], node_ids: set[int]) -> DialTarget | None:
        """Return the address to dial next, or None. Skip the addresses in ``taken`` and the nodes in ``node_ids``."""
        free = [
            target
            for target in self._all.values()
            if target not in taken and target.node_id not in node_ids and target.not_before_s <= now_s
        ]
        return min(free, key=lambda target: (target.failures, target.rank), default=None)

    def next_s(self, taken: set[DialTarget], node_ids: set[int]) -> float | None:
        """Return the earliest time at which :meth:`best` can return an address, or None."""
        times = [
            target.not_before_s
            for target in self._all.values()
            if target not in taken and target.node_id not in node_ids
        ]
        return min(times, default=None)

    def all_failed(self, but: set[DialTarget]) -> bool:
        """Return whether the last attempt failed for every address, ignoring the addresses in ``but``."""
        return all(target.problem for target in self._all.values() if target not in but)

    @property
    def all_refused(self) -> bool:
        """Whether the node at every address has rejected this client."""
        return all(target.refused for target in self._all.values())

    def problems(self) -> str:
        """Return a message that lists the last error of each address."""
        targets = self._all.values()
        if any(target.problem for target in targets):
            return "; ".join(f"{target.address}: {target.problem or 'no response yet'}" for target in targets)
        return f"no response yet from {', '.join(self._all)}; is that a node's native client port (listen.client)?"


def endpoint(client: str) -> str:
    """Convert a node's ``host:port`` to an endpoint string, escaping colons in the host.

    :raises ValueError: the address is invalid.
    """
    address = parse_address(client)
    host = address.host.replace("\\", "\\\\").replace(":", "\\:")
    return f"tcp:{host}:{address.port}"
