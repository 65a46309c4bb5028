"""Check whether the rest of the cluster has a master and a quorum, without using this node's disk.

The probe links with the peers as a new, empty disk, and asks each for a linearizable read. Only a master responds, and
only after a quorum of the registered disks has confirmed it. That master holds every committed entry. It also lists
this node as a member, because it would otherwise reject the link. The probe sends nothing else: it does not vote,
acknowledge entries or respond to quorum checks.
"""

import secrets
import socket
from typing import Any, Final

from msgspec import UNSET
from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall

from txvbcast.config import Config
from txvbcast.core.base.inputs import Identity, KnownDisk
from txvbcast.errors import NodeFenced, NodeRemoved
from txvbcast.net.network import Network
from txvbcast.security.credentials import Credentials
from txvbcast.wire.messages import INT64_MAX, NEW_DISK, Message, Read, ReadAt

#: How long the probe waits for a master.
TIMEOUT_S: Final = 5.0
#: The interval between requests to the same peer, which may have become master in the meantime.
RETRY_S: Final = 0.1


def may_have_peers(config: Config) -> bool:
    """Return whether the probe could find another member. This blocks for up to :data:`TIMEOUT_S`.

    Members that joined later are not in the configuration, but they keep dialling this node.
    """
    if len(config.members) > 1:
        return True
    try:
        family, *_, address = socket.getaddrinfo(config.listen.peer.host, config.listen.peer.port)[0]
        with socket.create_server(address, family=family, dualstack_ipv6=family == socket.AF_INET6) as listener:
            listener.settimeout(TIMEOUT_S)
            listener.accept()[0].close()
    except (OSError, ValueError) as error:
        return not isinstance(error, TimeoutError)  # the probe waits for an unusable address, or reports it
    return True


class QuorumProbe:
    """Checks that the rest of the cluster has a master and a quorum, before this node discards corrupt data.

    The probe runs its own :class:`Network`, and receives that network's events.
    """

    def __init__(self, config: Config, reactor: Any, credentials: Credentials | None) -> None:
        self._reactor = reactor
        self._network = Network(config, reactor, self, credentials=credentials)
        self._identity = Identity(
            incarnation=1,
            disk_id=NEW_DISK + secrets.token_hex(16),
            start=1 + secrets.randbelow(INT64_MAX),
            witness=config.protocol.witness,
            hold_level=config.protocol.hold_level or UNSET,
        )
        self._nonce = secrets.randbelow(INT64_MAX)
        self._result: Deferred[int | None] = Deferred()

    async def find_master(self) -> int | None:
        """Return the master's node id, or None after a timeout or :meth:`stop`.  The peer port is free again by then.

        :raises ConfigError: the peer address cannot be used.
        :raises NodeFenced: this node was removed from the cluster, or another process has its id.
        """
        await self._network.start()
        timeout = self._reactor.callLater(TIMEOUT_S, self._finish, None)
        retries = LoopingCall(self._send_reads)
        retries.clock = self._reactor
        retries.start(RETRY_S)
        try:
            return await self._result
        finally:
            retries.stop()
            if timeout.active():
                timeout.cancel()
            await self._network.stop()

    def stop(self) -> None:
        """Cancel the probe, so that :meth:`find_master` returns None."""
        self._network.stop()  # it may still be waiting for its address
        self._finish(None)

    def _send_reads(self) -> None:
        for peer in self._network.links():
            self._network.send(peer, Read(self._nonce))

    def _finish(self, result: int | NodeFenced | None) -> None:
        # In a later reactor turn, so that the network is not stopped from inside one of its own calls.
        self._reactor.callLater(0, self._fire, result)

    def _fire(self, result: int | NodeFenced | None) -> None:
        if self._result.called:
            return
        if isinstance(result, NodeFenced):
            self._result.errback(result)
        else:
            self._result.callback(result)

    # --- Receiver ---

    def received(self, peer: int, message: Message) -> None:
        """Accept the response to the read, and ignore every other message."""
        if isinstance(message, ReadAt) and message.nonce == self._nonce:
            self._finish(peer)

    def known_disks(self) -> dict[str, KnownDisk]:
        """Return nothing, because the probe judges no disk."""
        return {}

    def peer_up(self, peer: int, identity: Identity, vms: tuple[str, ...], known: object) -> None:
        """Send the read request to a newly linked peer."""
        self._network.send(peer, Read(self._nonce))

    def peer_down(self, peer: int, reason: str) -> None:
        """Do nothing: requests to a peer without a link are dropped."""

    def peer_refused(self, peer: int) -> None:
        """Do nothing: the network keeps dialling."""

    def identity(self) -> Identity:
        """Return the identity of an empty, unregistered disk."""
        return self._identity

    def uses_registered_disk(self, peer: int, identity: Identity) -> bool:
        """Return False: without a log, no peer's disk is known."""
        return False

    def rejection_reason(self, peer: int, identity: Identity) -> str | None:
        """Accept every peer of this cluster."""
        return None

    def former_disk_reason(self, peer: int, identity: Identity) -> str | None:
        """Return None: without a log, no disk is known to be replaced."""
        return None

    def conflict(self, peer: int, identity: Identity) -> str | None:
        """Return None: an empty log conflicts with no other."""
        return None

    def peer_diverged(self, peer: int, identity: Identity, reason: str) -> None:
        """Do nothing: no peer finds a conflict with an empty log."""

    def removal_notice(self, peer: int) -> str | None:
        """Return None: without a log, no peer is known to be removed."""
        return None

    def superseded(self, reason: str) -> None:
        """Fail the probe, because another process is running as this node."""
        self._finish(NodeFenced(reason))

    def removed(self, reason: str) -> None:
        """Fail the probe, because this node was removed from the cluster."""
        self._finish(NodeRemoved(reason))
