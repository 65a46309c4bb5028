"""Finds out whether another process answers where the others dial this node.

A clone is told by members that are linked with its original.  But of two members the one with the higher id dials,
and who dials the node reaches the original: the clone hears only of the members that it dials itself, and these may
be off, and come back to it.  So each node dials its own peer address when it starts, until it hears itself there or
is linked with every member.  Another process of the node refuses it, as everybody does who hears a Hello with its own
node id, and says for how long it has been linked.  If that is longer than this one has been running, this one stops.

A node that members with higher ids do not dial goes to them after a while.  They may not know it yet, and learn from
its Hello where it is; or it was removed from the cluster while it was off, and hears that.
"""

from __future__ import annotations

import math
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, DeferredList, DeferredQueue, succeed
from twisted.internet.error import ConnectError, ConnectingCancelledError
from twisted.internet.interfaces import IAddress
from twisted.internet.protocol import Factory, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from txvbcast.config import Address, Config
from txvbcast.errors import RemoteProtocolError
from txvbcast.net.dialler import endpoint
from txvbcast.net.duplicate_nodes import ADVICE, ALWAYS_MS
from txvbcast.net.link_manager import LinkManager
from txvbcast.net.tls import Encryption, Securable
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.messages import Hello, HelloRefused, Message

#: How long a conversation may take, and the pause behind it.  The machine of a frozen process accepts connections.
CONVERSATION_TIMEOUT_S: Final = 1.0
PAUSE_S: Final = 1.0
#: Members that are to dial this node have so long before it goes to them.
PATIENCE_S: Final = 5.0


class _ProbeProtocol(Securable):
    """This node's side of a conversation, with TLS where that is offered.

    :ivar heard: the messages that came, and behind them None: the connection is gone.
    """

    def __init__(self, encryption: Encryption) -> None:
        super().__init__(encryption, is_dialled=True)
        self.heard: DeferredQueue[Message | None] = DeferredQueue()
        self._end: Deferred[None] = Deferred()

    def dataReceived(self, data: bytes) -> None:
        """Twisted's: bytes, cut anyhow."""
        try:
            for message in self._decoder.feed(data):
                if not self._begins_tls(message):
                    self.heard.put(message)
        except RemoteProtocolError:
            self.transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Twisted's: the connection is gone."""
        self.heard.put(None)
        self._end.callback(None)

    def leave(self) -> Deferred[None]:
        """Abort the connection; fires when it is gone."""
        self.transport.abortConnection()
        return self._end


class _ProbeFactory(Factory):
    noisy = False

    def __init__(self, encryption: Encryption) -> None:
        self._encryption = encryption

    def buildProtocol(self, addr: IAddress | None) -> _ProbeProtocol:
        return _ProbeProtocol(self._encryption)


class SelfProbe:
    """Looks for this node at its own peer address.

    :param reactor: provides IReactorTCP, IReactorTime and IReactorPluggableNameResolver.
    :param links: of this node; they hear of a rival.
    """

    def __init__(self, config: Config, reactor: Any, links: LinkManager) -> None:
        self._node_id = config.node_id
        self._reactor = reactor
        self._links = links
        self._is_wanted = True
        self._looking: Deferred[None] = succeed(None)
        self._visiting: Deferred[None] = succeed(None)

    def start(self) -> None:
        """Begin."""
        self._looking = Deferred.fromCoroutine(self._look()).addCallbacks(self._done, _given_up)
        self._visiting = Deferred.fromCoroutine(self._visit()).addErrback(_given_up)

    def stop(self) -> Deferred[None]:
        """Give up.

        :return: fires when nothing of it is open any more.
        """
        self._is_wanted = False  # the look-up of a name takes the end for a failure
        asked = [self._looking, self._visiting]
        for each in asked:
            each.cancel()
        return DeferredList(asked).addCallback(lambda _: None)

    def _done(self, rival_s: float | None) -> None:
        if rival_s is not None:
            reason = (
                f"another process is node {self._node_id}: it answers at {self._links.own_address}, where the others "
                f"dial node {self._node_id}, and is linked with them; {ADVICE}"
            )
            self._links.rivalled(reason, rival_s)

    async def _look(self) -> float | None:
        """For how long another process has been linked as this node; None: it need not be asked any more."""
        while not all(self._links.links().values()):
            heard = await self._ask(self._links.own_address, self._node_id)
            if isinstance(heard, Hello):
                return None
            if isinstance(heard, HelloRefused) and isinstance(heard.rival_ms, int):
                return heard.rival_ms / 1000
            if not self._is_wanted:
                return None
            await deferLater(self._reactor, PAUSE_S)
        return None

    async def _visit(self) -> None:
        """Go to the members who are to dial this node and do not."""
        await deferLater(self._reactor, PATIENCE_S)
        while self._is_wanted and not all(self._links.links().values()):
            for peer, address in self._links.unlinked_above().items():
                heard = await self._ask(address, peer)
                if isinstance(heard, HelloRefused) and heard.rival_ms == ALWAYS_MS:
                    self._links.rivalled(heard.reason, math.inf)
            await deferLater(self._reactor, PAUSE_S)

    async def _ask(self, address: Address, node_id: int) -> Hello | HelloRefused | None:
        """This process's own Hello, or what a process of that node answers to it; None: neither was heard."""
        try:
            caller: Any = await endpoint(self._reactor, address).connect(_ProbeFactory(self._links.encryption))
        except (ConnectError, OSError, ValueError):
            return None
        deadline = self._reactor.callLater(CONVERSATION_TIMEOUT_S, caller.transport.abortConnection)
        try:
            return await self._converse(caller, node_id)
        finally:
            if deadline.active():
                deadline.cancel()
            await caller.leave()

    async def _converse(self, caller: _ProbeProtocol, node_id: int) -> Hello | HelloRefused | None:
        ours, theirs = self._links.hello(), await caller.heard.get()
        if not isinstance(theirs, Hello) or (theirs.cluster_id, theirs.node_id) != (ours.cluster_id, node_id):
            return None
        if self._links.encryption.objection(theirs, caller.shown) is not None:
            return None
        if theirs.start == ours.start:
            return theirs
        caller.transport.write(encode_frame(ours))
        answer = await caller.heard.get()
        return answer if isinstance(answer, HelloRefused) else None


def _given_up(failure: Failure) -> None:
    failure.trap(CancelledError, ConnectingCancelledError)
