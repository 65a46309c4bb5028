"""A node's transport to its peers: TCP links and UDP datagrams, which share one address."""

import errno
from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.error import CannotListenError

from txvbcast.config import Config
from txvbcast.config.addresses import check_peer_listener
from txvbcast.errors import ConfigError, LocalProtocolError
from txvbcast.net.connection_errors import source_host
from txvbcast.net.datagrams import Datagrams
from txvbcast.net.link import HELLO_TIMEOUT_S, LINK_BYTES_MAX, Receiver
from txvbcast.net.link_admission import configured
from txvbcast.net.link_manager import LinkManager
from txvbcast.net.listening import cannot_listen, listen_when_available
from txvbcast.net.resolver import is_ipv6, is_literal
from txvbcast.net.self_probe import SelfProbe
from txvbcast.net.tls import Encryption
from txvbcast.node.link_monitor import LinkSample
from txvbcast.node.peer_traffic import PeerTraffic
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.security.credentials import Credentials
from txvbcast.security.files import encode_certificates
from txvbcast.wire.hello import difference
from txvbcast.wire.messages import Heartbeat, HeartbeatReply, MemberLine, Message
from txvbcast.wire.status import ConnectionErrorStatus, DuplicateStatus, OtherGeneration, SettingsStatus

#: The errors for an address or address family that this machine lacks. They are tolerated if another address of the
#: same host name can be bound.
_UNAVAILABLE: Final = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})


class Network:
    """The transport through which the driver exchanges messages with its peers.

    :ivar receiver: receives incoming messages and link events. It must be set before :meth:`start`.
    :ivar members: the current member list, including this node.
    :ivar traffic: counts the traffic with each peer.
    :ivar on_members_changed: called when the member list is replaced or a link comes up.
    :param reactor: provides IReactorTCP, IReactorUDP, IReactorTime and IReactorPluggableNameResolver.
    :param link_bytes_max: the maximum number of bytes queued for one peer before its connection is aborted.
    :param hello_timeout_s: how long a new connection may take to send Hello.
    :param turn: the reactor's end-of-turn queue, if it is shared with other components.
    :param credentials: this node's TLS credentials; None disables TLS.
    :param page_key: the key for this node's dashboard viewer tokens, which is sent to its peers.
    :param timeouts: the reactor for timeouts that judge a peer; by default ``reactor``.
    :param is_absent: returns whether a member, which may be this node, is in an announced absence.
    :param awaits_bootstrap: returns whether the cluster is new. An unreachable member then causes no warning.
    """

    def __init__(
        self,
        config: Config,
        reactor: Any,
        receiver: Receiver | None = None,
        link_bytes_max: int = LINK_BYTES_MAX,
        hello_timeout_s: float = HELLO_TIMEOUT_S,
        turn: EndOfTurnQueue | None = None,
        credentials: Credentials | None = None,
        page_key: str = "",
        on_members_changed: Callable[[], None] = lambda: None,
        timeouts: Any = None,
        is_absent: Callable[[int], bool] = lambda node_id: False,
        awaits_bootstrap: Callable[[], bool] = lambda: False,
    ) -> None:
        self.receiver = receiver
        self._address = config.listen.peer
        self._reactor = reactor
        self._stopping = False
        encryption = Encryption(config.node_id, credentials, has_plain=config.insecure)
        self._datagrams = Datagrams(config, reactor, encryption)
        self._links = LinkManager(
            config,
            reactor,
            self._datagrams.linked,
            link_bytes_max,
            hello_timeout_s,
            turn=turn,
            encryption=encryption,
            timeouts=timeouts,
        )
        self._sender = self._links.sender
        self._links.hosts_of = self._datagrams.hosts_of
        self._links.on_new_members = self.set_members
        self._links.on_peer_up = lambda: self.on_members_changed()
        self._links.diagnostics.is_absent = is_absent
        self._links.diagnostics.awaits_bootstrap = awaits_bootstrap
        self.traffic = self._links.traffic = self._datagrams.traffic = PeerTraffic(reactor.seconds, is_absent)
        self._links.admission.page_key = page_key
        self.on_members_changed = on_members_changed
        self._configured = self.members = configured(config)
        self._may_bootstrap_alone = len(config.members) == 1 and config.bootstrap_permit is None
        self._self_probe = SelfProbe(config, self._links.timeouts, self._links)
        self._links.on_peer_down = self._self_probe.keep_contacting

    # --- lifecycle ---------------------------------------------------------------------

    def start(self) -> Deferred[None]:
        """Listen on the peer address, and dial the members with a lower ID.

        :return: a Deferred that fires once this node is listening.
        :raises ConfigError: through the Deferred, if the address cannot be used. Nothing is left open in that case.
        :raises LocalProtocolError: through the Deferred, if ``receiver`` is not set.
        """
        return Deferred.fromCoroutine(self._start())

    async def _start(self) -> None:
        if self.receiver is None:
            raise LocalProtocolError("cannot start the network: its receiver is not set")
        try:
            await listen_when_available(
                self._reactor, "listen.peer", self._address, self._listen, lambda: not self._stopping
            )
        except ConfigError:
            await self.stop()
            raise
        if self._stopping:
            return
        self._datagrams.start(self.receiver.received)
        self._links.start(self.receiver)
        self._self_probe.start()

    def stop(self) -> Deferred[None]:
        """Send the queued frames, and close all connections and sockets. This may be called more than once."""
        self._stopping = True
        closing = [self._self_probe.stop(), self._links.stop(), self._datagrams.stop()]
        return DeferredList(closing).addCallback(lambda _: None)

    def check_removal(self) -> Deferred[None]:
        """Ask all members at once whether this node was removed; see :meth:`SelfProbe.check_removal`."""
        return self._self_probe.check_removal()

    def _listen(self, hosts: tuple[str, ...]) -> None:
        """Bind the first IP address of each address family."""
        chosen = {is_ipv6(host): host for host in reversed(hosts)}
        failures = [failure for host in chosen.values() if (failure := self._bind(host)) is not None]
        fatal = [failure for failure in failures if failure[1].socketError.errno not in _UNAVAILABLE]
        # Report a missing address first, because unlike a missing address family it may appear later.
        if len(failures) == len(chosen):
            fatal += sorted(failures, key=lambda failure: failure[1].socketError.errno != errno.EADDRNOTAVAIL)
        if fatal:
            kind, error = fatal[0]
            try:
                check_peer_listener(str(error.interface))  # the configuration's check cannot resolve host names
            except ValueError as cause:
                raise ConfigError(f"listen.peer: cannot listen at {self._address}: {cause}") from error
            raise cannot_listen("listen.peer", error, kind)

    def _bind(self, host: str) -> tuple[str, CannotListenError] | None:
        """Bind ``host`` for TCP and UDP. On failure, return the protocol and the error."""
        for kind, listen in (("TCP", self._links.listen), ("UDP", self._datagrams.listen)):
            try:
                listen(host, self._address.port)
            except CannotListenError as error:
                return kind, error
        return None

    # --- sending and status ------------------------------------------------------------

    def set_members(self, members: tuple[MemberLine, ...]) -> None:
        """Replace the member list. Links to removed members are closed."""
        self.members = members
        self._datagrams.set_members(members)
        self._links.set_members(members)
        self.on_members_changed()

    @property
    def difference(self) -> str | None:
        """The first member whose configured name or address is outdated, described for an operator; otherwise None.

        Members that have joined or left since the configuration was written do not count, unless this node would
        start a second cluster after losing its disk.
        """
        if self._may_bootstrap_alone and len(self.members) > 1:
            return (
                "this node's configuration lists no other member, so the node would start a second cluster after "
                "losing its disk: set cluster.bootstrap_permit, or list the other members"
            )
        both = {member.id for member in self._configured} & {member.id for member in self.members}
        ours, current = (tuple(each for each in lines if each.id in both) for lines in (self._configured, self.members))
        return difference(ours, current, "in this node's configuration", "in the cluster")

    def send(self, to: int, message: Message) -> None:
        """Send ``message`` over the link to node ``to``, or drop it if there is no link.

        :raises LocalProtocolError: the message is too large for a frame.
        """
        self._sender.send(to, message)

    def send_datagram(self, to: int, message: Message) -> None:
        """Send ``message`` to node ``to`` as a datagram, which may be lost.

        :raises LocalProtocolError: the message cannot be sent as a datagram.
        """
        if type(message) is Heartbeat:
            self.traffic.on_heartbeat(to, message, self._links.is_linked(to))
        elif type(message) is HeartbeatReply:
            message = self.traffic.with_skipped(to, message)
        self._datagrams.send(to, message)

    def use(self, credentials: Credentials) -> None:
        """Use ``credentials`` for new links. Established links are not affected."""
        self._links.encryption.use(credentials)
        self._links.settings.share_certificate(encode_certificates(credentials.chain))

    def certificates(self) -> dict[int, str | None]:
        """Return each other member's latest PEM certificate chain: empty without TLS, and None before any link."""
        return {peer: self._links.settings.certificates.get(peer) for peer in sorted(self._links.links())}

    def reject_keys(self, is_revoked: Callable[[bytes], bool]) -> None:
        """Cut off the peers whose public key has a SHA-256 for which ``is_revoked`` is true, and reject new ones."""
        self._links.encryption.is_revoked = is_revoked
        self._links.drop_revoked()

    def accept_plaintext(self, has_plain: bool) -> None:
        """Set whether plaintext links and datagrams are accepted from now on. Established links are not affected."""
        self._links.encryption.has_plain = has_plain

    def drop_datagrams(self) -> None:
        """Discard the datagrams that are waiting in the sockets' receive buffers."""
        self._datagrams.drop()

    def reset_links(self, reason: str) -> None:
        """Abort every link, and every handshake with an outdated Hello. The dialling sides then reconnect at once."""
        self._links.reset(reason)

    def sample_link(self, peer: int) -> LinkSample | None:
        """Return the counters of the link to ``peer``, or None if there is no link."""
        link = self._links.link_to(peer)
        return None if link is None else link.sample()

    def probe_link(self, peer: int, full_size: bool = False, answered: Callable[[], None] | None = None) -> None:
        """Send STILL_THERE to ``peer``, and call ``answered`` on its response. ``full_size`` fills a packet."""
        if link := self._links.link_to(peer):
            link.probe(answered, full_size)

    def test_link(self, peer: int, passed: Callable[[], None]) -> None:
        """Send a STILL_THERE that fills a packet, and call ``passed`` if its response arrives over the same link."""
        if link := self._links.link_to(peer):
            self._links.diagnostics.test(link, passed)

    def reopen_link(self, peer: int, reason: str) -> None:
        """Abort the link to ``peer``. The dialling side then reconnects."""
        if link := self._links.link_to(peer):
            link.abort(reason)

    def redial(self, peer: int) -> None:
        """Replace a pending attempt to connect to ``peer`` with a new one, if this node is the one that dials."""
        self._links.dialling.redial(peer)

    def links(self) -> dict[int, bool]:
        """Return, for the ID of each other member, whether its link is up."""
        return self._links.links()

    def link_ages_s(self) -> dict[int, float]:
        """Return how long each link has been up, by peer ID."""
        return self._links.ages_s()

    def plain(self) -> list[int]:
        """Return the IDs of the members whose links are plaintext."""
        return self._links.plain()

    def unready(self) -> list[int]:
        """Return the IDs of the members that have not presented a certificate on their current or last link."""
        return sorted(peer for peer in self._links.links() if not self._links.encryption.had_tls(peer))

    def stopped(self) -> list[int]:
        """Return the IDs of the members that shut down cleanly and have not returned. This is only known with TLS."""
        return self._links.diagnostics.stopped()

    def link_problems(self) -> dict[int, str]:
        """Return a description of each member's rejected link or mismatched settings, by member ID."""
        return self._links.diagnostics.problems()

    def connection_errors(self) -> list[ConnectionErrorStatus]:
        """Return the last connection error of each member without a link."""
        return [
            {"node_id": peer, "reason": reason, "source_hosts": self._source_hosts(peer)}
            for peer, reason in self._links.diagnostics.connection_errors().items()
        ]

    def _source_hosts(self, peer: int) -> list[str]:
        found = (
            source_host(host, address.port)
            for address in self._links.book.candidates(peer)
            for host in ((address.host,) if is_literal(address.host) else self._datagrams.hosts_of(peer))
        )
        return sorted(set(filter(None, found)))

    def other_generations(self) -> list[OtherGeneration]:
        """Return the running nodes that a restore or a forced quorum has separated from this one."""
        return self._links.diagnostics.generations.to_json()

    def duplicates(self) -> list[DuplicateStatus]:
        """Return the duplicate nodes that this node or another member has recently rejected."""
        return self._links.settings.duplicates.to_json()

    def share_settings(self, settings: Mapping[str, str]) -> None:
        """Report this node's cluster-wide settings to the other members, now and on each new link."""
        self._links.settings.share_settings(settings)

    def compared_settings(self) -> SettingsStatus:
        """Describe how the cluster-wide settings of this node and of the linked members differ."""
        return self._links.settings.comparison.to_json()

    def setting_values(self, key: str) -> set[str]:
        """Return the values that this node and the linked members have for a cluster-wide setting."""
        return self._links.settings.comparison.values_of(key)

    def peer_settings(self, key: str) -> dict[int, str]:
        """Return the value that each linked member reports for a cluster-wide setting, if it has one."""
        return self._links.settings.of_peers(key)

    def peer_managers(self) -> dict[int, list[str]]:
        """Return the names of the resource managers of each linked member that has reported its settings."""
        return self._links.settings.managers_of_peers()

    def page_keys(self) -> dict[int, str]:
        """Return each peer's viewer token key, from its last Hello."""
        return self._links.page_keys()
