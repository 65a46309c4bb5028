"""Support for etcd's "require leader" option: fail calls with ``hasleader: true`` metadata if there is no master.

etcd's own clients set this option on their streams, and switch to another node when such a stream fails.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import attrs
from google.protobuf.message import Message

from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.backend import NO_LEADER, Backend
from txvbcast.api.etcd.proto.messages import WatchRequest
from txvbcast.api.grpc.calls import CallStream, Method, StreamHandler, StreamReceiver, UnaryHandler
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.runtime.pacer import SEND_WORK, Pacer

#: How often to check for a master, and how many consecutive checks must fail before "require leader" streams are ended.
#: A normal election finishes sooner.
POLL_INTERVAL_S: Final = 1.0
FAILED_POLLS_MAX: Final = 4


def _requires_leader(caller: CallInfo) -> bool:
    return caller.metadata.get("hasleader") == "true"


@attrs.define(eq=False)
class _Guarded:
    """Wraps the receiver of a "require leader" stream, and tracks the stream until it ends.

    :ivar check: a postponed check for a master, which is dropped if the first request resumes a watch.
    """

    stream: CallStream
    receiver: StreamReceiver
    release: Callable[[_Guarded], None]
    check: Callable[[], None] | None

    def received(self, message: Message) -> None:
        check, self.check = self.check, None
        if check and not (isinstance(message, WatchRequest) and message.create_request.start_revision):
            check()
        self.receiver.received(message)

    def half_closed(self) -> None:
        self.receiver.half_closed()

    def ready(self) -> None:
        self.receiver.ready()

    def lost(self) -> None:
        self.release(self)
        self.receiver.lost()


class LeaderGuard:
    """Enforces etcd's "require leader" option.

    Calls with this option are rejected once the node has given up waiting for a master, so a handover fails none of
    them. Open streams are ended once there has been no master for several seconds.

    A node that is starting rejects them too. A stream that resumes a watch counts as open instead, because etcd's Go
    client would not resume it again.
    """

    def __init__(self, node: Backend, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._pacer = Pacer(clock)
        self._streams: dict[_Guarded, None] = {}
        self._timer: Timer | None = None
        self._failed_polls = 0

    def guard(self, method: Method) -> Method:
        """Return ``method`` wrapped with the "require leader" check."""
        if method.call is not None:
            return attrs.evolve(method, call=partial(self._call, method.call))
        assert method.open is not None
        return attrs.evolve(method, open=partial(self._open, method.open, method.path == rpcs.WATCH.path))

    def _call(self, call: UnaryHandler, request: Message, caller: CallInfo) -> object:
        if _requires_leader(caller):
            self._check()
        return call(request, caller)

    def _open(self, open: StreamHandler, is_watch: bool, stream: CallStream) -> StreamReceiver:
        if not _requires_leader(stream.caller):
            return open(stream)
        driver = self._node.driver
        is_postponed = is_watch and driver.lacks_master and not driver.no_quorum_reason
        if not is_postponed:
            self._check()
        guarded = _Guarded(stream, open(stream), self._release, self._check if is_postponed else None)
        self._streams[guarded] = None
        if self._timer is None:
            self._timer = self._clock.callLater(POLL_INTERVAL_S, self._poll)
        return guarded

    def _release(self, guarded: _Guarded) -> None:
        del self._streams[guarded]
        if not self._streams and self._timer is not None:
            self._timer.cancel()
            self._timer, self._failed_polls = None, 0

    def _check(self) -> None:
        if self._node.driver.lacks_master:
            raise NO_LEADER.error()

    def _poll(self) -> None:
        self._timer = self._clock.callLater(POLL_INTERVAL_S, self._poll)
        self._failed_polls = 0 if self._node.driver.view.master else self._failed_polls + 1
        if self._failed_polls >= FAILED_POLLS_MAX and not self._pacer.is_busy:
            self._pacer.for_each(self._streams, lambda guarded: guarded.stream.end(NO_LEADER), 4 * SEND_WORK)
