"""Clients that want no answer from a node that knows of no master: those whose metadata say ``hasleader: true``.

etcd's own clients say so on their streams, and go on at another node when this one ends them.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import attrs

from txvbcast.api.etcd.backend import NO_LEADER, Backend
from txvbcast.api.grpc.calls import CallStream, Method, StreamHandler, StreamReceiver, UnaryHandler
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.runtime.clock import Clock, Timer

#: How often it is looked whether there is a master; so many looks in vain end a stream, as no election takes so long.
POLL_INTERVAL_S: Final = 1.0
LOOKS_IN_VAIN_MAX: Final = 4


def _wants_leader(caller: CallInfo) -> bool:
    return caller.metadata.get("hasleader") == "true"


@attrs.define(eq=False)
class _Guarded:
    """A stream that ends without a master, between the transport and what the service has for it."""

    stream: CallStream
    receiver: StreamReceiver
    among: dict[_Guarded, None]

    def received(self, message: Any) -> None:
        self.receiver.received(message)

    def half_closed(self) -> None:
        self.receiver.half_closed()

    def ready(self) -> None:
        self.receiver.ready()

    def lost(self) -> None:
        del self.among[self]
        self.receiver.lost()


class LeaderGuard:
    """Refuses these clients' calls while there is no master, and ends their streams when it does not come back."""

    def __init__(self, node: Backend, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._streams: dict[_Guarded, None] = {}
        self._timer: Timer | None = None
        self._looks_in_vain = 0

    def guard(self, method: Method) -> Method:
        """The same call, for all clients."""
        if method.call is not None:
            return attrs.evolve(method, call=partial(self._call, method.call))
        assert method.open is not None
        return attrs.evolve(method, open=partial(self._open, method.open))

    def _call(self, call: UnaryHandler, request: Any, caller: CallInfo) -> Any:
        if _wants_leader(caller):
            self._check()
        return call(request, caller)

    def _open(self, open: StreamHandler, stream: CallStream) -> StreamReceiver:
        if not _wants_leader(stream.caller):
            return open(stream)
        self._check()
        guarded = _Guarded(stream, open(stream), self._streams)
        self._streams[guarded] = None
        if self._timer is None:
            self._timer = self._clock.callLater(POLL_INTERVAL_S, self._look)
        return guarded

    def _check(self) -> None:
        if not self._node.driver.replica.master:
            raise NO_LEADER

    def _look(self) -> None:
        self._timer = None
        self._looks_in_vain = 0 if self._node.driver.replica.master else self._looks_in_vain + 1
        if self._looks_in_vain >= LOOKS_IN_VAIN_MAX:
            for guarded in tuple(self._streams):
                guarded.stream.end(NO_LEADER)
        if self._streams:
            self._timer = self._clock.callLater(POLL_INTERVAL_S, self._look)
