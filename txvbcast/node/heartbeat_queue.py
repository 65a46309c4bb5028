"""Merge the heartbeats that have piled up in a late node's sockets, so that being late causes no extra work."""

from collections.abc import Callable

import attrs
import msgspec

from txvbcast.core.base.inputs import Input, Received
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.wire.messages import Heartbeat


@attrs.define(eq=False)
class HeartbeatQueue:
    """Holds one heartbeat per sender until the end of the reactor turn, when all sockets have been read.

    To the protocol, the other heartbeats were lost. They have been authenticated and counted before they get here.

    :ivar step: passes an input to the replica.
    """

    turn: EndOfTurnQueue
    step: Callable[[Input], None]
    _held: dict[int, Heartbeat] = attrs.field(factory=dict)

    def add(self, peer: int, heartbeat: Heartbeat) -> None:
        """Hold a heartbeat from a datagram or a link."""
        if not self._held:
            self.turn.at_end_first(self.flush)
        earlier = self._held.get(peer)
        self._held[peer] = heartbeat if earlier is None else merged(earlier, heartbeat)

    def flush(self) -> None:
        """Pass the held heartbeats to the replica. A step may call :meth:`clear`."""
        while self._held:
            peer = next(iter(self._held))
            self.step(Received(peer, self._held.pop(peer)))

    def clear(self) -> None:
        """Discard the held heartbeats."""
        self._held.clear()


def merged(first: Heartbeat, second: Heartbeat) -> Heartbeat:
    """Return the later of two heartbeats, which are given in their order of arrival.

    The result keeps the other's request for a reply over the link. It also keeps the fields that only the first
    heartbeat of a round carries, because an extra heartbeat of the same round may be the master's last.
    """
    older, newer = (second, first) if (second.epoch, second.beat) < (first.epoch, first.beat) else (first, second)
    if older.epoch != newer.epoch:
        return newer
    return msgspec.structs.replace(
        newer,
        urgent=newer.urgent or older.urgent,
        state_sum=newer.state_sum or older.state_sum,
        check_sums=newer.check_sums or older.check_sums,
        lags=older.lags if newer.lags is msgspec.UNSET else newer.lags,
    )
