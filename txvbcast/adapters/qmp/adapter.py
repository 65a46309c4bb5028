"""Keep a QMP connection to QEMU, and report migrations, pauses, suspends, VM snapshots and hot-plugging to the node.

QEMU does not respond while it saves or loads a VM snapshot. If that takes longer than ``timeout``, the adapter becomes
``lost``, and the absence continues until the adapter reconnects or the absence expires.
"""

import os
from collections.abc import Mapping
from typing import Any, Final, cast

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import HostnameEndpoint, UNIXClientEndpoint
from twisted.internet.error import ConnectError, DNSLookupError
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.internet.protocol import Factory
from zope.interface import implementer

from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.platform_adapter import GuessingAdapter
from txvbcast.adapters.polling import PlatformUnreachable, Poller
from txvbcast.adapters.qmp.machine import (
    HOTPLUG_KINDS,
    PAUSES,
    Balloon,
    Job,
    Machine,
    MemorySize,
    Migration,
    PollResult,
    RunState,
)
from txvbcast.adapters.qmp.protocol import QMP, CommandFailed, QmpEvent
from txvbcast.config.addresses import parse_address
from txvbcast.config.units import DURATION_S_MAX
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink

#: Seconds before reconnecting after QEMU has closed the connection, for example after its guest migrated away.
_RECONNECT_S: Final = 1.0

#: Maximum number of attempts to query a consistent state. An attempt is repeated if an event arrives during it.
_POLL_ATTEMPTS_MAX: Final = 10

#: Maximum length of a UNIX socket path on Linux.
_PATH_BYTES_MAX: Final = 107

_WANTED: Final = "unix:PATH or tcp:HOST:PORT, as in QEMU's -qmp option"


@attrs.frozen
class QmpSettings:
    """The parsed options of the ``qmp`` adapter.

    :ivar member: the ID of the node that runs in the guest, or None for this node.
    """

    socket: str
    endpoint: IStreamClientEndpoint
    member: int | None
    poll_migrating_s: float
    poll_idle_s: float
    timeout_s: float
    settle_s: float
    hotplug: bool


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """See :meth:`txvbcast.interfaces.IChangeAdapterFactory.make`."""
    given = AdapterOptions(options)
    socket = given.text("socket")
    member = given.text("member", context.node_name)
    poll_migrating_s = given.duration_s("poll_migrating", "100ms", least_s=0.01)
    poll_idle_s = given.duration_s("poll_idle", "5s", least_s=0.1)
    timeout_s = given.duration_s("timeout", "5s")
    settle_s = given.duration_s("settle", "2s")
    hotplug = given.flag("hotplug", False)
    given.finish()
    settings = QmpSettings(
        socket=socket,
        endpoint=_endpoint(socket, timeout_s, context.timeouts),
        member=_member(member, context),
        poll_migrating_s=poll_migrating_s,
        poll_idle_s=poll_idle_s,
        timeout_s=timeout_s,
        settle_s=settle_s,
        hotplug=hotplug,
    )
    return QmpAdapter(settings, context.timeouts)


def _endpoint(socket: str, timeout_s: float, reactor: Any) -> IStreamClientEndpoint:
    scheme, _, rest = socket.partition(":")
    if scheme == "unix" and rest:
        if len(os.fsencode(rest)) > _PATH_BYTES_MAX or "\0" in rest:
            raise ValueError(f"socket: expected a path of at most {_PATH_BYTES_MAX} bytes, got {rest!r}")
        return UNIXClientEndpoint(reactor, rest, timeout=timeout_s)
    if scheme != "tcp":
        raise ValueError(f"socket: expected {_WANTED}, got {socket!r}")
    try:
        found = parse_address(rest)
    except ValueError as error:
        raise ValueError(f"socket: {error}") from error
    return HostnameEndpoint(reactor, found.host, found.port, timeout=timeout_s)


def _member(name: str, context: AdapterContext) -> int | None:
    if name == context.node_name:
        return None
    if name not in context.members:
        raise ValueError(f"member: expected one of {', '.join(context.members)}, got {name!r}")
    return context.members[name]


@implementer(IChangeAdapter)
class QmpAdapter(GuessingAdapter):
    """An adapter that watches one QEMU virtual machine.

    VM changes are begun and ended as soon as the corresponding QMP event arrives. The adapter also polls QEMU's full
    state after connecting, after each relevant event, and periodically.

    :ivar has_polled: whether the state has been polled on the current connection.
    """

    def __init__(self, settings: QmpSettings, reactor: Any) -> None:
        self.kinds = PAUSES + HOTPLUG_KINDS if settings.hotplug else PAUSES
        self._settings = settings
        self._reactor = reactor
        self._machine = Machine(settings.hotplug, settings.settle_s)
        self._reported: dict[str, Mapping[str, object]] = {}
        self._sequence = 0
        self._event_count = 0
        self.has_polled = False
        self._events_enabled = False
        self._qmp: QMP | None = None
        self._woken: Deferred[None] | None = None

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        # The poller treats a whole connection as one poll, however long it lasts.
        self._poller = Poller(self._reactor, self._watch, _RECONNECT_S, DURATION_S_MAX, self._lost)
        self._poller.start()

    def stop(self) -> Deferred[None] | None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.stop`."""
        self._poller.stop()
        if self._qmp is None:
            return None
        # Abort now, even if stop() was called from within a report to the sink.
        self._qmp.give_up("this node closed the connection")
        return self._qmp.closed

    def _lost(self, problem: str) -> None:
        self._sink.lost(f"{self._settings.socket}: {problem}")

    # --- one connection ------------------------------------------------------------------------

    async def _watch(self) -> None:
        """Connect to QEMU and track the VM until the connection ends."""
        qmp = self._qmp = await self._connect()
        qmp.closed.addCallback(lambda _: self._wake())
        self.has_polled = self._events_enabled = False
        try:
            await self._negotiate(qmp)
            while True:
                await self._poll(qmp)
                await self._wait()
        except PlatformUnreachable:
            if not (self.has_polled and qmp.was_closed):
                raise  # the poller retries with backoff
            self._lost(qmp.problem)
        finally:
            qmp.give_up("this node closed the connection")

    async def _connect(self) -> QMP:
        factory = Factory.forProtocol(lambda: QMP(self._reactor, self._settings.timeout_s, self._on_event))
        factory.noisy = False
        try:
            return cast(QMP, await self._settings.endpoint.connect(factory))
        except (ConnectError, DNSLookupError) as error:
            hint = f"was QEMU started with -qmp {self._settings.socket},server=on,wait=off?"
            raise PlatformUnreachable(f"cannot connect ({error}); {hint}") from error

    async def _negotiate(self, qmp: QMP) -> None:
        await qmp.greeted
        await self._query(qmp, "qmp_capabilities", dict)
        self._sink.connected(self._settings.socket)
        in_progress = self._sink.in_progress()
        self._reported = {name: facts for name, facts in self._reported.items() if name in in_progress}

    async def _wait(self) -> None:
        """Wait until the next poll is due, a relevant event arrives or the connection closes."""
        settings, machine = self._settings, self._machine
        wait_s = settings.poll_migrating_s if machine.migrates else settings.poll_idle_s
        if machine.has_hotplugs:
            wait_s = min(wait_s, settings.settle_s)
        self._woken = Deferred()
        timer = self._reactor.callLater(wait_s, self._wake)
        try:
            await self._woken
        finally:
            self._woken = None
            if timer.active():
                timer.cancel()

    def _wake(self) -> None:
        if self._woken is not None:
            self._woken.callback(None)

    # --- polls -----------------------------------------------------------------------------------

    async def _poll(self, qmp: QMP) -> None:
        """Query QEMU's state, and repeat the queries if an event arrives in between."""
        for _ in range(_POLL_ATTEMPTS_MAX):
            event_count = self._event_count
            result = await self._query_state(qmp)
            if event_count == self._event_count:
                self.has_polled = True
                self._machine.on_poll(result)
                self._report(at_us=0)
                return

    async def _query_state(self, qmp: QMP) -> PollResult:
        if not self._events_enabled:
            self._events_enabled = await self._enable_events(qmp)
        return PollResult(
            run_state=await self._query(qmp, "query-status", RunState),
            migration=await self._query(qmp, "query-migrate", Migration),
            jobs=await self._query_optional(qmp, "query-jobs", list[Job]),
            memory=await self._query_optional(qmp, "query-memory-size-summary", MemorySize),
            balloon=await self._query_optional(qmp, "query-balloon", Balloon) if self._settings.hotplug else None,
        )

    async def _enable_events(self, qmp: QMP) -> bool:
        """Try to enable migration events, which are off by default. QEMU rejects this during a migration."""
        wanted = {"capabilities": [{"capability": "events", "state": True}]}
        try:
            await qmp.execute("migrate-set-capabilities", dict, wanted)
        except CommandFailed:
            return False
        return True

    async def _query[Response](self, qmp: QMP, command: str, schema: type[Response]) -> Response:
        try:
            return await qmp.execute(command, schema)
        except CommandFailed as error:
            raise PlatformUnreachable(str(error)) from error

    async def _query_optional[Response](self, qmp: QMP, command: str, schema: type[Response]) -> Response | None:
        """Run a query, and return None if it fails because QEMU is too old or lacks the device."""
        try:
            return await qmp.execute(command, schema)
        except CommandFailed:
            return None

    # --- reports to the sink -------------------------------------------------------------------------

    def _on_event(self, event: QmpEvent) -> None:
        if not self.has_polled:
            self._event_count += 1  # any event makes the poll in progress stale
        elif self._machine.on_event(event, self._reactor.seconds()):
            self._event_count += 1
            self._report(event.at_us)
            self._wake()

    def _report(self, at_us: int) -> None:
        """Notify the node of VM changes that have begun, progressed or ended.

        New changes are reported before finished ones, so that the node stays absent between consecutive changes.
        """
        changes = self._machine.changes(self._reactor.seconds())
        for name, change in changes.items():
            if name not in self._reported:
                self._sink.begin(
                    change.kind,
                    change.facts,
                    name,
                    holdable=False,
                    sequence=self._next_sequence(at_us),
                    member=self._settings.member,
                )
            elif change.facts != self._reported[name]:
                self._sink.update(name, change.facts, self._next_sequence(at_us))
        for name in [name for name in self._reported if name not in changes]:
            self._sink.end(name, self._machine.outcome(name), self._next_sequence(at_us))
        self._reported = {name: change.facts for name, change in changes.items()}

    def _next_sequence(self, at_us: int) -> int:
        """Return a strictly increasing sequence number for a report to the node, based on the QMP event's timestamp.

        QEMU sends each event once and in order, so no report should be dropped as a duplicate or as out of date.
        """
        self._sequence = max(self._sequence + 1, at_us)
        return self._sequence
