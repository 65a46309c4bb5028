"""Connect a replica to the other nodes: turn the network's events into inputs, and execute the network's effects."""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Protocol

from msgspec import UNSET
from msgspec.structs import replace

from txvbcast import errors
from txvbcast.core.base import effects, inputs
from txvbcast.core.base.inputs import Identity, Input, KnownDisk
from txvbcast.core.replica import Replica
from txvbcast.core.view import ReplicaView
from txvbcast.node.absence_ends import AbsenceEnds
from txvbcast.node.heartbeat_queue import HeartbeatQueue
from txvbcast.node.link_monitor import LinkMonitor, MonitoredLinks
from txvbcast.node.metrics import NodeMetrics
from txvbcast.node.ticker import Ticker
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.wire.messages import Claim, Clients, Draining, DrainMessage, Heartbeat, MemberLine, Message, Probe


class Transport(MonitoredLinks, Protocol):
    """The transport to the other nodes."""

    def send(self, to: int, message: Message) -> None:
        """Send a message over the link to a peer, or drop it if there is no link."""

    def send_datagram(self, to: int, message: Message) -> None:
        """Send a message immediately as a datagram, which may be lost."""

    def drop_datagrams(self) -> None:
        """Discard the datagrams that are queued in the socket."""

    def reset_links(self, reason: str) -> None:
        """Close and reopen every link."""

    def set_members(self, members: tuple[MemberLine, ...]) -> None:
        """Set the current members, and close the links to all other nodes."""

    def peer_settings(self, key: str) -> Mapping[int, str]:
        """Return the value that each linked member reports for a cluster-wide setting, if it has one."""

    def peer_managers(self) -> Mapping[int, Collection[str]]:
        """Return the names of the resource managers of each linked member that has reported its settings."""


class PeerHost(Protocol):
    """The parts of the driver that :class:`PeerLinks` uses."""

    replica: Replica
    view: ReplicaView
    node_metrics: NodeMetrics
    halted: bool


class PeerLinks:
    """The node's side of its links. It implements :class:`txvbcast.net.link.Receiver`.

    :param step: passes an input to the replica.
    :param halt: halts the node with an error.
    :ivar is_rejected_copy: whether the node has halted as a duplicate while its disk was untrusted.
    """

    def __init__(
        self,
        host: PeerHost,
        network: Transport,
        link_monitor: LinkMonitor,
        ticker: Ticker,
        turn: EndOfTurnQueue,
        step: Callable[[Input], None],
        halt: Callable[[BaseException], None],
    ) -> None:
        self.on_drain_message: Callable[[int, DrainMessage], None] = lambda peer, message: None
        self.is_rejected_copy = False
        self.absence_ends = AbsenceEnds(host.replica)
        self._host = host
        self._network = network
        self._link_monitor = link_monitor
        self._ticker = ticker
        self._heartbeats = HeartbeatQueue(turn, step)
        self._step = step
        self._halt = halt

    def effect_handlers(self) -> dict[type, Callable[[Any], None]]:
        """Return the function that executes each of the network's effects."""
        return {
            effects.Send: lambda e: self._network.send(e.to, e.message),
            effects.SendDatagram: lambda e: self._network.send_datagram(e.to, e.message),
            effects.DropDatagrams: self._drop_datagrams,
            effects.ConfirmDelivery: self._link_monitor.confirm_delivery,
            effects.ResetLinks: self._reset_links,
            effects.MembersKnown: lambda e: self._network.set_members(e.members),
        }

    def received(self, peer: int, message: Message) -> None:
        """Handle a message from a peer."""
        self._link_monitor.heard.add(peer)
        if type(message) is Draining or type(message) is Clients:  # not part of the consensus protocol
            self.on_drain_message(peer, message)
            return
        if type(message) is Heartbeat and self._ticker.was_recently_late():
            self._heartbeats.add(peer, message)
            return
        if type(message) is Probe:  # it shows that its sender is no longer master, so no heartbeat may follow it
            self._heartbeats.flush()
        elif type(message) is Claim:
            self._host.node_metrics.note_claim(message)
        self._step(inputs.Received(peer, message))

    def identity(self) -> Identity:
        """Return the identity that this node presents on a new link."""
        return replace(self._host.replica.identity, absences=self.absence_ends.report() or UNSET)

    def rejection_reason(self, peer: int, identity: Identity) -> str | None:
        """Return why a link to a peer with this identity is rejected, or None if it is accepted."""
        return self._host.view.rejection_reason(peer, identity)

    def former_disk_reason(self, peer: int, identity: Identity) -> str | None:
        """Return why a machine that was replaced must wait for its link, or None if this peer need not wait."""
        return self._host.replica.disks.former.rejection_reason(peer, identity)

    def conflict(self, peer: int, identity: Identity) -> str | None:
        """Return why the peer's log conflicts with this node's, or None if the logs are compatible."""
        return self._host.view.divergence_reason(peer, identity)

    def peer_diverged(self, peer: int, identity: Identity, reason: str) -> None:
        """Handle a link that either side has rejected because the two nodes' logs have diverged."""
        self._step(inputs.PeerDiverged(peer, identity, reason))

    def removal_notice(self, peer: int) -> str | None:
        """Return the message that tells a removed member's process to exit, or None if ``peer`` was not removed."""
        return self._host.view.removal_notice(peer)

    def uses_registered_disk(self, peer: int, identity: Identity) -> bool:
        """Return whether the process with ``identity`` uses the disk that the log registers for member ``peer``."""
        return self._host.view.is_registered_disk(peer, identity.disk_id)

    def known_disks(self) -> Mapping[str, KnownDisk]:
        """Return what the peers' disks have reported so far, for :meth:`peer_up` on a connection that opens later."""
        return dict(self._host.replica.disks.known.by_id)

    def peer_up(
        self, peer: int, identity: Identity, vms: tuple[str, ...] = (), known: Mapping[str, KnownDisk] | None = None
    ) -> None:
        """Handle a newly established link."""
        self._link_monitor.on_link(peer)
        self._step(inputs.PeerUp(peer, replace(identity, absences=UNSET), vms, known))
        self.absence_ends.learn(identity.absences or ())

    def peer_down(self, peer: int, reason: str) -> None:
        """Handle the loss of a link."""
        self._step(inputs.PeerDown(peer, reason))
        self._link_monitor.on_link_lost(peer)

    def peer_refused(self, peer: int) -> None:
        """Handle a refused connection to a peer's address."""
        self._step(inputs.PeerRefused(peer))

    def set_listening(self, is_open: bool) -> None:
        """Report whether the peer port is open."""
        self._step(inputs.Listening(is_open))

    def superseded(self, reason: str) -> None:
        """Halt because another process is running as this node."""
        self.is_rejected_copy |= not self._host.halted and self._host.view.has_untrusted_disk
        self._halt(errors.NodeFenced(reason))

    def removed(self, reason: str) -> None:
        """Halt because this node was removed from the cluster."""
        self._halt(errors.NodeRemoved(reason))

    def _drop_datagrams(self, effect: effects.DropDatagrams) -> None:
        self._heartbeats.clear()
        self._network.drop_datagrams()

    def _reset_links(self, effect: effects.ResetLinks) -> None:
        if effect.peers is None:
            self._network.reset_links(effect.reason)
        for peer in effect.peers or ():
            self._network.reopen_link(peer, effect.reason)
