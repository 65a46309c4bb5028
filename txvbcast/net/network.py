"""The network of a node: links and datagrams at one address."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.error import CannotListenError

from txvbcast.config import Config
from txvbcast.errors import ConfigError, LocalProtocolError
from txvbcast.net.datagrams import Datagrams
from txvbcast.net.link import HELLO_TIMEOUT_S, LINK_BYTES_MAX, Receiver
from txvbcast.net.link_manager import LinkManager, configured
from txvbcast.net.listening import cannot_listen, listen_when_there
from txvbcast.net.resolver import is_ipv6
from txvbcast.net.self_probe import SelfProbe
from txvbcast.net.tls import Encryption
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.security.credentials import Credentials
from txvbcast.wire.hello import difference
from txvbcast.wire.messages import MemberLine, Message

#: This machine has no such address, or no such family: of the addresses of one name, one may be missing so.
_NOT_HERE: Final = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})


class Network:
    """What the driver sends by, and hears from.

    :ivar receiver: who hears what comes in; to be set before :meth:`start`.
    :ivar members: this node and the others; told: called when they are others than before.
    :param reactor: provides IReactorTCP, IReactorUDP, IReactorTime and IReactorPluggableNameResolver.
    :param link_bytes_max: what may wait for one peer before its connection is aborted.
    :param hello_timeout_s: how long a new connection may take to say Hello.
    :param turn: the reactor's turns, which others may share.
    :param credentials: what this node shows of itself; None: it knows no TLS.
    :param page_key: what this node tells its peers of the passes for its page.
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
        told: Callable[[], None] = lambda: None,
    ) -> None:
        self.receiver = receiver
        self._address = config.listen.peer
        self._reactor = reactor
        self._stopping = False
        encryption = Encryption(config.node_id, credentials, has_plain=config.insecure)
        self._datagrams = Datagrams(config, reactor, encryption)
        self._links = LinkManager(
            config, reactor, self._on_linked, link_bytes_max, hello_timeout_s, turn=turn, encryption=encryption
        )
        self._links.heard_of = self.know
        self._links.page_key = page_key
        self.told = told
        self._configured = self.members = configured(config)
        self._mirror = SelfProbe(config, reactor, self._links)

    # --- life --------------------------------------------------------------------------

    def start(self) -> Deferred[None]:
        """Listen, and dial the members with a lower id.

        :return: fires when this node listens.
        :raises ConfigError: through the Deferred: the address cannot be used.  Nothing is left open then.
        :raises LocalProtocolError: through the Deferred: nobody receives.
        """
        return Deferred.fromCoroutine(self._start())

    async def _start(self) -> None:
        if self.receiver is None:
            raise LocalProtocolError("a network was started without a receiver")
        try:
            await listen_when_there(
                self._reactor, "listen.peer", self._address, self._listen, lambda: not self._stopping
            )
        except ConfigError:
            await self.stop()
            raise
        if self._stopping:
            return
        self._datagrams.start(self.receiver.received)
        self._links.start(self.receiver)
        self._mirror.start()

    def stop(self) -> Deferred[None]:
        """Write what waits for the peers, and close everything; may be called again."""
        self._stopping = True
        closing = [self._mirror.stop(), self._links.stop(), self._datagrams.stop()]
        return DeferredList(closing).addCallback(lambda _: None)

    def _listen(self, hosts: tuple[str, ...]) -> None:
        """Bind the first address of each family."""
        chosen = {is_ipv6(host): host for host in reversed(hosts)}
        failures = [failure for host in chosen.values() if (failure := self._bind(host)) is not None]
        fatal = [failure for failure in failures if failure[1].socketError.errno not in _NOT_HERE]
        if len(failures) == len(chosen):  # an address may come, a family will not
            fatal += sorted(failures, key=lambda failure: failure[1].socketError.errno != errno.EADDRNOTAVAIL)
        if fatal:
            kind, error = fatal[0]
            raise cannot_listen("listen.peer", error, kind)

    def _bind(self, host: str) -> tuple[str, CannotListenError] | None:
        """Bind one address for links and datagrams.  The reason why not, and for which of them."""
        for kind, listen in (("TCP", self._links.listen), ("UDP", self._datagrams.listen)):
            try:
                listen(host, self._address.port)
            except CannotListenError as error:
                return kind, error
        return None

    # --- use ---------------------------------------------------------------------------

    def know(self, members: tuple[MemberLine, ...]) -> None:
        """These are the members from here on: links with others end."""
        self.members = members
        self._datagrams.know(members)
        self._links.know(members)
        self.told()

    def _on_linked(self, peer: int, host: str) -> None:
        """A link has come up, on which the peer has said where its clients go."""
        self._datagrams.linked(peer, host)
        self.told()

    @property
    def difference(self) -> str | None:
        """The first line in which this node's configuration differs from the members as they are; None: none does."""
        return difference(self._configured, self.members, "in this node's configuration", "in the cluster")

    def send(self, to: int, message: Message) -> None:
        """Send over the link to ``to``; dropped when there is none.

        :raises LocalProtocolError: the message is too long for a frame.
        """
        self._links.send(to, message)

    def send_datagram(self, to: int, message: Message) -> None:
        """Send as a datagram to ``to``; it may be lost.

        :raises LocalProtocolError: the message may not travel so.
        """
        self._datagrams.send(to, message)

    def use(self, credentials: Credentials) -> None:
        """Show and believe these on new links; those that stand go on."""
        self._links.encryption.use(credentials)

    def let_in_plain(self, has_plain: bool) -> None:
        """Whether links and datagrams without TLS count from now on; links that stand go on."""
        self._links.encryption.has_plain = has_plain

    def drop_datagrams(self) -> None:
        """Throw away the datagrams that wait in the sockets now."""
        self._datagrams.drop()

    def reset_links(self, reason: str) -> None:
        """Abort every link; those that this node dials, and its peers dial, are opened anew at once."""
        self._links.reset(reason)

    def links(self) -> dict[int, bool]:
        """Every other member's id, and whether there is a link to it."""
        return self._links.links()

    def plain(self) -> list[int]:
        """The members whose links have no TLS."""
        return self._links.plain()

    def unready(self) -> list[int]:
        """The members who have not shown a certificate when they were last linked, whether they are away now or not."""
        return sorted(peer for peer in self._links.links() if not self._links.encryption.had_tls(peer))

    def stopped(self) -> list[int]:
        """The members whose processes have ended in order, as far as TLS shows it, and are not back."""
        return self._links.stopped()

    def objections(self) -> dict[int, str]:
        """Why a member that runs has no link with this node, or what is wrong with its link; a sentence for each."""
        return self._links.objections()

    def client_addresses(self) -> dict[int, str]:
        """Where clients reach the other members, ``HOST:PORT``; empty for those who have not said it usably."""
        return self._links.client_addresses()

    def etcd_addresses(self) -> dict[int, str]:
        """The same for programs that speak etcd's protocol."""
        return self._links.etcd_addresses()

    def pages(self) -> dict[int, tuple[str, str]]:
        """Where browsers reach the other members, in the same way, and the key of each for passes to its page."""
        return self._links.pages()
