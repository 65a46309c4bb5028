"""How a node's ports for programs are entered: with TLS, without, or both, and by the socket for its own machine."""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final
from weakref import WeakKeyDictionary

from twisted.internet.error import CannotListenError

from txvbcast.api.listeners import local_socket
from txvbcast.api.listeners.http_request import is_own_name
from txvbcast.api.listeners.tls_sniffer import TlsSniffer
from txvbcast.config import Address
from txvbcast.security.access import LOCAL, OPEN, WITHOUT_TLS, AuthContext
from txvbcast.security.ca import hosts_of
from txvbcast.security.contexts import HTTP_PROTOCOLS, PortTLS
from txvbcast.security.credentials import Credentials
from txvbcast.security.log_once import LogOnce

#: Addresses that are remembered from which programs come without TLS.
PLAIN_MAX: Final = 32

#: What lets a program in, by the port that it uses.
_ADVICE: Final = {
    "client": "give it Credentials(...) as tls",
    "http": "have it use https, and a certificate, a token or a password",
    "etcd": "have it use https, and a certificate or a password",
}

_HTTP_1: Final = b"http/1.1"

_NO_TLS_WORDS: Final = b"This port speaks HTTP without TLS: use http:// in place of https://.\n"

#: What a program is told that begins TLS where there is none; it takes this for anything but TLS, and says so.
_NO_TLS: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n"
    b"Content-Length: %d\r\n\r\n%b" % (len(_NO_TLS_WORDS), _NO_TLS_WORDS)
)


class ListenerSet:
    """Those of one node.

    :param reactor: provides IReactorTime.
    :param credentials: what the node shows of itself; None: it knows no TLS.
    :param is_open: whoever comes without TLS is let in, and may do everything.
    :param http_host: where the node listens for HTTP.
    :param is_member: whether the node of that id is a member now.
    :param tell: raises an event of the node: its kind, the reason, and facts.
    """

    def __init__(
        self,
        reactor: Any,
        credentials: Credentials | None,
        is_open: bool,
        http_host: str,
        is_member: Callable[[int], bool],
        tell: Callable[[str, str, Mapping[str, object]], None] = lambda kind, reason, facts: None,
    ) -> None:
        self._reactor = reactor
        self._credentials = credentials
        self._is_open = is_open
        self._http_host = http_host
        self._names = self._own_names()
        self._is_member = is_member
        self._tell = tell
        self._is_new = LogOnce(reactor.seconds)
        self._contexts: list[PortTLS] = []
        self._came_plain: dict[tuple[str, str], float] = {}  # by address and port, the latest last
        self._from: WeakKeyDictionary[Any, str] = WeakKeyDictionary()  # connections without TLS

    def use(self, credentials: Credentials) -> None:
        """Show and believe these from now on; for a node that knows TLS."""
        self._credentials = credentials
        self._names = self._own_names()
        for tls in self._contexts:
            tls.use(credentials)

    def of_clients(self, port: Any) -> TlsSniffer:
        """In front of the port for clients, which itself tells who begins TLS where there is none."""
        return self._entrance("client", port, (), tls12=False)

    def of_http(self, site: Any) -> TlsSniffer:
        """In front of the HTTP interface."""
        return self._entrance("http", site, (_HTTP_1,), tls12=True, no_tls=_NO_TLS)

    def of_etcd(self, port: Any) -> TlsSniffer:
        """In front of the port for programs that speak etcd's protocol."""
        return self._entrance("etcd", port, HTTP_PROTOCOLS, tls12=True, no_tls=_NO_TLS)

    def of_machine(self, site: Any) -> TlsSniffer:
        """In front of the HTTP interface on the socket for this machine, where root and the node's user may do all."""

        def auth(transport: Any) -> AuthContext:
            if local_socket.is_own(local_socket.uid_of(transport.socket)):
                return LOCAL
            self._from[transport] = "another user of this machine"
            return self._plain

        return TlsSniffer(site, self._reactor, auth, no_tls=_NO_TLS)

    def _entrance(
        self, name: str, inside: Any, protocols: Sequence[bytes], tls12: bool, no_tls: bytes = b""
    ) -> TlsSniffer:
        if self._credentials is None:
            return TlsSniffer(inside, self._reactor, no_tls=no_tls)

        def plain(transport: Any) -> AuthContext:
            host = str(transport.getPeer().host)
            self._from[transport] = f"{host} ({name})"
            self._note_plain(host, name)
            if not self._is_open:
                self._tell_refused(host, name)
            return self._plain

        tls = PortTLS(self._credentials, protocols, tls12)
        self._contexts.append(tls)
        return TlsSniffer(inside, self._reactor, plain, tls, is_member=self._is_member)

    @property
    def _plain(self) -> AuthContext:
        """Who it is that comes without TLS."""
        return OPEN if self._is_open else WITHOUT_TLS

    def _note_plain(self, address: str, port: str) -> None:
        self._came_plain.pop((address, port), None)
        self._came_plain[address, port] = self._reactor.seconds()
        if len(self._came_plain) > PLAIN_MAX:
            del self._came_plain[next(iter(self._came_plain))]

    def _tell_refused(self, address: str, port: str) -> None:
        """Somebody was turned away who may have been welcome before this node was closed."""
        if self._is_new((address, port)):
            reason = f"a program at {address} came without TLS to listen.{port}, which needs it: {_ADVICE[port]}"
            self._tell("program_refused", reason, {"address": address, "port": port})

    def plain_programs(self) -> list[dict[str, object]]:
        """From where programs have come without TLS to a node that knows it, the latest first."""
        now_s = self._reactor.seconds()
        return [
            {"address": address, "port": port, "since_ms": round((now_s - came_s) * 1000)}
            for (address, port), came_s in reversed(self._came_plain.items())
        ]

    def connected_plain(self) -> list[str]:
        """From where programs are connected now that have come without TLS to a node that knows it."""
        return sorted({place for transport, place in self._from.items() if transport.connected})

    def let_in_plain(self, is_open: bool) -> None:
        """Whether who comes without TLS may do everything from now on; who is connected stays who he is."""
        self._is_open = is_open

    def is_own_name(self, host: str) -> bool:
        """Whether HTTP is answered under that name: any, unless the node is closed."""
        return self._is_open or is_own_name(host, self._names)

    def _own_names(self) -> tuple[str, ...]:
        certified = () if self._credentials is None else hosts_of(self._credentials.chain[0])
        return (self._http_host, *certified)


def listen_on_machine(reactor: Any, listen: Address, entrance: TlsSniffer, backlog: int) -> Any:
    """Open the socket for this machine.

    :param listen: where the node listens for HTTP.
    :raises OSError: there is no such socket here, or its name is taken.
    """
    if not local_socket.IS_THERE:
        raise OSError(errno.ENOSYS, "only Linux has such sockets")
    try:
        return reactor.listenUNIX(local_socket.name_of(listen), entrance, backlog)
    except CannotListenError as error:
        entrance.doStop()  # type: ignore[no-untyped-call]  # Twisted has started it
        raise error.socketError from error
