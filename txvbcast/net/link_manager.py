"""The links of a node: one connection to each other member, kept up for as long as the node runs.

Of two nodes the one with the higher id dials and the lower one listens.  A fixed rule gives
exactly one connection per pair without a negotiation, so messages between two nodes keep
their order and two crossing connections never have to be told apart; and a node that joins,
which usually has the highest id, reaches everyone else by itself.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredList, maybeDeferred
from twisted.internet.interfaces import IAddress, IDelayedCall, IListeningPort
from twisted.internet.protocol import Factory
from twisted.logger import Logger

from txvbcast.config import Address, Config
from txvbcast.config.addresses import parse_address, reached_by
from txvbcast.core.inputs import Identity
from txvbcast.net.connect_probe import ConnectProber
from txvbcast.net.dialler import Dialler
from txvbcast.net.duplicate_nodes import ALWAYS_MS, DuplicateNodeDetector
from txvbcast.net.link import HELLO_TIMEOUT_S, LINK_BYTES_MAX, Link, Receiver, identity_of
from txvbcast.net.rejections import PeerRejections, heartbeat_ms
from txvbcast.net.tls import Encryption
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.hello import check_hello, members_digest
from txvbcast.wire.messages import Hello, HelloRefused, MemberLine, Message

#: The protocol versions that this program speaks.
VERSION_MIN: Final = 1
VERSION_MAX: Final = 1

#: Accepted connections that have not said Hello yet; one more closes the oldest.
STRANGERS_MAX: Final = 64

#: How long a link must last before it is told of as up, when the one before it was refused.
SETTLED_S: Final = 1.0

#: How long the link with a member stays that was removed.
PARTING_S: Final = 0.5

#: Different troubles that are remembered in order not to warn of them again.
TROUBLES_MAX: Final = 256


def configured(config: Config) -> tuple[MemberLine, ...]:
    """The members as a node is configured."""
    return tuple(MemberLine(id=member.id, name=member.name, peer=str(member.peer)) for member in config.members)


def own_hello(config: Config, identity: Identity, members: tuple[MemberLine, ...]) -> Hello:
    """What this node says first on a new link."""
    interval_ms, timeout_ms = heartbeat_ms(config.protocol.heartbeat)
    known = {**msgspec.structs.asdict(identity), "heartbeat_timeout_ms": timeout_ms}
    return Hello(
        cluster_id=config.cluster_id,
        cluster_name=config.cluster_name,
        node_id=config.node_id,
        version_min=VERSION_MIN,
        version_max=VERSION_MAX,
        members_digest=members_digest(members),
        members=members,
        vms=config.vms,
        client=str(config.listen.client),
        etcd=str(config.listen.etcd or ""),
        http=str(config.listen.http),
        heartbeat_interval_ms=interval_ms,
        **known,
    )


class _LinkFactory(Factory):
    """Makes links: of the member that is dialled, or of whoever dials this node."""

    noisy = False

    def __init__(self, links: LinkManager, dialled: int | None) -> None:
        self._links = links
        self._dialled = dialled

    def buildProtocol(self, addr: IAddress | None) -> Link | None:
        return Link(self._links, self._dialled) if self._links.is_running else None


class LinkManager:
    """The links of one node to all other members; the :class:`~txvbcast.net.link.LinkOwner` of each.

    :ivar is_running: whether connections are wanted: from :meth:`start` to :meth:`stop`.
    :ivar heard_of: told of the members when a peer knows more of them than this node; by default :meth:`know`.
    :ivar page_key: what this node tells its peers of the passes for its page.
    :param reactor: provides IReactorTCP, IReactorTime and IReactorPluggableNameResolver.
    :param linked: told of each peer whose link comes up, and its address, before the receiver is.
    :param link_bytes_max: see :data:`~txvbcast.net.link.LINK_BYTES_MAX`.
    :param hello_timeout_s: see :data:`~txvbcast.net.link.HELLO_TIMEOUT_S`.
    :param turn: the reactor's turns, which others may share.
    :param encryption: how this node speaks with its peers; None: in plain.
    :param chance: gives numbers from 0 to 1, for the jitter of the pauses between attempts to connect.
    """

    log = Logger()
    receiver: Receiver

    def __init__(
        self,
        config: Config,
        reactor: Any,
        linked: Callable[[int, str], None],
        link_bytes_max: int = LINK_BYTES_MAX,
        hello_timeout_s: float = HELLO_TIMEOUT_S,
        chance: Callable[[], float] = random.random,
        turn: EndOfTurnQueue | None = None,
        encryption: Encryption | None = None,
    ) -> None:
        self.reactor = reactor
        self.node_id = config.node_id
        self.link_bytes_max = link_bytes_max
        self.hello_timeout_s = hello_timeout_s
        self.encryption = encryption or Encryption(config.node_id)
        self.is_running = False
        self.heard_of: Callable[[tuple[MemberLine, ...]], None] = self.know
        self._config = config
        self._linked = linked
        self.turn = turn or EndOfTurnQueue(reactor)
        self._chance = chance
        self._members: tuple[MemberLine, ...] = ()
        self.page_key = ""
        self._addresses: dict[int, Address] = {}
        self._diallers: dict[int, Dialler] = {}
        self._knocks = ConnectProber(reactor, self._nobody_listens)
        self._twins = DuplicateNodeDetector(config.node_id, reactor, self._outranks)
        self._objections = PeerRejections(config.node_id, config.protocol.heartbeat, reactor)
        self._started_s = 0.0
        self._is_superseded = False
        self._ports: list[IListeningPort] = []
        self._open: dict[Link, None] = {}  # every connection that stands
        self._strangers: dict[Link, None] = {}  # those accepted and without Hello, oldest first
        self._up: dict[int, Link] = {}  # as the receiver knows them
        self._client_addresses: dict[int, str] = {}
        self._etcd_addresses: dict[int, str] = {}
        self._pages: dict[int, tuple[str, str]] = {}
        self._stopped: set[int] = set()
        self._troubles: dict[tuple[str, str], None] = {}
        self._refused: set[int] = set()  # peers with whom no link has settled since one was refused
        self._settling: dict[int, IDelayedCall] = {}
        self._parting: dict[Link, IDelayedCall] = {}
        self._unflushed: dict[Link, None] = {}
        self._will_flush = False
        self._encoded: tuple[Message, bytes] | None = None
        self._all_gone: Deferred[None] = Deferred()
        self.know(configured(config))

    # --- whom to link with -------------------------------------------------------------

    def know(self, members: tuple[MemberLine, ...]) -> None:
        """These are the members from here on.  A link with somebody else ends, unless that one has a newer log."""
        addresses = {member.id: parse_address(member.peer) for member in members if member.id != self.node_id}
        before, self._addresses, self._members = self._addresses, addresses, members
        for peer in before.keys() | addresses.keys():
            if peer < self.node_id and before.get(peer) != addresses.get(peer):
                self._dial_elsewhere(peer)
            self._forget_if_gone(peer)
        for link in self._up.values():
            if link.peer not in addresses and link not in self._parting:
                self._parting[link] = self.reactor.callLater(PARTING_S, self._part, link)

    def _forget_if_gone(self, peer: int) -> None:
        """The keys of datagrams stay while a peer is a member or has a link, by which it may become one again."""
        if peer not in self._addresses and peer not in self._up:
            self.encryption.forget(peer)
            self._stopped.discard(peer)

    def _part(self, link: Link) -> None:
        """A peer has had the time to hear from the master that it is no member any more."""
        del self._parting[link]
        refusal = self._dismissal(link.peer)
        if refusal is not None and not link.is_closing():
            link.refuse(refusal)

    def _dial_elsewhere(self, peer: int) -> None:
        """Another address is to be dialled for a peer, or none; a connection that stands is left alone."""
        former = self._diallers.pop(peer, None)
        if former is not None:
            former.stop()
        if peer not in self._addresses:
            return

        def unreachable(reason: str) -> None:
            self._trouble(f"node {peer}", reason)

        factory = _LinkFactory(self, peer)
        dialler = self._diallers[peer] = Dialler(
            self.reactor, self._addresses[peer], factory, self._chance, unreachable
        )
        if self.is_running and not any(link.dialled == peer for link in self._open):
            dialler.start()

    def _dismissal(self, peer: int) -> HelloRefused | None:
        """What a process hears that is to end, because its node was removed from the cluster; None: it was not."""
        removal_notice = self.receiver.removal_notice(peer)
        return None if removal_notice is None else HelloRefused(removal_notice, rival_ms=ALWAYS_MS)

    # --- life --------------------------------------------------------------------------

    def listen(self, host: str, port: int) -> None:
        """Accept peers at a literal address.

        :raises twisted.internet.error.CannotListenError: it cannot be bound.
        """
        self._ports.append(self.reactor.listenTCP(port, _LinkFactory(self, None), interface=host))

    def start(self, receiver: Receiver) -> None:
        """Dial every member with a lower id, and tell ``receiver`` of everything."""
        self.receiver = receiver
        self.is_running = True
        self._started_s = self.reactor.seconds()
        for dialler in self._diallers.values():
            dialler.start()

    def stop(self) -> Deferred[None]:
        """Write what waits and close everything; may be called again.

        :return: fires when that is done, at the latest after
            :data:`~txvbcast.net.link.CLOSE_TIMEOUT_S` or so.
        """
        self.is_running = False
        for dialler in self._diallers.values():
            dialler.stop()
        for parting in self._parting.values():
            parting.cancel()
        self._parting.clear()
        for link in list(self._open):
            link.close("this node stops")
        self._check_all_gone()
        ports, self._ports = self._ports, []
        closing: list[Deferred[Any]] = [maybeDeferred(port.stopListening) for port in ports]
        closing += [self._knocks.stop(), self._all_gone]
        return DeferredList(closing).addCallback(lambda _: None)

    def _check_all_gone(self) -> None:
        if not (self.is_running or self._open or self._all_gone.called):
            self._all_gone.callback(None)

    # --- use ---------------------------------------------------------------------------

    def send(self, to: int, message: Message) -> None:
        """Send ``message`` over the link to ``to``; dropped when there is none.

        :raises LocalProtocolError: the message is too long for a frame.
        """
        link = self._up.get(to)
        if link is None:
            return
        link.send(self._frame_of(message))
        self._unflushed[link] = None
        if not self._will_flush and self.is_running:
            self._will_flush = True
            self.turn.at_end_first(self._flush)

    def reset(self, reason: str) -> None:
        """Abort every link; the dialling sides open them anew."""
        for link in list(self._up.values()):
            link.abort(reason)

    def _frame_of(self, message: Message) -> bytes:
        """Its frame; a message that goes to several peers in a row is encoded once."""
        if self._encoded is None or self._encoded[0] is not message:
            self._encoded = (message, encode_frame(message))
        return self._encoded[1]

    def _flush(self) -> None:
        self._will_flush = False
        self._encoded = None
        links, self._unflushed = self._unflushed, {}
        for link in links:
            link.flush()

    def links(self) -> dict[int, bool]:
        """Every other member's id, and whether there is a link to it."""
        return {peer: peer in self._up for peer in self._addresses}

    def plain(self) -> list[int]:
        """The members whose links have no TLS."""
        return sorted(peer for peer, link in self._up.items() if link.shown is None)

    def stopped(self) -> list[int]:
        """The members whose processes have ended in order, as far as TLS shows it, and are not back."""
        return sorted(self._stopped)

    def objections(self) -> dict[int, str]:
        """Why a member that runs has no link with this node, or what is wrong with its link; a sentence for each."""
        return self._objections.all()

    def client_addresses(self) -> dict[int, str]:
        """Where clients reach the other members, ``HOST:PORT``, as each said when it was last linked; may be empty."""
        return dict(self._client_addresses)

    def etcd_addresses(self) -> dict[int, str]:
        """The same for programs that speak etcd's protocol."""
        return dict(self._etcd_addresses)

    def pages(self) -> dict[int, tuple[str, str]]:
        """Where browsers reach the other members, in the same way, and the key of each for passes to its page."""
        return {peer: page for peer, page in self._pages.items() if peer in self._addresses}

    # --- what the links tell -----------------------------------------------------------

    def hello(self) -> Hello:
        """What this node says first on a new link."""
        said = own_hello(self._config, self.receiver.identity(), self._members)
        return msgspec.structs.replace(said, page_key=self.page_key)

    def objection(self, theirs: Hello, dialled: int | None) -> str | None:
        """Why a peer with this Hello is refused; None: it is not.

        :param dialled: the id of the node that was dialled, None on an accepted connection.
        """
        ours = self.hello()
        if dialled is not None and theirs.node_id != dialled and theirs.cluster_id == ours.cluster_id:
            return (
                f"node {ours.node_id} dialled the peer address of node {dialled} and reached node {theirs.node_id}: "
                f"check where the peer address of node {dialled} leads"
            )
        reason = check_hello(ours, theirs)
        if reason is None and dialled is None and theirs.node_id < ours.node_id:
            return f"node {theirs.node_id} dialled node {ours.node_id}: of two members the one with the higher id dials"
        return reason or self.receiver.objection(theirs.node_id, identity_of(theirs))

    def refusal(self, link: Link, theirs: Hello) -> HelloRefused | None:
        """What a peer that says this Hello on ``link`` is told when it is refused; None: it is not."""
        objection = self.encryption.objection(theirs, link.shown)
        if objection is not None:
            return HelloRefused(objection)
        if self._is_peer(link, theirs) and (conflict := self.receiver.conflict(theirs.node_id, identity_of(theirs))):
            return HelloRefused(conflict, diverged=own_hello(self._config, self.receiver.identity(), self._members))
        if theirs.cluster_id == self._config.cluster_id:
            dismissal = self._dismissal(theirs.node_id)
            if dismissal is not None:
                return dismissal
            self._learn(theirs)
        reason = self.objection(theirs, link.dialled)
        if reason is not None:
            is_rival = theirs.node_id == self._config.node_id and self._up
            return HelloRefused(reason, rival_ms=self._linked_ms() if is_rival else msgspec.UNSET)
        older = self._up.get(theirs.node_id)
        return None if older is None or older.is_closing() else self._twins.contest(older, link, theirs)

    def _is_peer(self, link: Link, theirs: Hello) -> bool:
        """Whether the Hello is that of another node of this cluster, and of the one that is at the other end."""
        expected = link.peer or link.dialled or theirs.node_id
        is_other_node = theirs.cluster_id == self._config.cluster_id and self.node_id != theirs.node_id == expected
        return is_other_node and self.encryption.objection(theirs, link.shown) is None

    def diverged(self, link: Link, theirs: Hello, reason: str) -> None:
        """Tell the receiver that the logs have diverged, unless the claim comes from a stranger."""
        if self._is_peer(link, theirs):
            self.receiver.peer_diverged(theirs.node_id, identity_of(theirs), reason)

    def _learn(self, theirs: Hello) -> None:
        """A newer log may have members that this node does not know yet: without them it might not get that log."""
        ours, known = self.receiver.identity(), {member.id for member in self._members}
        further = tuple(member for member in theirs.members if member.id not in known)
        is_newer = (theirs.log_epoch, theirs.stored) > (ours.log_epoch, ours.stored)
        if further and is_newer and theirs.names_members:
            self.heard_of((*self._members, *further))

    def _outranks(self, peer: int, one: Identity, other: Identity) -> bool:
        """Whether just ``one`` works on the disk that the log names for the peer, by a log that is new enough here."""
        ours = self.receiver.identity()
        is_behind = (ours.log_epoch, ours.stored) < (other.log_epoch, other.stored)
        return not is_behind and self.receiver.speaks_for(peer, one) and not self.receiver.speaks_for(peer, other)

    def _linked_ms(self) -> int:
        """For how long this process has been linked with anybody."""
        now_s = self.reactor.seconds()
        return int(1000 * max(now_s - (link.up_since_s or now_s) for link in self._up.values()))

    def rivalled(self, reason: str, linked_s: float) -> None:
        """A peer hears another process with this node's id, and has been linked with it for so long."""
        running_s = self.reactor.seconds() - self._started_s
        if self._is_superseded or (self._up and linked_s <= running_s):
            return
        self._is_superseded = True
        self.receiver.superseded(reason)

    def opened(self, link: Link) -> None:
        """A connection stands; its Hello is due."""
        self._open[link] = None
        if link.dialled is not None:
            return
        self._strangers[link] = None
        if len(self._strangers) > STRANGERS_MAX:
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.abort(f"more than {STRANGERS_MAX} connections have not said Hello, and it is the oldest")

    def up(self, link: Link, hello: Hello) -> None:
        """Its Hello was accepted: the link takes the place of an older one of the same peer."""
        self._strangers.pop(link, None)
        older = self._up.get(link.peer)
        if older is not None:
            reason = f"a newer connection of node {link.peer} takes its place"
            older.abort(reason)
            self._down(older, reason)
        self._up[link.peer] = link
        self._stopped.discard(link.peer)
        objection = self._objections.linked(hello)
        if objection is not None:
            self.log.warn("{objection}", objection=objection)
        identity = identity_of(hello)
        self._twins.linked(link.peer, identity)
        if link.peer in self._refused:
            self._settling[link.peer] = self.reactor.callLater(SETTLED_S, self._settled, link)
        else:
            self._settled(link)
        self._client_addresses[link.peer] = reached_by(hello.client, link.host)
        self._etcd_addresses[link.peer] = reached_by(hello.etcd, link.host)
        self._pages[link.peer] = (reached_by(hello.http, link.host), hello.page_key)
        self.encryption.linked(link.peer, link)
        self._linked(link.peer, link.host)
        self.receiver.peer_up(link.peer, identity, hello.vms)

    @property
    def own_address(self) -> Address:
        """Where the others dial this node."""
        lines = {member.id: member for member in (*configured(self._config), *self._members)}
        return parse_address(lines[self.node_id].peer)

    def unlinked_above(self) -> dict[int, Address]:
        """Members who are to dial this node and have not: their addresses."""
        return {peer: self._addresses[peer] for peer in self._addresses if self.node_id < peer not in self._up}

    def _settled(self, link: Link) -> None:
        """The link is one to tell of.

        A node that dials takes its link for up before the peer has read its Hello: one that is refused each time would
        otherwise fill the log.
        """
        self._settling.pop(link.peer, None)
        self._refused.discard(link.peer)
        self._objections.settled(link.peer)
        self._troubles = {trouble: None for trouble in self._troubles if trouble[0] != link.whom}
        self.log.info("the link to node {peer} is up, at {host}", peer=link.peer, host=link.host)

    def refused(self, link: Link, reason: str) -> None:
        """One of the two sides will not go on; the connection is being closed."""
        self._strangers.pop(link, None)
        self._trouble(link.whom, reason)
        known = link.dialled or link.said_id
        if known in self._addresses:
            self._objections.refused(known, reason)
        if link.peer:
            self._refused.add(link.peer)
        self._down(link, reason)

    def gone(self, link: Link, reason: str) -> None:
        """The connection is no more."""
        del self._open[link]
        self._strangers.pop(link, None)
        self._unflushed.pop(link, None)
        if link.up_since_s is None and self.is_running and not link.was_visit:
            self._trouble(link.whom, reason)
            if link.was_turned_away:
                self._object_to_one_at(link.host, reason)
        try:
            self._down(link, reason)
        finally:  # the member is dialled again whatever the receiver raises
            self._after(link)

    def _after(self, link: Link) -> None:
        if link.dialled is not None:
            up_s = 0.0 if link.up_since_s is None else self.reactor.seconds() - link.up_since_s
            if link.dialled in self._diallers:
                self._diallers[link.dialled].lost(up_s)
        if link.peer in self._addresses and link.was_lost and self.is_running:
            self._knocks.knock(link.peer, self._addresses[link.peer])
        self._check_all_gone()

    def _object_to_one_at(self, host: str, reason: str) -> None:
        """Somebody there has not said who he is: a member, if it is the only one of whom a link is due from there."""
        due = [peer for peer, address in self.unlinked_above().items() if address.host == host]
        if len(due) == 1:
            self._objections.refused(due[0], reason)

    def _nobody_listens(self, peer: int) -> None:
        if peer not in self._up:
            self.receiver.peer_refused(peer)

    def _down(self, link: Link, reason: str) -> None:
        """Tell the receiver, if ``link`` is the one that it knows: so it hears it once."""
        if self._up.get(link.peer) is not link:
            return
        del self._up[link.peer]
        if link.was_ended:
            self._stopped.add(link.peer)
        self._forget_if_gone(link.peer)
        self._objections.unlinked(link.peer)
        if link.peer in self._settling:
            self._settling.pop(link.peer).cancel()
        if link.peer not in self._refused:
            self.log.warn("the link to node {peer} is down: {reason}", peer=link.peer, reason=reason)
        self.receiver.peer_down(link.peer, reason)

    def _trouble(self, whom: str, reason: str) -> None:
        """Log why there is no link with ``whom``, unless it was told already."""
        if (whom, reason) in self._troubles:
            return
        if len(self._troubles) >= TROUBLES_MAX:
            self._troubles.clear()
        self._troubles[whom, reason] = None
        self.log.warn("no link with {whom}: {reason}", whom=whom, reason=reason)
