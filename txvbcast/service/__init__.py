"""A node as a Twisted service: everything put together, for twistd or for embedding."""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any

import attrs
import msgspec
from twisted.application import service
from twisted.internet.defer import Deferred, DeferredLock, maybeDeferred
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IListeningPort, IProtocolFactory
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast import errors
from txvbcast.adapters import BUILT_IN as ADAPTERS
from txvbcast.adapters.supervisor import Adapters
from txvbcast.api.dashboard.viewer_tokens import Pages
from txvbcast.api.etcd import server as etcd
from txvbcast.api.etcd.backend import Node
from txvbcast.api.etcd.limits import Limits
from txvbcast.api.etcd.port import EtcdPort
from txvbcast.api.fd_limits import share
from txvbcast.api.http.app import HttpApi
from txvbcast.api.http.support import Support
from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.listeners.authentication import Authenticator
from txvbcast.api.listeners.listener_set import Doors, listen_on_machine
from txvbcast.api.listeners.tls_sniffer import Entrance
from txvbcast.api.native.protocol import ClientPort
from txvbcast.api.native.session import OUTSTANDING_MAX, ClientConnections, PortFacts
from txvbcast.config import Address, Config
from txvbcast.config.addresses import reached_by
from txvbcast.config.file import load
from txvbcast.config.reloading import Reloaded, differences, taken_over
from txvbcast.core.inputs import StoredState
from txvbcast.interfaces import AdapterContext, IObserver, IResourceManager
from txvbcast.kv.lessor import LeaseClock
from txvbcast.kv.manager import KeyValueManager
from txvbcast.managers import BUILT_IN as MANAGERS
from txvbcast.managers import loader
from txvbcast.managers.external.manager import ProgramManager
from txvbcast.managers.users import UsersManager
from txvbcast.monotonic import uses_monotonic_time
from txvbcast.net.listening import cannot_listen, listen_when_there
from txvbcast.net.network import Network
from txvbcast.net.quorum_probe import TIMEOUT_S, QuorumProbe
from txvbcast.node import flight_trace
from txvbcast.node.deferrable_changes import WAIT_S, HeldChange, Notice
from txvbcast.node.driver import Driver, Store
from txvbcast.node.event_log import EventLog
from txvbcast.node.hooks import Hooks
from txvbcast.node.resource_managers import Applications
from txvbcast.node.snapshot_format import Loaded
from txvbcast.node.user_admin import UserChanges
from txvbcast.node.witness import Witness
from txvbcast.runtime.clock import MonotonicClock, Turn, check_thread
from txvbcast.security import credentials, identity
from txvbcast.security.expiry import Validity, now
from txvbcast.security.requirements import check_manager
from txvbcast.security.users import Users
from txvbcast.store import bootstrap_permit, corrupt_files
from txvbcast.store.backups import Backups
from txvbcast.store.database import condemn
from txvbcast.store.directory import DirectoryLock
from txvbcast.store.disk_monitor import DiskWatch
from txvbcast.store.memory import Disk, MemoryStore
from txvbcast.store.sqlite import SqliteStore
from txvbcast.wire import arguments
from txvbcast.wire.client_messages import NodeLine
from txvbcast.wire.messages import Mode

log = Logger()

#: Programs that may connect to a port in one go: one more would wait a second or longer for its kernel to try again.
LISTEN_BACKLOG = 1024
#: Pieces of the stored log that are read at once at start, in bytes.
RESTORE_BYTES = 1 << 20

_THIS = "a node"


def _credentials(config: Config) -> credentials.Credentials | None:
    """What this node shows of itself, read and checked as the other nodes will; None: it has nothing."""
    if config.security is None:
        return None
    files = credentials.Files(config.security.ca, config.security.cert, config.security.key)
    return credentials.load(files, now(), identity.Node(config.cluster_id, config.node_id))


def _http_addresses(network: Network) -> list[dict[str, object]]:
    """Where the other members serve HTTP, as far as they have told."""
    return [{"node_id": peer, "address": address} for peer, (address, _) in network.pages().items() if address]


class Service(service.Service):
    """One node of a cluster.

    :param config: its configuration.
    :param managers: resource managers besides those of the configuration.
    :param reactor: the one to use; by default Twisted's.
    :param on_halt: called with the error when the node had to stop; by default the reactor stops.
    :ivar reloaded: called with the configuration when that has been read again.
    :ivar recent_log: gives the last lines of the log, if the process keeps them.
    :ivar corruption: the error that is being repaired, or could not be.  Set it before the start to the error that has
        stopped an earlier service, to have corruption repaired that the start itself might not find.
    :raises ConfigError: the configuration cannot be used, or a file of ``security``.
    """

    def __init__(
        self,
        config: Config,
        managers: Iterable[IResourceManager] = (),
        reactor: Any = None,
        on_halt: Callable[[BaseException], None] | None = None,
    ) -> None:
        if reactor is None:
            from twisted.internet import reactor as default  # not at the top: twistd chooses the reactor first

            reactor = default
        self.config = config
        self._credentials = _credentials(config)
        self._validity = None if self._credentials is None else Validity(self._credentials, reactor)
        self._reactor = reactor
        self._on_halt = on_halt or self._stop_reactor
        wanted = () if config.protocol.witness else config.resource_managers
        self._managers = [*managers, *map(loader.load, wanted)]
        self._managers += [manager.state for manager in self._served]
        self._users = Users()
        self._accounts = UsersManager(self._users)
        # First, so that a snapshot revokes permissions before the key-value store sends its changes to watches.
        self._managers.insert(0, self._accounts)
        given = [getattr(manager, "name", None) for manager in self._managers]
        names = [arguments.text("the name of a resource manager", name) for name in given]
        twice = {name for name in names if names.count(name) > 1}
        if twice:
            raise errors.ConfigError(f"resource_managers: {', '.join(sorted(twice))}: the name is taken already")
        self._members = {member.name: member.id for member in config.members}
        surroundings = AdapterContext(reactor, config.node_id, config.node_name, self._members, config.data_dir)
        self._adapters = Adapters(config.adapters, surroundings)
        self._hooks = Hooks(config, self._members, reactor)
        self._turn = Turn(reactor)
        self._driver: Driver | None = None
        self._store: SqliteStore | None = None
        self._disk_watch: DiskWatch | None = None
        self._network: Network | None = None
        self._connections: ClientConnections | None = None
        self._clients: ClientPort | None = None
        self._http: HttpApi | None = None
        self._leases: LeaseClock | None = None
        self._etcd: EtcdPort | None = None
        self._doors: Doors | None = None
        self._ports: list[IListeningPort] = []
        self._process_id = 0
        self._pages = Pages()
        self._events = EventLog()
        self._probe: QuorumProbe | None = None
        self._repairing = DeferredLock()
        self.corruption: errors.CorruptStore | None = None
        self.reloaded: Callable[[Config], None] = lambda config: None
        self.recent_log: Callable[[], str] = str
        self.listening: Deferred[None] = Deferred()

    @classmethod
    def from_config(
        cls,
        path_or_config: Path | str | Config,
        managers: Iterable[IResourceManager] = (),
        reactor: Any = None,
        on_halt: Callable[[BaseException], None] | None = None,
    ) -> Service:
        """The node that a YAML file (or a :class:`~txvbcast.config.Config`) describes.

        :raises ConfigError: the configuration cannot be used.
        """
        config = path_or_config if isinstance(path_or_config, Config) else load(Path(path_or_config))
        return cls(config, managers, reactor, on_halt)

    # --- life ----------------------------------------------------------------------------

    def startService(self) -> None:
        """Open the store and begin to listen; :attr:`listening` fires when that is done.

        If the data directory is corrupt, the node first tries to repair itself (``docs/repair.md``) and behaves like a
        stopped one meanwhile.  If it cannot, ``on_halt`` is called with :class:`~txvbcast.errors.CorruptStore`.

        :raises StoreError: the data directory cannot be used.
        :raises TypeError: a resource manager has no ``applied_seq``.
        :raises RuntimeError: it was started before.
        """
        if self._driver is not None:
            raise RuntimeError("a service starts only once: make a new one, with new resource managers")
        self._check_clock()
        self._process_id = os.getpid()
        is_witness = self.config.protocol.witness
        applications = Witness([self._accounts]) if is_witness else Applications(self._managers)
        set_aside = corrupt_files.finish_interrupted(self.config.data_dir)
        try:
            if self.corruption is not None:
                raise self.corruption
            stored, snapshot = self._open(applications)
        except errors.CorruptStore as corruption:
            self._begin_repair(corruption, applications)
        else:
            self._run(stored, snapshot, set_aside)

    def _open(self, applications: Applications) -> tuple[StoredState, Loaded | None]:
        """Open the store, which verifies its log, and read the snapshot.  No resource manager has seen either yet."""
        config = self.config
        self._store, stored = SqliteStore.open(
            config.data_dir, config.node_id, config.cluster_id, self._reactor, self._store_failed, self._turn
        )
        super().startService()  # type: ignore[no-untyped-call]
        if corrupt_files.was_repaired(config.data_dir) or not bootstrap_permit.has_permit(config.bootstrap_permit):
            stored = msgspec.structs.replace(stored, may_bootstrap=False)
        snapshot = self._make_driver(self._store, stored, applications).read_snapshot(self._store.state())
        return stored, snapshot

    def _make_driver(self, store: Store, stored: StoredState, applications: Applications) -> Driver:
        """Make the driver and its network, neither of which is started yet."""
        config = self.config
        # Nobody is told it on a link that others can read, unless they may do everything anyway.
        page_key = "" if config.insecure and config.security else secrets.token_hex(16)
        self._network = Network(
            config, self._reactor, turn=self._turn, credentials=self._credentials, page_key=page_key
        )
        self._pages = Pages(page_key, self._network.pages)
        self._driver = Driver(
            attrs.evolve(config.protocol, queue=config.queue),
            stored,
            store,
            self._network,
            applications,
            MonotonicClock(self._reactor),
            time.time,
            self._halted,
            self._facts,
            turn=self._turn,
            events=self._events,
        )
        return self._driver

    def _run(self, stored: StoredState, snapshot: Loaded | None, set_aside: corrupt_files.SetAside | None) -> None:
        """Replay the opened store, and begin to take part in the cluster.

        :param set_aside: the files of a repair that has just been completed.
        """
        assert self._store is not None and self._driver is not None and self._network is not None
        config = self.config
        self._log_flights(config)
        if self._stores:
            kv, members = self._stores[0], config.protocol
            clock, hold_max_s = MonotonicClock(self._reactor), config.leases.hold_max_s
            self._leases = LeaseClock(self._driver, kv, clock, self._network.send, members.node_id, hold_max_s)
            self._driver.on_lease_message = self._leases.received
            self._leases.start()
        self._hooks.start(self._driver.events)
        self._use_up_permit(stored)
        self._network.receiver = self._driver
        self._network.told = self._on_members
        loaded = self._driver.restore(snapshot)
        self._driver.start(self._store.entries(RESTORE_BYTES, loaded))
        self._disk_watch = DiskWatch(config.data_dir, self._store, self._driver, self._reactor)
        log.info(
            "node {node_id} ({name}) of cluster {cluster} starts: incarnation {incarnation}, log to {last_seq}",
            node_id=config.node_id,
            name=config.node_name,
            cluster=config.cluster_name,
            incarnation=stored.incarnation,
            last_seq=stored.last_seq,
        )
        if set_aside is not None:
            self._report_repair(set_aside)
        if config.insecure:
            log.info(
                "this node is insecure: whoever connects without TLS may do everything, "
                "which is only for a network where every machine is trusted"
            )
        if self._validity is not None:
            self._validity.start()
        self._adapters.start(self._driver, time.monotonic)
        if not self._driver.halted:  # an adapter may find that this is not the machine that it was
            Deferred.fromCoroutine(self._listen()).addErrback(self._cannot_start)

    def _use_up_permit(self, stored: StoredState) -> None:
        """Delete the bootstrap permit as soon as this node has a log or a master."""

        def on_event(event: Mapping[str, object]) -> None:
            if event["kind"] == "master_changed":
                unsubscribe()
                bootstrap_permit.use_up(self.config.bootstrap_permit)

        if stored.last_seq:
            bootstrap_permit.use_up(self.config.bootstrap_permit)
        else:
            unsubscribe = self._events.subscribe(on_event)

    def _begin_repair(self, corruption: errors.CorruptStore, applications: Applications) -> None:
        super().startService()  # type: ignore[no-untyped-call]
        self.corruption = corruption
        # Until the repair is done, callers talk to a halted node without data.
        empty, stored = MemoryStore.open(Disk(""), self._reactor, float)
        self._make_driver(empty, stored, applications).halt()
        self._repairing.run(self._repair, corruption, applications).addErrback(self._cannot_start)

    async def _repair(self, corruption: errors.CorruptStore, applications: Applications) -> None:
        """Set the corrupt files aside if the cluster can do without them, and start with an empty store."""
        log.warn(
            "the data directory is corrupt; looking for a master that has a quorum without this node ({reason})",
            reason=errors.reason_of(corruption),
        )
        store, self._store = self._store, None
        if store is not None:
            await store.close()
        try:
            set_aside = await self._set_aside_if_safe(errors.reason_of(corruption))
        except (errors.StoreError, errors.NoQuorum) as error:
            corruption.add_note(f"automatic repair is not possible: {error}")
            raise corruption from None
        if self.running:
            self._run(*self._open(applications), set_aside)
            self.corruption = None

    async def _set_aside_if_safe(self, reason: str) -> corrupt_files.SetAside | None:
        """Set the files aside once a master has proved its quorum.  Return None if the service is stopped first."""
        data_dir = self.config.data_dir
        with ExitStack() as at_end:
            at_end.callback(DirectoryLock.take(data_dir).release)
            corrupt_files.check_repairable(data_dir)
            self._probe = QuorumProbe(self.config, self._reactor, self._credentials)
            master = await self._probe.find_master() if self.running else None
            if not self.running:
                return None
            if master is None:
                raise errors.NoQuorum(f"no master with a quorum has answered within {TIMEOUT_S:.0f} s")
            log.info("node {master} is master and has a quorum without this node", master=master)
            return corrupt_files.set_aside(data_dir, reason)

    def _report_repair(self, set_aside: corrupt_files.SetAside) -> None:
        reason = f"moved the corrupt files to {set_aside.path}; rejoining the cluster as a new disk"
        log.warn("{reason}; delete that folder once this node is normal", reason=reason)
        self.driver.tell("node_repaired", reason, {"path": str(set_aside.path), "corruption": set_aside.reason})

    @property
    def _stores(self) -> list[KeyValueManager]:
        return [manager for manager in self._managers if isinstance(manager, KeyValueManager)]

    @property
    def _served(self) -> list[ProgramManager]:
        return [manager for manager in self._managers if isinstance(manager, ProgramManager)]

    def reload(self) -> Reloaded:
        """Read the configuration again, and the files of ``security``; heed what can change while the node runs.

        :raises ConfigError: they cannot be used, or somebody is connected who could not be then; all stays as it is.
        """
        before = self.config
        fresh = before if before.file is None else load(before.file)
        config = taken_over(before, fresh)
        shown = _credentials(config)
        if before.insecure and not config.insecure:
            self._check_nobody_is_plain()
        changed = differences(before, config)
        if shown != self._credentials and "security" not in changed:
            changed = ("security", *changed)  # the files have the same names, and not what they had
        if shown is not None:
            self._show(shown, config.insecure)
        if self._driver is not None:
            self._driver.use(attrs.evolve(config.protocol, queue=config.queue))
            self._log_flights(config)
        if config.hooks != before.hooks:
            self._hooks.use(config.hooks)
        self.config = config
        self.reloaded(config)
        found = Reloaded(changed, differences(config, fresh))
        log.info(
            "the configuration was read again; changed: {changed}; at the next start: {waiting}",
            changed=", ".join(found.changed) or "nothing",
            waiting=", ".join(found.waiting) or "nothing",
        )
        return found

    def _log_flights(self, config: Config) -> None:
        """Have each step of a flight in the log, or not."""
        assert self._driver is not None
        self._driver.on_step = flight_trace.tell if config.log.has_flights else None

    def _show(self, shown: credentials.Credentials, insecure: bool) -> None:
        """Have new connections show and believe that, and let them in without TLS or not."""
        self._credentials = shown
        if self._validity is not None:
            self._validity.use(shown)
        if self._network is not None:
            self._network.use(shown)
            self._network.let_in_plain(insecure)
        if self._doors is not None:
            self._doors.use(shown)
            self._doors.let_in_plain(insecure)

    def _check_nobody_is_plain(self) -> None:
        """Whether the node can do without ``insecure``, as far as it is known.

        :raises ConfigError: who would be shut out.
        """
        members = [] if self._network is None else self._network.unready()
        programs = [] if self._doors is None else self._doors.connected_plain()
        found = [f"node {node_id} has not shown a certificate yet" for node_id in members]
        found += [f"a program at {place} is connected without TLS" for place in programs]
        if found:
            raise errors.ConfigError(
                f"{self.config.file}: insecure: true is still needed: {', '.join(found)}: give them certificates first"
            )

    def _on_members(self) -> None:
        """The cluster may have other members, or one may be elsewhere: adapters and clients know them."""
        assert self._network is not None
        self._members.clear()
        self._members.update({member.name: member.id for member in self._network.members})
        if self._connections is not None:
            self._connections.tell_nodes()

    def _facts(self) -> dict[str, object]:
        """What ``status`` adds about this node."""
        config = self.config
        objections = self._network.objections() if self._network is not None else {}
        return {
            "name": config.node_name,
            "cluster": config.cluster_name,
            "cluster_id": config.cluster_id,
            "vms": list(config.vms),
            "leases": None if self._leases is None else self._leases.document(),
            "programs": [manager.document() for manager in self._served],
            "adapters": self._adapters.documents(),
            "hooks": self._hooks.documents(),
            "disk": None if self._disk_watch is None else self._disk_watch.document(),
            "configuration_differs": None if self._network is None else self._network.difference,
            "stopped": [] if self._network is None else self._network.stopped(),
            "objections": [{"node_id": peer, "reason": reason} for peer, reason in objections.items()],
            "http": [] if self._network is None else _http_addresses(self._network),
            "plain_programs": [] if self._doors is None else self._doors.plain_programs(),
            "security": self._security(),
            "clients": self._clients_now(),
        }

    def _clients_now(self) -> dict[str, int]:
        """How many connections there are to each port for programs that is open."""
        site = None if self._http is None else self._http.site.places
        ports = {"client": self._connections, "http": site, "etcd": self._etcd}
        return {name: port.connected for name, port in ports.items() if port is not None}

    def _security(self) -> dict[str, object]:
        """Who may connect to this node, and how, and who comes without TLS."""
        mode = "plain" if self._validity is None else "both" if self.config.insecure else "tls"
        plain = [] if self._network is None else self._network.plain()
        validity = {"valid_until": None, "valid_ms": None} if self._validity is None else self._validity.document()
        return {"mode": mode, "plain_members": plain, **validity}

    def _check_clock(self) -> None:
        if not uses_monotonic_time(self._reactor):
            log.warn(
                "the reactor's timers follow steps of the wall clock, which can interrupt this node; "
                "call txvbcast.monotonic.use_monotonic_time(reactor) before the first timer is set"
            )

    async def _listen(self) -> None:
        network, driver = self._network, self._driver
        assert network is not None and driver is not None
        await network.start()
        config = self.config
        listen, limits = config.listen, config.protocol.limits
        stores = self._stores
        shares = share(limits.clients, len(self.config.members), http_ports=1 if listen.etcd is None else 2)
        port_facts = self._port_facts(network, shares.clients)
        doors = self._doors = self._make_doors(network, driver)
        authenticator = Authenticator(self._users, MonotonicClock(self._reactor))
        self._connections = ClientConnections(
            driver,
            stores,
            port_facts,
            self._leases,
            self._turn.at_end,
            self._served,
            self._users,
            authenticator.by_token,
        )
        if config.protocol.witness:
            self._connections.leave(f"node {config.node_id} is a witness, and has no data")
        self._clients = ClientPort(self._connections, self._reactor, turn=self._turn)
        http_limits = HttpLimits(payload_bytes_max=limits.payload, requests_max=shares.requests)
        assert self._store is not None
        backups = Backups(self.config, driver, self._store, self._reactor)
        kv = stores[0] if stores else None
        changes = UserChanges(driver, self._users, config.protocol.witness)
        self._http = HttpApi(
            driver,
            config.node_id,
            self._reactor,
            kv,
            http_limits,
            backups,
            self._leases,
            self._users,
            changes,
            self.reload,
            self._pages,
            support=Support(driver, lambda: self.config, self.recent_log, {*ADAPTERS, *MANAGERS}),
        )
        self._http.start()
        site = self._http.site
        site.by_authorization, site.is_own_name = authenticator.by_field, doors.is_own_name
        await self._listen_at("client", listen.client, doors.of_clients(self._clients))
        await self._listen_at("http", listen.http, doors.of_http(site))
        self._listen_on_machine(doors.of_machine(site))
        if listen.etcd is not None and self._leases is not None:
            self._etcd = self._etcd_port(driver, network, self._leases, shares.requests, changes, authenticator)
            await self._listen_at("etcd", listen.etcd, doors.of_etcd(self._etcd))
        if not self.running:
            return
        log.info(
            "peers at {peer}, clients at {client}, HTTP at {http}",
            peer=str(listen.peer), client=str(listen.client), http=str(listen.http),
        )  # fmt: skip
        self.listening.callback(None)
        if network.difference is not None:
            log.warn("{difference}: the cluster's own list counts", difference=network.difference)

    def _make_doors(self, network: Network, driver: Driver) -> Doors:
        """How the ports for programs are entered."""

        def is_member(node_id: int) -> bool:
            return any(member.id == node_id for member in network.members)

        config = self.config
        host, is_open = config.listen.http.host, config.insecure
        return Doors(self._reactor, self._credentials, is_open, host, is_member, driver.tell)

    def _listen_on_machine(self, entrance: Entrance) -> None:
        """Open the socket for commands on this machine; without it they come by TCP."""
        if not self.running:
            return
        try:
            self._ports.append(listen_on_machine(self._reactor, self.config.listen.http, entrance, LISTEN_BACKLOG))
        except OSError as error:
            log.info(
                "commands on this machine come by TCP, because the socket for them cannot be opened: {reason}",
                reason=error.strerror,
            )

    def _etcd_port(
        self,
        driver: Driver,
        network: Network,
        leases: LeaseClock,
        connections_max: int,
        changes: UserChanges | None,
        authenticator: Authenticator,
    ) -> EtcdPort:
        """For programs that speak etcd's protocol."""
        config = self.config

        def addresses() -> dict[int, str]:
            return {**network.etcd_addresses(), config.node_id: str(config.listen.etcd)}

        cluster_id = int.from_bytes(sha256(config.cluster_id.encode()).digest()[:8], "big")
        stores = self._stores
        node = Node(
            driver,
            stores[0],
            leases,
            cluster_id,
            config.node_id,
            addresses,
            self._users,
            changes,
            authenticator.by_password,
            self._turn.at_end,
        )
        limits = Limits(connections_max=connections_max)
        methods, documents = etcd.methods(node, self._reactor), etcd.documents(node)
        return EtcdPort(methods, documents, self._reactor, limits, self._turn, authenticator.by_token)

    async def _listen_at(self, key: str, address: Address, factory: IProtocolFactory) -> None:
        def listen(hosts: tuple[str, ...]) -> None:
            try:
                port = self._reactor.listenTCP(address.port, factory, LISTEN_BACKLOG, interface=hosts[0])
            except CannotListenError as error:
                raise cannot_listen(f"listen.{key}", error) from error
            self._ports.append(port)

        await listen_when_there(self._reactor, f"listen.{key}", address, listen, lambda: bool(self.running))

    def _port_facts(self, network: Network, clients_max: int) -> PortFacts:
        """What clients are told of this node."""
        config, limits = self.config, self.config.protocol.limits

        def nodes(host: str) -> tuple[NodeLine, ...]:
            known = network.client_addresses()
            known[config.node_id] = reached_by(str(config.listen.client), host)
            return tuple(NodeLine(member.id, member.name, known.get(member.id, "")) for member in network.members)

        return PortFacts(
            cluster_id=config.cluster_id,
            cluster_name=config.cluster_name,
            node_id=config.node_id,
            payload_bytes_max=limits.payload,
            outstanding_max=min(limits.pending, OUTSTANDING_MAX),
            clients_max=clients_max,
            nodes=nodes,
            heartbeat_timeout_ms=round(config.protocol.heartbeat.timeout_s * 1000),
        )

    def _cannot_start(self, failure: Failure) -> None:
        error = failure.value
        assert error is not None
        self._halted(error)

    def stopService(self) -> Deferred[None]:
        """Hand mastership over if this node is master, then close everything."""
        super().stopService()  # type: ignore[no-untyped-call]
        return Deferred.fromCoroutine(self._stop())

    async def _stop(self) -> None:
        leaving = f"node {self.config.node_id} stops"
        if self._probe is not None:
            self._probe.stop()
        await self._repairing.run(lambda: None)
        if self._connections is not None:
            self._connections.leave(leaving)
        if self._http is not None:
            self._http.leave(leaving)
        if self._leases is not None:
            self._leases.stop()
        if self._validity is not None:
            self._validity.stop()
        await self._adapters.stop()
        if self._disk_watch is not None:
            self._disk_watch.stop()
        if self._driver is not None:
            await self._driver.stop()
            self._driver.halt()
        if self._http is not None:
            self._http.close()
        for port in self._ports:
            await maybeDeferred(port.stopListening)
        if self._etcd is not None:
            await self._etcd.close()
        if self._clients is not None:
            await self._clients.close()
        if self._network is not None:
            await self._network.stop()
        if self._store is not None:
            await self._store.close()
        await self._hooks.stop()
        log.info("node {node_id} has stopped", node_id=self.config.node_id)

    def _store_failed(self, error: Exception) -> None:
        if self._store is not None:  # otherwise it is known to be corrupt, and is being closed
            self._halted(error)

    def _halted(self, error: BaseException) -> None:
        log.critical("node {node_id} stops: {reason}", node_id=self.config.node_id, reason=errors.reason_of(error))
        if self._driver is not None:
            self._driver.halt()
        if isinstance(error, errors.StateDiffers):
            condemn(self.config.data_dir, errors.reason_of(error))
        self._on_halt(error)

    def _stop_reactor(self, error: BaseException) -> None:
        self._reactor.callWhenRunning(self._reactor.stop)

    @property
    def driver(self) -> Driver:
        """The node at work.

        :raises RuntimeError: the service is not started, or not in this process.
        """
        if self._driver is None:
            raise RuntimeError("the service is not started")
        if os.getpid() != self._process_id:
            raise RuntimeError("the node is in the process from which this one was forked: use a client here")
        return self._driver

    # --- for programs that embed a node ------------------------------------------------------

    def submit(
        self,
        rm: str,
        payload: bytes,
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        request_id: str | None = None,
    ) -> Deferred[errors.Committed]:
        """Have every member perform a transaction, or none.

        :param mode: ``broadcast``, ``2pc`` or ``3pc``.
        :param timeout: seconds after which an answer is given in any case.
        :return: fires with :class:`~txvbcast.errors.Committed`, or fails with Aborted,
            OutcomeUnknown, Overloaded or NoQuorum.
        :raises TypeError: an argument has another type, such as a payload that is a str.
        :raises ValueError: an unknown resource manager or mode, or too large a payload.
        """
        check_thread(_THIS)
        check_manager(rm)
        return self.driver.submit(rm, payload, arguments.mode(mode), timeout, request_id)

    def begin_change(
        self,
        kind: str,
        expected: float | None = None,
        facts: Mapping[str, object] | None = None,
        holdable: bool = True,
        source: str = "application",
        wait: float = WAIT_S,
    ) -> Deferred[HeldChange]:
        """Announce that a configuration change makes this node inactive for about ``expected`` seconds.

        :param holdable: it waits its turn, for ``wait`` seconds at most.
        :return: fires when the change may go on; its ``confirmed`` and ``unsafe`` say what the cluster said.
        :raises TypeError: an argument has another type.
        :raises ValueError: an unknown kind, or a time that is not positive.
        """
        check_thread(_THIS)
        known = arguments.mapping("facts", facts or {})
        notice = Notice(kind, known, source, holdable, arguments.wait("wait", wait), expected_s=expected)
        held = self.driver.absences.hold(notice)
        return held.go.addCallback(lambda go: held)

    def end_change(self, change_id: int, outcome: str = "done") -> None:
        """The change is over: ``done``, ``cancelled`` or ``failed``.

        :raises KeyError: there is no such change under way.
        """
        check_thread(_THIS)
        self.driver.absences.end(change_id, outcome)

    @asynccontextmanager
    async def inactive(
        self,
        kind: str,
        expected: float | None = None,
        facts: Mapping[str, object] | None = None,
        wait: float = WAIT_S,
    ) -> AsyncIterator[HeldChange]:
        """Announce an absence in its turn, wait for the cluster's word, and end it when the block is left.

        :raises Unsafe: the cluster cannot afford it, nor could within ``wait`` seconds; the block is not entered.
        """
        change = await self.begin_change(kind, expected, facts, wait=wait)
        if change.unsafe:
            change.end("cancelled")
            raise errors.Unsafe(change.unsafe)
        outcome = "failed"
        try:
            yield change
            outcome = "done"
        finally:
            change.end(outcome)

    def observe(self, observer: IObserver) -> Callable[[], None]:
        """Have ``observer`` hear every event from now on; the answer ends it.

        :raises TypeError: it has no method ``observe``.
        """
        if not callable(getattr(observer, "observe", None)):
            raise TypeError(f"observer must provide IObserver, got {type(observer).__name__}")
        return self.driver.events.subscribe(lambda event: observer.observe(dict(event)))  # which is its own to change

    def status(self) -> dict[str, object]:
        """The document behind ``GET /v1/status``."""
        return self.driver.status()
