"""Track problems with running peers for the node's status: rejected links, other generations and settings."""

from typing import Any, Final

from txvbcast.config import HeartbeatConfig
from txvbcast.config.units import format_duration
from txvbcast.wire.messages import Hello
from txvbcast.wire.status import OtherGeneration

#: How long a rejection stays in the status. A rejected peer retries every second or two, so one that has not been
#: rejected for this long has stopped trying.
REJECTION_EXPIRY_S: Final = 10.0
#: The most nodes of other generations that the status lists.
OTHER_GENERATIONS_MAX: Final = 64


class PeerRejections:
    """The latest link rejection or settings mismatch of each member.

    :param own_id: the ID of this node.
    :param heartbeat: this node's heartbeat settings.
    :param reactor: provides IReactorTime.
    """

    def __init__(self, own_id: int, heartbeat: HeartbeatConfig, reactor: Any) -> None:
        self._own_id = own_id
        self._heartbeat = heartbeat
        self._reactor = reactor
        self._refused: dict[int, tuple[float, str]] = {}
        self._differing: dict[int, str] = {}

    def refused(self, peer: int, reason: str) -> None:
        """Record that either side has rejected the link to ``peer``."""
        self._refused[peer] = (self._reactor.seconds(), reason)

    def linked(self, hello: Hello) -> str | None:
        """Compare the settings of a newly linked peer with this node's. Record and return any mismatch."""
        reason = self._difference(hello)
        if reason is not None:
            self._differing[hello.node_id] = reason
        return reason

    def settled(self, peer: int) -> None:
        """Clear the recorded rejection of ``peer``, because both sides have now accepted its link."""
        self._refused.pop(peer, None)

    def unlinked(self, peer: int) -> None:
        """Forget the settings mismatch of ``peer``, because its link is down."""
        self._differing.pop(peer, None)

    def all(self) -> dict[int, str]:
        """Return the current problems, by member ID."""
        since_s = self._reactor.seconds() - REJECTION_EXPIRY_S
        refused = {peer: reason for peer, (at_s, reason) in self._refused.items() if at_s >= since_s}
        return dict(sorted((refused | self._differing).items()))

    def _difference(self, hello: Hello) -> str | None:
        """Describe how a peer's heartbeat settings differ from this node's. A mismatch impairs failure detection."""
        theirs_ms = (hello.heartbeat_interval_ms, hello.heartbeat_timeout_ms)
        if theirs_ms in (heartbeat_ms(self._heartbeat), (0, 0)):
            return None
        ours, theirs = (
            " and ".join(format_duration(each / 1000) for each in pair)
            for pair in (heartbeat_ms(self._heartbeat), theirs_ms)
        )
        return (
            f"heartbeat.interval and heartbeat.timeout are {ours} at node {self._own_id} but {theirs} at node "
            f"{hello.node_id}; use the same values on every node"
        )


class OtherGenerations:
    """The nodes with this cluster's ID but another generation that have recently had a link rejected.

    :param reactor: provides IReactorTime.
    """

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._seen: dict[tuple[int, int], tuple[float, str]] = {}  # by node ID and generation; the latest is last

    def add(self, node_id: int, host: str, generation: int) -> None:
        """Record a rejected link."""
        self._seen.pop((node_id, generation), None)
        self._seen[node_id, generation] = self._reactor.seconds(), host
        if len(self._seen) > OTHER_GENERATIONS_MAX:
            del self._seen[next(iter(self._seen))]

    def to_json(self) -> list[OtherGeneration]:
        """Return the ``other_generations`` field of the node's status."""
        since_s = self._reactor.seconds() - REJECTION_EXPIRY_S
        return [
            {"node_id": node_id, "host": host, "generation": generation}
            for (node_id, generation), (at_s, host) in sorted(self._seen.items())
            if at_s >= since_s
        ]


def heartbeat_ms(heartbeat: HeartbeatConfig) -> tuple[int, int]:
    """Return the heartbeat interval and timeout in milliseconds, as Hello carries them."""
    return round(heartbeat.interval_s * 1000), round(heartbeat.timeout_s * 1000)
