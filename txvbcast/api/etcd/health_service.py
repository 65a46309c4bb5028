"""The standard gRPC health service. As in etcd, it knows only the empty service name, which means the whole server."""

from collections.abc import Sequence
from typing import Final

from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.health import why_not_ready
from txvbcast.api.etcd.method import EtcdMethod
from txvbcast.api.etcd.proto.messages import HealthCheckRequest, HealthCheckResponse
from txvbcast.api.grpc.calls import CallStatus, CallStream, Code
from txvbcast.api.grpc.dispatch import STOPPED
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.runtime.clock import Clock, Timer

#: How often the status is checked while a client watches it.
POLL_INTERVAL_S: Final = 1.0

type ServingStatus = HealthCheckResponse.ServingStatus.ValueType

UNKNOWN_SERVICE: Final = CallStatus(Code.NOT_FOUND, "unknown service")


def _status(is_serving: bool) -> ServingStatus:
    return HealthCheckResponse.SERVING if is_serving else HealthCheckResponse.NOT_SERVING


class HealthService:
    """The gRPC health service on one node."""

    def __init__(self, node: Backend, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._watches: dict[HealthWatch, None] = {}
        self._timer: Timer | None = None

    def methods(self) -> Sequence[EtcdMethod]:
        """Return the service's gRPC methods."""
        return (
            rpcs.HEALTH_CHECK.bind(self.check),
            rpcs.HEALTH_WATCH.bind(lambda stream: HealthWatch(self, stream)),
        )

    def check(self, request: HealthCheckRequest, caller: CallInfo) -> HealthCheckResponse:
        """Report SERVING if the node has a master, and clients need not prefer another node."""
        if request.service:
            raise UNKNOWN_SERVICE.error()
        return HealthCheckResponse(status=_status(not why_not_ready(self._node)))

    @property
    def watched_status(self) -> ServingStatus:
        """The status for watches: SERVING while the node has a master, even during its own absence.

        gRPC clients send no calls to a server that is not serving, so one that knows only this node would be locked out
        for the whole absence. The others are notified when their connection is drained.
        """
        return _status(bool(self._node.driver.view.master) and not self._node.stalled())

    def add(self, watch: HealthWatch) -> None:
        """Keep a watch informed of the status, until :meth:`remove` is called."""
        self._watches[watch] = None
        if self._timer is None:
            self._timer = self._clock.callLater(POLL_INTERVAL_S, self._poll)

    def remove(self, watch: HealthWatch) -> None:
        """Stop informing a watch."""
        self._watches.pop(watch, None)
        if self._timer is not None and not self._watches:
            self._timer.cancel()
            self._timer = None

    def _poll(self) -> None:
        self._timer = self._clock.callLater(POLL_INTERVAL_S, self._poll)
        for watch in tuple(self._watches):
            watch.update()


class HealthWatch:
    """The server side of a health Watch stream, which sends the current status and then each change."""

    def __init__(self, service: HealthService, stream: CallStream) -> None:
        self._service = service
        self._stream = stream
        self._is_known = False  # whether the client asked for the empty service name
        self._sent: ServingStatus | None = None
        stream.on_drain = self._drain

    def received(self, message: HealthCheckRequest) -> None:
        """Start watching the service that the request names."""
        self._is_known = not message.service
        self._service.add(self)
        self.update()

    def update(self) -> None:
        """Send the status if it has changed, unless the send buffer is full."""
        status = self._service.watched_status if self._is_known else HealthCheckResponse.SERVICE_UNKNOWN
        if status != self._sent and not self._stream.is_full:
            self._sent = status
            self._stream.send(HealthCheckResponse(status=status))

    def _drain(self) -> None:
        self._stream.send(HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING))
        self._stream.end(STOPPED)

    def half_closed(self) -> None:
        """Keep the stream open after the client has finished sending, because it still reads responses."""

    def ready(self) -> None:
        """Do nothing: the next poll sends a status that was held back."""

    def lost(self) -> None:
        """Stop watching."""
        self._service.remove(self)
