"""The listeners for a node's client-facing ports (TLS, plaintext or both) and for its local socket."""

import errno
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, override
from weakref import WeakKeyDictionary

from twisted.internet import unix
from twisted.internet.error import CannotListenError
from twisted.python.failure import Failure
from twisted.python.log import callWithContext

from txvbcast.api.listeners import local_socket
from txvbcast.api.listeners.client_certificates import ClientCertificates
from txvbcast.api.listeners.etcd_clients import EtcdClients
from txvbcast.api.listeners.http_request import is_own_name
from txvbcast.api.listeners.local_secret import LocalListener, LocalSecret
from txvbcast.api.listeners.tls_sniffer import NO_TLS, TlsSniffer
from txvbcast.config import Address, EtcdConfig
from txvbcast.events import Event
from txvbcast.security.access import LOCAL, OPEN, WITHOUT_TLS, Access, AuthContext
from txvbcast.security.ca import hosts_of
from txvbcast.security.contexts import HTTP_PROTOCOLS, PortTLS
from txvbcast.security.credentials import Credentials
from txvbcast.security.etcd_credentials import EtcdCredentials
from txvbcast.security.log_once import LogOnce
from txvbcast.wire.status import PlaintextClient

#: Maximum number of plaintext client addresses to remember.
PLAIN_MAX: Final = 32

#: The remedy for a rejected plaintext client, by port.
_ADVICE: Final = {
    "client": "pass tls=Credentials(...) to the client",
    "http": "use https with a certificate, a token or a password",
    "etcd": "use https with a certificate or a password",
}

_HTTP_1: Final = b"http/1.1"


class ListenerSet:
    """Creates the listeners for a node's client-facing ports, and decides whether they accept TLS or plaintext.

    :param reactor: provides IReactorTime.
    :param credentials: the node's TLS credentials, or None if TLS is not configured.
    :param is_open: whether plaintext clients are accepted, with all permissions.
    :param http_host: the host of the node's HTTP address.
    :param access: decides whether a certificate has been withdrawn.
    :param emit_event: emits an event about this node.
    :ivar certificates: the expiry times of the clients' certificates on all ports.
    """

    def __init__(
        self,
        reactor: Any,
        credentials: Credentials | None,
        is_open: bool,
        http_host: str,
        access: Access,
        emit_event: Callable[[Event], None] = lambda event: None,
    ) -> None:
        self.certificates = ClientCertificates(reactor.seconds)
        self._reactor = reactor
        self._credentials = credentials
        self._is_open = is_open
        self._http_host = http_host
        self._names = self._own_names()
        self._access = access
        self._emit = emit_event
        self._is_new = LogOnce(reactor.seconds)
        self._etcd = EtcdConfig(), EtcdCredentials()
        self._contexts: list[PortTLS] = []
        self._etcd_contexts: dict[EtcdClients, PortTLS] = {}
        self._plaintext_seen: dict[tuple[str, str], float] = {}  # by address and port, the latest last
        self._from: WeakKeyDictionary[Any, str] = WeakKeyDictionary()  # the origin of each plaintext connection

    def use(self, credentials: Credentials) -> None:
        """Use new credentials for future connections.  TLS must already be configured."""
        self._credentials = credentials
        self._names = self._own_names()
        for tls in self._contexts:
            tls.use(credentials)
        for clients, tls in self._etcd_contexts.items():
            tls.use(credentials, clients.credentials, clients.policy)

    def use_for_etcd(self, settings: EtcdConfig, credentials: EtcdCredentials) -> None:
        """Set the etcd port's own certificates and whom it admits. Clients whose identity changes are disconnected."""
        self._etcd = settings, credentials
        for clients in self._etcd_contexts:
            clients.use(settings, credentials)
        if self._credentials is not None:
            self.use(self._credentials)

    def for_native(self, port: Any) -> TlsSniffer:
        """Return the listener for the native client port.

        If TLS is disabled, the native protocol itself rejects TLS handshakes.
        """
        return self._listener("client", port, (), tls12=False)

    def for_http(self, site: Any) -> TlsSniffer:
        """Return the listener for the HTTP API."""
        return self._listener("http", site, (_HTTP_1,), tls12=True, no_tls=NO_TLS)

    def for_etcd(self, port: Any, address: Address | None = None) -> TlsSniffer:
        """Return the listener for one address of the etcd API, as ``listen.etcd`` has it."""
        settings, credentials = self._etcd
        clients = EtcdClients(address, settings, credentials)
        return self._listener("etcd", port, HTTP_PROTOCOLS, settings.tls_min_version == "TLS1.2", NO_TLS, clients)

    def for_metrics(self, site: Any) -> TlsSniffer:
        """Return the listener for ``listen.etcd_metrics``, which never uses TLS."""
        return TlsSniffer(site, self._reactor, no_tls=NO_TLS)

    def for_local_socket(self, site: Any) -> LocalListener:
        """Return the HTTP listener for the local socket.

        Root and the node's own user have all permissions there, if they prove that they can read the node's files.
        """

        def auth(transport: Any, is_proven: bool) -> AuthContext:
            if is_proven and local_socket.is_own(local_socket.uid_of(transport.socket)):
                return LOCAL
            self._from[transport] = "a local process without access to the node's files"
            return self._plain

        return LocalListener(site, auth)

    def _listener(
        self,
        name: str,
        inner: Any,
        protocols: Sequence[bytes],
        tls12: bool,
        no_tls: bytes = b"",
        etcd: EtcdClients | None = None,
    ) -> TlsSniffer:
        if self._credentials is None:
            return TlsSniffer(inner, self._reactor, no_tls=no_tls)

        def plain(transport: Any) -> AuthContext:
            if etcd is not None and (auth := etcd.track(transport, lambda: etcd.plaintext(self._plain))) != self._plain:
                return auth
            host = str(transport.getPeer().host)
            if etcd is None or etcd.policy.plaintext == "refused" or not self._etcd[0].has_policy:
                self._from[transport] = f"{host} ({name})"
            self._note_plain(host, name)
            if not self._is_open:
                self._report_rejected(host, name)
            return self._plain

        tls = PortTLS(self._credentials, protocols, tls12)
        if etcd is None:
            self._contexts.append(tls)
        else:
            tls.use(self._credentials, etcd.credentials, etcd.policy)
            self._etcd_contexts[etcd] = tls
        return TlsSniffer(
            inner, self._reactor, plain, tls, access=self._access, certificates=self.certificates, etcd=etcd
        )

    @property
    def _plain(self) -> AuthContext:
        """The identity of a plaintext client under the current policy."""
        return OPEN if self._is_open else WITHOUT_TLS

    def _note_plain(self, address: str, port: str) -> None:
        self._plaintext_seen.pop((address, port), None)
        self._plaintext_seen[address, port] = self._reactor.seconds()
        if len(self._plaintext_seen) > PLAIN_MAX:
            del self._plaintext_seen[next(iter(self._plaintext_seen))]

    def _report_rejected(self, address: str, port: str) -> None:
        """Emit a rate-limited event for a rejected plaintext client.

        Operators use these events to find clients that are not yet configured for TLS.
        """
        if self._is_new((address, port)):
            reason = f"rejected a plaintext client at {address}, because listen.{port} requires TLS; {_ADVICE[port]}"
            self._emit({"kind": "program_refused", "reason": reason, "address": address, "port": port})

    def plain_programs(self) -> list[PlaintextClient]:
        """Return the addresses that recently connected in plaintext although TLS is configured, newest first."""
        now_s = self._reactor.seconds()
        return [
            {"address": address, "port": port, "since_ms": round((now_s - came_s) * 1000)}
            for (address, port), came_s in reversed(self._plaintext_seen.items())
        ]

    def connected_plain(self, with_etcd: bool = True) -> list[str]:
        """Describe each client that is still connected in plaintext although TLS is configured."""
        origins = {origin for transport, origin in self._from.items() if transport.connected}
        return sorted(origin for origin in origins if with_etcd or not origin.endswith("(etcd)"))

    def accept_plaintext(self, is_open: bool) -> None:
        """Set whether new plaintext clients are accepted with all permissions.  Open connections are unaffected."""
        self._is_open = is_open

    def is_own_name(self, host: str) -> bool:
        """Return whether a ``Host`` header is valid for this node. Every host is valid unless the node is TLS-only."""
        return self._is_open or is_own_name(host, self._names)

    def _own_names(self) -> tuple[str, ...]:
        certified = () if self._credentials is None else hosts_of(self._credentials.chain[0])
        return (self._http_host, *certified)


class _AbstractPort(unix.Port):
    """A Unix port whose closing is logged without its name, because Twisted would write the name's NUL byte."""

    @override
    def connectionLost(self, reason: Failure) -> None:
        context = {"log_format": "(UNIX Port for local commands Closed)"}
        callWithContext(context, super().connectionLost, reason)


def listen_on_local_socket(
    reactor: Any, listen: Address, listener: LocalListener, backlog: int, directory: Path | None = None
) -> Any:
    """Listen on the local socket, and return the listening port.

    :param listen: the node's HTTP address, from which the socket's name is derived.
    :param directory: the directory that gets a copy of the socket's secret.
    :raises OSError: if the platform has no abstract sockets, or the name is in use.
    """
    if not local_socket.IS_SUPPORTED:
        raise OSError(errno.ENOSYS, "abstract Unix sockets require Linux")
    name = local_socket.socket_name(listen.host, listen.port)
    listener.secret = LocalSecret(name)
    port = _AbstractPort(name.encode(), listener, backlog, reactor=reactor)
    try:
        port.startListening()  # type: ignore[no-untyped-call]
    except CannotListenError as error:
        listener.doStop()  # type: ignore[no-untyped-call]  # Twisted has started it
        raise error.socketError from error
    if directory is not None:
        listener.secret.copy_to(directory)  # only now, because clients send it to the owner of the name
    return port
