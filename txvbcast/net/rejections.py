"""What stands between this node and another that runs: refused links, and settings that should be the same."""

from __future__ import annotations

from typing import Any, Final

from txvbcast.config import HeartbeatConfig
from txvbcast.config.units import format_duration
from txvbcast.wire.messages import Hello

#: A refused peer comes again every second or two: one that has not for so long is gone, and its objection with it.
REFUSAL_COUNTS_S: Final = 10.0


class PeerRejections:
    """The latest that is known of each member.

    :param own_id: this node; heartbeat: as it is configured.
    :param reactor: provides IReactorTime.
    """

    def __init__(self, own_id: int, heartbeat: HeartbeatConfig, reactor: Any) -> None:
        self._own_id = own_id
        self._heartbeat = heartbeat
        self._reactor = reactor
        self._refused: dict[int, tuple[float, str]] = {}
        self._differing: dict[int, str] = {}

    def refused(self, peer: int, reason: str) -> None:
        """One of the two sides does not want the link."""
        self._refused[peer] = (self._reactor.seconds(), reason)

    def linked(self, hello: Hello) -> str | None:
        """A link is up: what is wrong with it, if anything is."""
        reason = self._difference(hello)
        if reason is not None:
            self._differing[hello.node_id] = reason
        return reason

    def settled(self, peer: int) -> None:
        """The link was up for long enough to be wanted by both sides."""
        self._refused.pop(peer, None)

    def unlinked(self, peer: int) -> None:
        """The link is gone."""
        self._differing.pop(peer, None)

    def all(self) -> dict[int, str]:
        """The reason by member, for those of whom there is one."""
        since_s = self._reactor.seconds() - REFUSAL_COUNTS_S
        refused = {peer: reason for peer, (told_s, reason) in self._refused.items() if told_s >= since_s}
        return dict(sorted((refused | self._differing).items()))

    def _difference(self, hello: Hello) -> str | None:
        """Members that take each other for failed after different times do so without need, or late."""
        theirs_ms = (hello.heartbeat_interval_ms, hello.heartbeat_timeout_ms)
        if theirs_ms in (heartbeat_ms(self._heartbeat), (0, 0)):
            return None
        ours, theirs = (
            " and ".join(format_duration(each / 1000) for each in pair)
            for pair in (heartbeat_ms(self._heartbeat), theirs_ms)
        )
        return (
            f"heartbeat.interval and heartbeat.timeout are {ours} at node {self._own_id} but {theirs} at node "
            f"{hello.node_id}: write the same on every node"
        )


def heartbeat_ms(heartbeat: HeartbeatConfig) -> tuple[int, int]:
    """Interval and timeout as Hello tells them."""
    return round(heartbeat.interval_s * 1000), round(heartbeat.timeout_s * 1000)
