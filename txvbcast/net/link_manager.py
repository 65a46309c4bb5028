"""Maintain one link to each other member for as long as the node runs.

Of two nodes, the one with the higher ID dials and the other listens. This fixed rule gives exactly one connection per
pair without negotiation, so messages between two nodes stay in order and crossing connections cannot occur. It also
lets a joining node, which usually has the highest ID, reach all the others by itself.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import attrs
import msgspec
from twisted.internet.defer import Deferred, DeferredList, maybeDeferred
from twisted.internet.interfaces import IAddress, IDelayedCall, IListeningPort
from twisted.internet.protocol import Factory
from twisted.logger import Logger, LogLevel

from txvbcast.config import Address, Config
from txvbcast.config.addresses import parse_address
from txvbcast.core.addresses import own_addresses
from txvbcast.core.inputs import Identity
from txvbcast.net.address_book import AddressBook
from txvbcast.net.address_fallback import FallbackReactor
from txvbcast.net.connect_probe import ConnectProber
from txvbcast.net.dialler import CONNECT_TIMEOUT_S, Dialler
from txvbcast.net.duplicate_nodes import ALWAYS_MS, DuplicateNodeDetector
from txvbcast.net.link import COPIED_FIELDS, HELLO_TIMEOUT_S, LINK_BYTES_MAX, Link, Receiver, identity_of
from txvbcast.net.peer_settings import SettingsComparison
from txvbcast.net.rejections import PeerRejections, heartbeat_ms
from txvbcast.net.tls import Encryption, revoked_reason
from txvbcast.node.peer_traffic import PeerTraffic
from txvbcast.runtime import version
from txvbcast.runtime.callbacks import call_all
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.security.contexts import peer_chain_of
from txvbcast.security.files import encode_certificates
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.hello import check_hello, members_digest
from txvbcast.wire.messages import (
    OPERATIONS_LEVEL,
    SAFEGUARDS_LEVEL,
    Hello,
    HelloRefused,
    MemberLine,
    Message,
    PeerAddresses,
    PeerSettings,
    Setting,
)

#: The range of wire versions that this software supports.
VERSION_MIN: Final = 1
VERSION_MAX: Final = 1

#: The maximum number of accepted connections that have not sent Hello. Beyond this, the oldest is closed.
STRANGERS_MAX: Final = 64

#: After a rejected link, how long the next link to that peer must last before it is logged as up.
SETTLED_S: Final = 1.0

#: How long the link to a removed member stays open.
REMOVAL_GRACE_S: Final = 0.5

#: How long a host must keep closing connections without starting TLS before it is reported as lacking TLS. A node that
#: supports TLS does the same for a moment, when it gives up connections that were slow to open.
WITHOUT_TLS_S: Final = 2.0

#: The maximum number of distinct link problems that are remembered to avoid repeated warnings.
PROBLEMS_MAX: Final = 256

_TEST_FAILED: Final = "a reopened link carried no full-size packet; check the MTU and the firewall between the nodes"


def configured(config: Config) -> tuple[MemberLine, ...]:
    """Return the member list from a node's configuration."""
    return tuple(MemberLine(id=member.id, name=member.name, peer=str(member.peer)) for member in config.members)


def own_hello(config: Config, identity: Identity, members: tuple[MemberLine, ...]) -> Hello:
    """Return the Hello that this node sends on a new link."""
    interval_ms, timeout_ms = heartbeat_ms(config.protocol.heartbeat)
    known = {name: getattr(identity, name) for name in COPIED_FIELDS} | {"heartbeat_timeout_ms": timeout_ms}
    addresses = own_addresses(attrs.evolve(config.protocol, advertised=config.advertised))
    return Hello(
        cluster_id=config.qualified_cluster_id,
        generation=config.generation or msgspec.UNSET,
        cluster_name=config.cluster_name,
        node_id=config.node_id,
        version_min=VERSION_MIN,
        version_max=VERSION_MAX,
        members_digest=members_digest(members),
        members=members,
        vms=config.vms,
        peer=addresses.peer,
        client=addresses.client,
        http=addresses.http,
        etcd=addresses.etcd,
        software=version.VERSION,
        heartbeat_interval_ms=interval_ms,
        **known,
    )


def _level(is_expected: bool) -> Any:
    return LogLevel.info if is_expected else LogLevel.warn


class _LinkFactory(Factory):
    """Creates the links to one dialled member or, if ``dialled`` is None, accepted links."""

    noisy = False

    def __init__(self, links: LinkManager, dialled: int | None) -> None:
        self._links = links
        self._dialled = dialled

    def buildProtocol(self, addr: IAddress | None) -> Link | None:
        return Link(self._links, self._dialled) if self._links.is_running else None


class LinkManager:
    """Manages one node's links to all other members, and is the :class:`~txvbcast.net.link.LinkOwner` of each.

    :ivar is_running: whether connections are accepted, which is from :meth:`start` until :meth:`stop`.
    :ivar on_new_members: called with the extended member list when a peer with a newer log knows more members; by
        default :meth:`set_members`.
    :ivar page_key: the key for this node's dashboard viewer tokens, which is sent to its peers.
    :ivar book: the addresses of the other members.
    :ivar settings: the cluster-wide settings of this node and of the linked members.
    :ivar certificates: the PEM chain that each member has last presented or reported; empty for a plaintext link.
    :ivar on_peer_up: called when a link has come up, after the receiver was notified.
    :ivar is_absent: returns whether a member, which may be this node, is in an announced absence.
    :param reactor: provides IReactorTCP, IReactorTime and IReactorPluggableNameResolver.
    :param linked: called with a peer's ID and IP address when its link comes up, before the receiver is notified.
    :param link_bytes_max: see :data:`~txvbcast.net.link.LINK_BYTES_MAX`.
    :param hello_timeout_s: see :data:`~txvbcast.net.link.HELLO_TIMEOUT_S`.
    :param chance: returns random numbers from 0 to 1, for the jitter of reconnection delays.
    :param turn: the reactor's end-of-turn queue, if it is shared with other components.
    :param encryption: the node's TLS state; None means plaintext.
    :param timeouts: the reactor for timeouts that judge a peer; by default ``reactor``.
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
        timeouts: Any = None,
    ) -> None:
        self.reactor = reactor
        self.timeouts = timeouts or reactor
        self.is_absent: Callable[[int], bool] = lambda node_id: False
        self.traffic = PeerTraffic(reactor.seconds)
        self.node_id = config.node_id
        self.link_bytes_max = link_bytes_max
        self.hello_timeout_s = hello_timeout_s
        self.encryption = encryption or Encryption(config.node_id)
        self.is_running = False
        self.on_new_members: Callable[[tuple[MemberLine, ...]], None] = self.set_members
        self.on_peer_up: Callable[[], None] = lambda: None
        self._config = config
        self._linked = linked
        self.turn = turn or EndOfTurnQueue(reactor)
        self._chance = chance
        self._members: tuple[MemberLine, ...] = ()
        self.page_key = ""
        self.book = AddressBook(config.members)
        self.settings = SettingsComparison()
        self.certificates: dict[int, str] = {}
        self._own_settings = PeerSettings(())
        self._diallers: dict[int, Dialler] = {}
        self._fallback = FallbackReactor(self.timeouts)
        self._prober = ConnectProber(self._fallback, self._on_connection_refused)
        self._duplicates = DuplicateNodeDetector(config.node_id, reactor, self._outranks)
        self._rejections = PeerRejections(config.node_id, config.protocol.heartbeat, reactor)
        self._started_s = 0.0
        self._is_superseded = False
        self._ports: list[IListeningPort] = []
        self._open: dict[Link, None] = {}  # every established connection
        self._strangers: dict[Link, None] = {}  # accepted connections without a Hello, oldest first
        self._up: dict[int, Link] = {}  # the links that the receiver considers up
        self._greeted: dict[int, Identity] = {}  # from each member's last Hello
        self._page_keys: dict[int, str] = {}
        self._stopped: set[int] = set()
        self._problems: dict[tuple[str, str, bool], None] = {}
        self._reset_in_absence: set[Link] = set()
        self._left_without_tls: dict[str, float] = {}  # by host: when it first did so since its last link
        self._refused: set[int] = set()  # peers whose link was rejected, until a later one has lasted
        self._stalled: set[int] = set()  # peers whose stall was logged, until a later link has passed its test
        self._settling: dict[int, IDelayedCall] = {}
        self._removal_timers: dict[Link, IDelayedCall] = {}
        self._unflushed: dict[Link, None] = {}
        self._will_flush = False
        self._encoded: tuple[Message, bytes] | None = None
        self._all_gone: Deferred[None] = Deferred()
        self.set_members(configured(config))

    # --- membership --------------------------------------------------------------------

    def set_members(self, members: tuple[MemberLine, ...]) -> None:
        """Replace the member list. Links to removed members are closed after a short delay."""
        addresses = {member.id: parse_address(member.peer) for member in members if member.id != self.node_id}
        before, self._members = self.book.listed, members
        self.book.set_members(addresses)
        for peer in before.keys() | addresses.keys():
            self._update_dialler(peer)
            self._forget_if_gone(peer)
        for link in self._up.values():
            if link.peer not in addresses and link not in self._removal_timers:
                self._removal_timers[link] = self.reactor.callLater(REMOVAL_GRACE_S, self._close_removed, link)

    def drop_revoked(self) -> None:
        """Close the links and discard the datagram keys of the peers whose key is revoked."""
        self.encryption.forget_revoked_links()
        for peer in self.encryption.revoked_peers():
            self.encryption.forget(peer)
            if peer in self._up:
                # The driver may be applying an entry, so it must learn of the lost link in a later reactor turn.
                self._up[peer].close(revoked_reason(peer), encode_frame(HelloRefused(revoked_reason(peer))))

    def _forget_if_gone(self, peer: int) -> None:
        """Discard a removed member's keys and identity once its link is closed."""
        if peer not in self.book.listed and peer not in self._up:
            self.certificates.pop(peer, None)
            self.encryption.forget(peer)
            self._stopped.discard(peer)
            self._stalled.discard(peer)
            self._greeted.pop(peer, None)
            self._page_keys.pop(peer, None)
            self.traffic.peers.pop(peer, None)

    def _close_removed(self, link: Link) -> None:
        """Close the link to a removed member, which has had time to learn of its removal from the master."""
        del self._removal_timers[link]
        refusal = self._removal_rejection(link.peer)
        if refusal is not None and not link.is_closing():
            link.refuse(refusal)

    def _update_dialler(self, peer: int) -> None:
        """Start dialling a peer's new addresses, or stop if it has none. An established connection stays open."""
        self._fallback.retain({address.host for each in self.book.listed for address in self.book.candidates(each)})
        addresses, former = self.book.candidates(peer), self._diallers.get(peer)
        if peer > self.node_id or (former is not None and set(former.addresses) == set(addresses)):
            return
        if former is not None:
            self._diallers.pop(peer).stop()
        if not addresses:
            return

        def unreachable(reason: str) -> None:
            self._log_problem(f"node {peer}", reason, self._is_loss_expected(peer))

        factory, timeout_s = _LinkFactory(self, peer), self._config.protocol.heartbeat.timeout_s
        dialler = Dialler(self._fallback, addresses, factory, self._chance, unreachable, timeout_s)
        self._diallers[peer] = dialler
        if self.is_running and not any(link.dialled == peer for link in self._open):
            dialler.start()

    def addresses_reported(self, members: Iterable[MemberLine]) -> None:
        """Also try the addresses that a node of this cluster has reported for members that have no link."""
        for member in members:
            if member.id not in self._up:
                self.book.report(member.id, member.peer)
                self._update_dialler(member.id)

    def _report_addresses(self, new_peer: int) -> None:
        """Send the addresses of linked members that differ from the member list, after a link has come up.

        Members that are only linked with this node can then find each other, even without a quorum.
        """
        stated = {peer: self._greeted[peer].addresses.peer for peer in self._up}
        moved = [
            MemberLine(member.id, member.name, stated[member.id])
            for member in self._members
            if stated.get(member.id, "") not in ("", member.peer)
        ]
        for peer in self._up if any(member.id == new_peer for member in moved) else (new_peer,):
            others = tuple(member for member in moved if member.id != peer)
            if others and self._greeted[peer].level >= OPERATIONS_LEVEL:
                self.send(peer, PeerAddresses(others))

    def _removal_rejection(self, peer: int) -> HelloRefused | None:
        """Return the rejection that makes a removed member's process exit, or None if ``peer`` was not removed."""
        removal_notice = self.receiver.removal_notice(peer)
        return None if removal_notice is None else HelloRefused(removal_notice, rival_ms=ALWAYS_MS, removed=True)

    # --- cluster-wide settings ---------------------------------------------------------

    def share_settings(self, settings: Mapping[str, str]) -> None:
        """Report this node's cluster-wide settings to the linked members, and on each new link."""
        self._share(PeerSettings(tuple(Setting(*each) for each in settings.items()), self._own_settings.certificate))

    def share_certificate(self, chain: str) -> None:
        """Report this node's new PEM certificate chain, which established links have not seen in a handshake."""
        self._share(PeerSettings(self._own_settings.settings, chain))

    def _share(self, own: PeerSettings) -> None:
        self._own_settings = own
        self.settings.reported(self.node_id, own)
        for peer in tuple(self._up):
            self._send_settings(peer)

    def _send_settings(self, peer: int) -> None:
        if self._own_settings != PeerSettings(()) and self._greeted[peer].level >= SAFEGUARDS_LEVEL:
            self.send(peer, self._own_settings)

    def settings_reported(self, peer: int, message: PeerSettings) -> None:
        """Keep a member's settings for as long as its link is up."""
        self.settings.reported(peer, message)
        if message.certificate:
            self.certificates[peer] = message.certificate

    # --- lifecycle ---------------------------------------------------------------------

    def listen(self, host: str, port: int) -> None:
        """Accept peers at the IP address ``host``.

        :raises twisted.internet.error.CannotListenError: the address cannot be bound.
        """
        self._ports.append(self.reactor.listenTCP(port, _LinkFactory(self, None), interface=host))

    def start(self, receiver: Receiver) -> None:
        """Dial every member with a lower ID, and report all network events to ``receiver``."""
        self.receiver = receiver
        self.is_running = True
        self._started_s = self.reactor.seconds()
        for dialler in self._diallers.values():
            dialler.start()

    def stop(self) -> Deferred[None]:
        """Send the queued frames, and close all connections and ports. This may be called more than once.

        :return: a Deferred that fires when everything is closed, within about
            :data:`~txvbcast.net.link.CLOSE_TIMEOUT_S`.
        """
        self.is_running = False
        for dialler in self._diallers.values():
            dialler.stop()
        self._fallback.retain(())
        for timer in self._removal_timers.values():
            timer.cancel()
        self._removal_timers.clear()
        for link in list(self._open):
            link.close("this node is stopping")
        self._check_all_gone()
        ports, self._ports = self._ports, []
        closing: list[Deferred[Any]] = [maybeDeferred(port.stopListening) for port in ports]
        closing += [self._prober.stop(), self._all_gone]
        return DeferredList(closing).addCallback(lambda _: None)

    def _check_all_gone(self) -> None:
        if not (self.is_running or self._open or self._all_gone.called):
            self._all_gone.callback(None)

    # --- sending and status ------------------------------------------------------------

    def send(self, to: int, message: Message) -> None:
        """Send ``message`` over the link to node ``to``, or drop it if there is no link.

        :raises LocalProtocolError: the message is too large for a frame.
        """
        link = self._up.get(to)
        if link is None:
            return
        link.send(self._frame_of(message))
        self._unflushed[link] = None
        if not self._will_flush and self.is_running:
            self.turn.at_end_first(self._flush)
            self._will_flush = True

    def is_linked(self, peer: int) -> bool:
        """Return whether the link to ``peer`` is up."""
        return peer in self._up

    def reset(self, reason: str) -> None:
        """Abort every link. The dialling sides then reconnect."""
        for link in list(self._up.values()):
            if self.is_absent(self.node_id):  # the absence may have ended by the time that the link is gone
                self._reset_in_absence.add(link)
            link.abort(reason)

    def link_to(self, peer: int) -> Link | None:
        """Return the link to ``peer``, or None if there is none or it is closing."""
        link = self._up.get(peer)
        return None if link is None or link.is_closing() else link

    def test(self, link: Link, passed: Callable[[], None]) -> None:
        """Test a link that replaces a stalled one. Further links are not logged until one has passed."""

        def on_passed() -> None:
            self._stalled.discard(link.peer)
            self._forget_problems(link)
            self.log.info("the link to node {peer} works again", peer=link.peer)
            passed()

        self._stalled.add(link.peer)
        link.probe(on_passed, full_size=True)

    def redial(self, peer: int) -> None:
        """Dial ``peer`` again, because the packets of a pending attempt may have been lost."""
        if peer in self._diallers and self.is_running:
            self._diallers[peer].retry()
            for link in tuple(self._open):
                if link.dialled == peer != link.peer and self.reactor.seconds() - link.greeted_s > CONNECT_TIMEOUT_S:
                    link.abort("the handshake has stalled")

    def _frame_of(self, message: Message) -> bytes:
        """Encode ``message``, reusing the frame if the same message is sent to several peers in a row."""
        if self._encoded is None or self._encoded[0] is not message:
            self._encoded = (message, encode_frame(message))
        return self._encoded[1]

    def _flush(self) -> None:
        self._will_flush = False
        self._encoded = None
        links, self._unflushed = self._unflushed, {}
        call_all([link.flush for link in links])

    def links(self) -> dict[int, bool]:
        """Return, for the ID of each other member, whether its link is up."""
        return {peer: peer in self._up for peer in self.book.listed}

    def plain(self) -> list[int]:
        """Return the IDs of the members whose links are plaintext."""
        return sorted(peer for peer, link in self._up.items() if link.shown is None)

    def stopped(self) -> list[int]:
        """Return the IDs of the members that shut down cleanly and have not returned. This is only known with TLS."""
        return sorted(self._stopped)

    def link_problems(self) -> dict[int, str]:
        """Return a description of each member's rejected link or mismatched settings, by member ID."""
        return self._rejections.all()

    def page_keys(self) -> dict[int, str]:
        """Return each peer's viewer token key, from its last Hello."""
        return dict(self._page_keys)

    # --- LinkOwner ---------------------------------------------------------------------

    def hello(self) -> Hello:
        """Return this node's Hello for a new link."""
        ours = own_hello(self._config, self.receiver.identity(), self._members)
        return msgspec.structs.replace(ours, page_key=self.page_key)

    def rejection_reason(self, theirs: Hello, dialled: int | None) -> str | None:
        """Return the reason for rejecting a peer that sent ``theirs``, or None to accept it.

        :param dialled: the ID of the node that was dialled; None for an accepted connection.
        """
        ours = self.hello()
        if dialled is not None and theirs.node_id != dialled and theirs.cluster_id == ours.cluster_id:
            return (
                f"node {ours.node_id} dialled the peer address of node {dialled} but reached node {theirs.node_id}: "
                f"check the peer address of node {dialled}"
            )
        reason = check_hello(ours, theirs)
        if reason is None and dialled is None and theirs.node_id < ours.node_id:
            return self._only_higher_dials(theirs.node_id)
        return reason or self.receiver.rejection_reason(theirs.node_id, identity_of(theirs))

    def _only_higher_dials(self, peer: int) -> str:
        return f"node {peer} dialled node {self.node_id}, but only the member with the higher id may dial"

    def refusal(self, link: Link, theirs: Hello) -> HelloRefused | None:
        """Check the peer's Hello message ``theirs``. Return the rejection to send, or None to accept the link."""
        problem = self.encryption.rejection_reason(theirs, link)
        if problem is not None:
            return HelloRefused(problem)
        if self._is_peer(link, theirs) and (conflict := self.receiver.conflict(theirs.node_id, identity_of(theirs))):
            return HelloRefused(conflict, diverged=own_hello(self._config, self.receiver.identity(), self._members))
        if theirs.cluster_id == self._config.qualified_cluster_id:
            removal = self._removal_rejection(theirs.node_id)
            if removal is not None:
                return removal
        if theirs.peer and link.dialled is None and self._is_peer(link, theirs):  # it may be announcing a move
            self.addresses_reported([MemberLine(theirs.node_id, "", theirs.peer)])
        further = self._unknown_members(theirs)
        reason = self.rejection_reason(theirs, link.dialled) or self._check_membership(theirs.node_id, further)
        if reason is not None:
            is_duplicate = theirs.node_id == self._config.node_id and self._up
            return HelloRefused(reason, rival_ms=self._linked_ms() if is_duplicate else msgspec.UNSET)
        older = self._up.get(theirs.node_id)
        refusal = None if older is None or older.is_closing() else self._duplicates.contest(older, link, theirs)
        if further and refusal is None:
            self.on_new_members((*self._members, *further))
        return refusal

    def _is_peer(self, link: Link, theirs: Hello) -> bool:
        """Return whether the Hello message ``theirs`` comes from the expected peer in this cluster."""
        expected = link.peer or link.dialled or theirs.node_id
        is_same_cluster = theirs.cluster_id == self._config.qualified_cluster_id
        is_other_node = is_same_cluster and self.node_id != theirs.node_id == expected
        return is_other_node and self.encryption.rejection_reason(theirs, link) is None

    def diverged(self, link: Link, theirs: Hello, reason: str) -> None:
        """Notify the receiver that the logs have diverged, unless the report is not from the expected peer."""
        if self._is_peer(link, theirs):
            self.receiver.peer_diverged(theirs.node_id, identity_of(theirs), reason)

    def _unknown_members(self, theirs: Hello) -> tuple[MemberLine, ...]:
        """Return the members to add from a peer with a newer log. This node may need them to obtain that log."""
        known = {member.id for member in self._members}
        return tuple(member for member in self._newer_members(theirs) if member.id not in known)

    def _newer_members(self, theirs: Hello) -> tuple[MemberLine, ...]:
        """Return the member list in a peer's Hello if it comes from a newer log than this node's, otherwise nothing."""
        ours = self.receiver.identity()
        is_newer = (theirs.log_epoch, theirs.stored) > (ours.log_epoch, ours.stored)
        return theirs.members if is_newer and theirs.names_members else ()

    def _check_membership(self, peer: int, further: tuple[MemberLine, ...]) -> str | None:
        """Return why ``peer`` cannot be linked even with the ``further`` members that it lists, or None."""
        if all(member.id != peer for member in (*self._members, *further)):
            return f"node {peer} is not in the member list of node {self.node_id}"
        for member in further:
            try:
                parse_address(member.peer)
            except ValueError:
                return f"the member list of node {peer} has an invalid peer address for node {member.id}"
        return None

    def _outranks(self, peer: int, one: Identity, other: Identity) -> bool:
        """Return whether process ``one`` takes precedence over ``other``, when both claim to be node ``peer``.

        It does if only ``one`` uses the member's registered disk, and this node's log is recent enough to know that.
        """
        ours = self.receiver.identity()
        is_behind = (ours.log_epoch, ours.stored) < (other.log_epoch, other.stored)
        return (
            not is_behind
            and self.receiver.uses_registered_disk(peer, one)
            and not self.receiver.uses_registered_disk(peer, other)
        )

    def _linked_ms(self) -> int:
        """Return how long this process's oldest link has been up."""
        now_s = self.reactor.seconds()
        return int(1000 * max(now_s - (link.up_since_s or now_s) for link in self._up.values()))

    def duplicate_reported(self, reason: str, linked_s: float) -> None:
        """Handle a report that another process has this node's ID, and stop this process if it is the newer one.

        This process stops if it has no links, or if the duplicate has been linked for longer than this process has run.
        """
        running_s = self.reactor.seconds() - self._started_s
        if self._is_superseded or (self._up and linked_s <= running_s):
            return
        self._is_superseded = True
        self.receiver.superseded(reason)

    def removal_reported(self, reason: str) -> None:
        """Stop this process, because a member reports that this node was removed from the cluster."""
        if not self._is_superseded:
            self._is_superseded = True
            self.receiver.removed(reason)

    def opened(self, link: Link) -> None:
        """Track a new connection, and abort the oldest one without a Hello if there are too many."""
        self._open[link] = None
        if link.dialled is not None:
            return
        self._strangers[link] = None
        if len(self._strangers) > STRANGERS_MAX:
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.abort(f"more than {STRANGERS_MAX} connections have not sent Hello; closed the oldest")

    def up(self, link: Link, hello: Hello) -> None:
        """Report a link as up, replacing any older link to the same peer."""
        self._strangers.pop(link, None)
        older = self._up.get(link.peer)
        if older is not None:
            reason = f"replaced by a newer connection from node {link.peer}"
            older.abort(reason)
            self._down(older, reason)
        self._up[link.peer] = link
        self._stopped.discard(link.peer)
        self._left_without_tls.pop(link.host, None)
        problem = self._rejections.linked(hello)
        if problem is not None:
            self.log.warn("{problem}", problem=problem)
        identity = self._greeted[link.peer] = identity_of(hello)
        self._duplicates.linked(link.peer, identity)
        if link.peer in self._refused:
            self._settling[link.peer] = self.reactor.callLater(SETTLED_S, self._settled, link)
        else:
            self._settled(link)
        self._page_keys[link.peer] = hello.page_key
        self._fallback.linked(link.host)
        self.book.linked(link.peer, identity.addresses.peer)
        self._update_dialler(link.peer)
        self.addresses_reported(set(self._newer_members(hello)).difference(self._members))
        self.encryption.linked(link.peer, link)
        self.certificates[link.peer] = encode_certificates(peer_chain_of(link.transport) if link.shown else ())
        self._linked(link.peer, link.host)
        self._send_settings(link.peer)
        self.receiver.peer_up(link.peer, identity, hello.vms)
        self._report_addresses(link.peer)
        self.on_peer_up()

    @property
    def own_address(self) -> Address:
        """The address at which the other members dial this node."""
        lines = {member.id: member for member in (*configured(self._config), *self._members)}
        return parse_address(lines[self.node_id].peer)

    def unlinked_above(self) -> list[tuple[int, Address]]:
        """Return each possible address of the members that should dial this node but have no link, with their IDs."""
        unlinked = (peer for peer in self.book.listed if self.node_id < peer not in self._up)
        return [(peer, address) for peer in unlinked for address in self.book.candidates(peer)]

    def _settled(self, link: Link) -> None:
        """Log that a link is up, and clear the peer's earlier link problems, now that the link has proved stable.

        The peer can still reject a link just after it comes up. Waiting for that avoids logging every rejected attempt
        as a success.
        """
        self._settling.pop(link.peer, None)
        self._refused.discard(link.peer)
        self._rejections.settled(link.peer)
        if link.peer not in self._stalled:
            self._forget_problems(link)
            self.log.info("the link to node {peer} is up, at {host}", peer=link.peer, host=link.host)

    def _forget_problems(self, link: Link) -> None:
        self._problems = {problem: None for problem in self._problems if problem[0] != link.peer_name}

    def refused(self, link: Link, reason: str) -> None:
        """Log and record that either side has rejected ``link``, and report it as down."""
        self._strangers.pop(link, None)
        if reason == self._only_higher_dials(link.claimed_id):
            return  # see _was_contact
        self._log_problem(link.peer_name, reason)
        known = link.dialled or link.claimed_id
        if known in self.book.listed:
            self._rejections.refused(known, reason)
        if link.peer:
            self._refused.add(link.peer)
        self._down(link, reason)

    def gone(self, link: Link, reason: str) -> None:
        """Clean up after a closed connection, and redial or probe its peer."""
        del self._open[link]
        self._strangers.pop(link, None)
        self._unflushed.pop(link, None)
        if link.left_without_tls:
            self._on_left_without_tls(link, reason)
        elif link.up_since_s is None and self.is_running and not self._was_contact(link, reason):
            self._log_problem(link.peer_name, reason, self._is_loss_expected(link.dialled or link.claimed_id))
        try:
            self._down(link, reason)
        finally:  # the member is dialled again whatever the receiver raises
            self._reset_in_absence.discard(link)
            self._reconnect(link)

    def _was_contact(self, link: Link, reason: str) -> bool:
        """Return whether a connection was only a connect probe, or a member with a lower ID reporting its address."""
        return link.was_connect_probe or reason == self._only_higher_dials(link.claimed_id)

    def _on_left_without_tls(self, link: Link, reason: str) -> None:
        if len(self._left_without_tls) >= PROBLEMS_MAX:
            self._left_without_tls.clear()
        now_s = self.reactor.seconds()
        if now_s - self._left_without_tls.setdefault(link.host, now_s) >= WITHOUT_TLS_S and self.is_running:
            self._log_problem(link.peer_name, reason)
            self._attribute_rejection(link.host, reason)

    def _reconnect(self, link: Link) -> None:
        if link.dialled is not None:
            up_s = 0.0 if link.up_since_s is None else self.reactor.seconds() - link.up_since_s
            if link.dialled in self._diallers:
                self._diallers[link.dialled].lost(up_s)
        if link.peer in self.book.listed and link.was_lost and self.is_running:
            self._prober.probe(link.peer, self.book.listed[link.peer])
        self._check_all_gone()

    def _attribute_rejection(self, host: str, reason: str) -> None:
        """Attribute a rejected connection from an unidentified peer to a member, based on its IP address.

        Nothing is recorded unless exactly one unconnected member is expected to dial from ``host``.
        """
        due = {peer for peer, address in self.unlinked_above() if address.host == host}
        if len(due) == 1:
            self._rejections.refused(due.pop(), reason)

    def _on_connection_refused(self, peer: int) -> None:
        if peer not in self._up:
            self.receiver.peer_refused(peer)

    def _down(self, link: Link, reason: str) -> None:
        """Report ``link`` as down, unless it was already reported or has been replaced."""
        if self._up.get(link.peer) is not link:
            return
        del self._up[link.peer]
        if link.was_ended:
            self._stopped.add(link.peer)
        self._forget_if_gone(link.peer)
        self._rejections.unlinked(link.peer)
        self.settings.forget(link.peer)
        if link.peer in self._settling:
            self._settling.pop(link.peer).cancel()
        if link.peer in self._stalled:
            self._log_problem(link.peer_name, _TEST_FAILED, self._is_loss_expected(link.peer))
        elif link.peer not in self._refused:
            is_expected = link in self._reset_in_absence or self._is_loss_expected(link.peer)
            self.log.emit(
                _level(is_expected), "the link to node {peer} is down: {reason}", peer=link.peer, reason=reason
            )
        self.receiver.peer_down(link.peer, reason)

    def _is_loss_expected(self, peer: int) -> bool:
        """Return whether an announced absence, on either side, explains a lost connection with ``peer``."""
        return self.is_absent(self.node_id) or self.is_absent(peer)

    def _log_problem(self, peer_name: str, reason: str, is_expected: bool = False) -> None:
        """Log why there is no link with ``peer_name``, unless the same problem was already logged."""
        if (peer_name, reason, is_expected) in self._problems:
            return
        if len(self._problems) >= PROBLEMS_MAX:
            self._problems.clear()
        self._problems[peer_name, reason, is_expected] = None
        self.log.emit(_level(is_expected), "no link with {whom}: {reason}", whom=peer_name, reason=reason)
