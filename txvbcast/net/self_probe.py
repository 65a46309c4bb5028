"""Detect that another process is listening at this node's own peer address.

A clone is normally rejected by members that are linked with its original. But only the member with the higher ID dials,
and members that dial this node reach the original. The clone therefore meets only the members that it dials itself,
which may be down and may link with the clone when they return. So each node dials its own peer address at startup,
until it reaches itself or is linked with every member. Another process of the same node rejects the probe because of
the equal node ID, and reports how long it has been linked. If that is longer than this process has been running, this
process stops.

If members with higher IDs do not dial this node, it contacts them after a while. They may not know its new address, and
learn it from its Hello. Or the node was removed while it was down, and receives a removal notice. The same applies
after a lost link, because the members forget this node's address if a clone takes its place.
"""

import math
from typing import Any, Final, override

from twisted.internet.defer import CancelledError, Deferred, DeferredList, DeferredQueue, succeed
from twisted.internet.error import ConnectError, ConnectingCancelledError
from twisted.internet.interfaces import IAddress
from twisted.internet.protocol import Factory, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from txvbcast.config import Address, Config
from txvbcast.errors import RemoteProtocolError
from txvbcast.net.connection_errors import cannot_connect
from txvbcast.net.dialler import endpoint
from txvbcast.net.duplicate_nodes import ADVICE, ALWAYS_MS
from txvbcast.net.link import HELLO_ROUND_TRIPS, printable
from txvbcast.net.link_diagnostics import NOT_DIALLED
from txvbcast.net.link_manager import LinkManager
from txvbcast.net.tls import Encryption, Securable
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.messages import Hello, HelloRefused, Message

#: The time limit of one exchange besides its round trips, and the pause after it. The kernel of a frozen process still
#: accepts connections.
EXCHANGE_TIMEOUT_S: Final = 1.0
PAUSE_S: Final = 1.0
#: How long this node waits to be dialled by the members with higher IDs before it contacts them.
CONTACT_DELAY_S: Final = 5.0
#: The time limit for asking the members whether this node was removed.
REMOVAL_CHECK_S: Final = 1.0


class _ProbeProtocol(Securable):
    """The dialling side of a probe connection, which uses TLS if the other side offers it.

    :ivar messages: the received messages, followed by None when the connection closes.
    """

    def __init__(self, encryption: Encryption) -> None:
        super().__init__(encryption, is_dialled=True)
        self.messages: DeferredQueue[Message | None] = DeferredQueue()
        self._end: Deferred[None] = Deferred()

    @override
    def dataReceived(self, data: bytes) -> None:
        try:
            for message in self._decoder.feed(data):
                if not self._begins_tls(message):
                    self.messages.put(message)
        except RemoteProtocolError:
            self.transport.abortConnection()

    @override
    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.messages.put(None)
        self._end.callback(None)

    def leave(self) -> Deferred[None]:
        """Abort the connection, and return a Deferred that fires when it is closed."""
        self.transport.abortConnection()
        return self._end


class _ProbeFactory(Factory):
    noisy = False

    def __init__(self, encryption: Encryption) -> None:
        self._encryption = encryption

    @override
    def buildProtocol(self, addr: IAddress | None) -> _ProbeProtocol:
        return _ProbeProtocol(self._encryption)


class SelfProbe:
    """Detects a duplicate of this node by dialling the node's own peer address.

    It also contacts the members that should have dialled this node but have not.

    :param reactor: provides IReactorTCP, IReactorTime and IReactorPluggableNameResolver.
    :param links: this node's link manager, which is notified of a duplicate.
    """

    def __init__(self, config: Config, reactor: Any, links: LinkManager) -> None:
        self._node_id = config.node_id
        self._reactor = reactor
        self._links = links
        self._round_trip_s = config.protocol.heartbeat.timeout_s  # the longest with which a cluster works
        self._is_wanted = True
        self._probing: Deferred[None] = succeed(None)
        self._contacting: Deferred[None] = succeed(None)
        self._checking: Deferred[Any] = succeed(None)

    def start(self) -> None:
        """Start probing."""
        self._probing = Deferred.fromCoroutine(self._probe_own_address()).addCallbacks(self._done, _ignore_cancellation)
        self.keep_contacting()

    def keep_contacting(self) -> None:
        """Contact the members that should dial this node, from :data:`CONTACT_DELAY_S` on until all links are up."""
        if self._is_wanted and self._contacting.called:
            self._contacting = Deferred.fromCoroutine(self._contact_unlinked()).addErrback(_ignore_cancellation)

    def stop(self) -> Deferred[None]:
        """Stop probing.

        :return: a Deferred that fires when the probe's connections are closed.
        """
        self._is_wanted = False  # a cancelled name lookup looks like an ordinary failure
        tasks = [self._probing, self._contacting, self._checking]
        for each in tasks:
            each.cancel()
        return DeferredList(tasks).addCallback(lambda _: None)

    def check_removal(self) -> Deferred[None]:
        """Ask all members at once whether this node was removed, and report a removal to the link manager.

        This node sends its Hello only to a member whose own Hello does not list it, so no link is disturbed.

        :return: a Deferred that fires when all members have responded, or after :data:`REMOVAL_CHECK_S`.
        """
        book, done = self._links.book, Deferred[None]()
        asked = [self._contact(at, peer, if_unlisted=True) for peer in book.listed for at in book.candidates(peer)]
        self._checking = DeferredList([Deferred.fromCoroutine(each).addErrback(_ignore_cancellation) for each in asked])
        self._checking.addTimeout(REMOVAL_CHECK_S, self._reactor).addCallback(lambda _: done.callback(None))
        return done

    def _done(self, linked_s: float | None) -> None:
        if linked_s is not None:
            reason = (
                f"another process is running as node {self._node_id}: it listens at this node's peer address "
                f"{self._links.own_address}, and is linked with other members; {ADVICE}"
            )
            self._links.admission.duplicate_reported(reason, linked_s)

    async def _probe_own_address(self) -> float | None:
        """Dial this node's own address repeatedly to detect another process with the same node ID.

        Return how many seconds that process has been connected to the cluster, or None if none was found.
        """
        while not all(self._links.links().values()):
            result = await self._dial(self._links.own_address, self._node_id)
            if isinstance(result, Hello):
                return None
            if isinstance(result, HelloRefused) and isinstance(result.rival_ms, int):
                return result.rival_ms / 1000
            if not self._is_wanted:
                return None
            await deferLater(self._reactor, PAUSE_S)
        return None

    async def _contact_unlinked(self) -> None:
        """Repeatedly contact the members that should dial this node but do not."""
        await deferLater(self._reactor, CONTACT_DELAY_S)
        while not all(self._links.links().values()):
            for peer, address in self._links.unlinked_above():
                await self._contact(address, peer)
                if not self._is_wanted:
                    return
            await deferLater(self._reactor, PAUSE_S)

    async def _contact(self, address: Address, peer: int, if_unlisted: bool = False) -> None:
        """Send Hello to a member, and stop this process if the member reports it as removed or as a duplicate."""
        result = await self._dial(address, peer, if_unlisted)
        if isinstance(result, HelloRefused) and result.removed:
            self._links.admission.removal_reported(printable(result.reason))
        elif isinstance(result, HelloRefused) and result.rival_ms == ALWAYS_MS:
            self._links.admission.duplicate_reported(printable(result.reason), math.inf)

    async def _dial(self, address: Address, node_id: int, if_unlisted: bool = False) -> Hello | HelloRefused | None:
        """Dial ``address`` and exchange Hello messages.

        Return this process's own Hello if the probe reached this process, the rejection if node ``node_id`` sent one,
        and otherwise None.

        :param if_unlisted: whether to send this node's Hello only if the other node does not list it as a member.
        """
        try:
            protocol: Any = await endpoint(self._reactor, address, self._round_trip_s).connect(
                _ProbeFactory(self._links.encryption)
            )
        except (ConnectError, OSError, ValueError) as error:
            self._links.diagnostics.contacted(node_id, cannot_connect(address, error))
            return None
        self._links.diagnostics.contacted(node_id, f"{NOT_DIALLED}, although {address} accepts connections")
        timeout_s = EXCHANGE_TIMEOUT_S + HELLO_ROUND_TRIPS * self._round_trip_s
        deadline = self._reactor.callLater(timeout_s, protocol.transport.abortConnection)
        try:
            return await self._exchange_hellos(protocol, node_id, if_unlisted)
        finally:
            if deadline.active():
                deadline.cancel()
            await protocol.leave()

    async def _exchange_hellos(
        self, protocol: _ProbeProtocol, node_id: int, if_unlisted: bool
    ) -> Hello | HelloRefused | None:
        theirs = await protocol.messages.get()
        ours = self._links.admission.hello()
        if not isinstance(theirs, Hello) or (theirs.cluster_id, theirs.node_id) != (ours.cluster_id, node_id):
            return None
        if self._links.encryption.rejection_reason(theirs, protocol) is not None:
            return None
        if theirs.start == ours.start:
            return theirs
        if if_unlisted and (not theirs.names_members or any(member.id == ours.node_id for member in theirs.members)):
            return None
        protocol.transport.write(encode_frame(ours))
        response = await protocol.messages.get()
        return response if isinstance(response, HelloRefused) else None


def _ignore_cancellation(failure: Failure) -> None:
    failure.trap(CancelledError, ConnectingCancelledError)
