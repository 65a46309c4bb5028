"""Decide which calls the etcd port still serves at its connection limit, and explain each refusal."""

from collections.abc import Callable
from typing import Final

from twisted.logger import Logger

from txvbcast.api.etcd import rpcs
from txvbcast.api.grpc.calls import CallError, Code, Method
from txvbcast.api.listeners.http_channel import BESIDE_MAX, ConnectionLimiter, LimitedConnection
from txvbcast.security.log_once import LogOnce

log = Logger()

#: The number of connections beyond the limit that may have short calls. The rest of the reserve is kept for probes.
SHORT_CALLS_MAX: Final = BESIDE_MAX // 2

#: The calls that are never refused. The GET endpoints, such as ``/livez``, are never refused either.
_PROBES: Final = frozenset({rpcs.HEALTH_CHECK.path, rpcs.STATUS.path})
#: The calls that can keep a connection busy indefinitely.
_LASTING: Final = (rpcs.STREAMING.keys() - {rpcs.SNAPSHOT.path}) | {rpcs.LOCK.path, rpcs.CAMPAIGN.path}

_REMEDY: Final = "raise etcd.connections, and the open file limit if necessary, or use more nodes"


class Admission:
    """The connection limit of the etcd port.

    :param seconds: a monotonic clock.
    :ivar limiter: tracks the port's connections, and closes idle ones to free their slots.
    """

    def __init__(self, connections_max: int, seconds: Callable[[], float]) -> None:
        self.limiter = ConnectionLimiter(connections_max, on_evict=lambda: self._warn("closing idle connections"))
        self._connections_max = connections_max
        self._is_new = LogOnce(seconds)

    def check(self, connection: LimitedConnection, method: Method) -> None:
        """Admit a call that has arrived on ``connection``.

        :raises CallError: if the connection is beyond the limit, and the call may not use the reserve.
        """
        if self.limiter.is_within_limit(connection) or method.path in _PROBES:
            return
        if method.path in _LASTING or self.limiter.beyond_limit > SHORT_CALLS_MAX:
            self._warn("refusing calls on new connections")
            reason = f"etcdserver: this node has reached its limit of {self._connections_max} connections"
            raise CallError(Code.RESOURCE_EXHAUSTED, f"{reason}; use another node, or raise etcd.connections")

    def _warn(self, action: str) -> None:
        if self._is_new(action):
            message = "the etcd port has reached its limit of {limit} connections and is {action}; {remedy}"
            log.warn(message, limit=self._connections_max, action=action, remedy=_REMEDY)
