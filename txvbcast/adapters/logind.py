"""systemd-logind: holds the machine back from sleep and shutdown until the cluster knows.

Logind gives a lock of mode ``delay`` as a file descriptor.  Before it puts the machine to sleep or shuts it down it
says so by a signal, and goes on when all such locks are closed, or after ``InhibitDelayMaxSec`` at the latest.
Since version 255 another signal comes first, which tells a reboot from a power-off.
Described in systemd's pages "Inhibitor Locks" and org.freedesktop.login1(5).
"""

from __future__ import annotations

from collections.abc import Coroutine, Mapping
from typing import Any, Final

from jeepney import DBusAddress
from jeepney.fds import FileDescriptor
from jeepney.low_level import Message
from twisted.internet.defer import Deferred, TimeoutError
from twisted.internet.endpoints import UNIXClientEndpoint, connectProtocol
from twisted.internet.error import ConnectError
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.adapters.dbus import BUS, Bus, BusError, member, sender, socket_path
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.polling import PlatformUnreachable, back_off_s
from txvbcast.config.units import format_duration
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink

log = Logger()

NAME: Final = "org.freedesktop.login1"
MANAGER: Final = DBusAddress("/org/freedesktop/login1", NAME, f"{NAME}.Manager")
PROPERTIES: Final = MANAGER.with_interface("org.freedesktop.DBus.Properties")

#: What is told: the signal, the property that says the same, the kind of change, and how it ended when it is over.
#: A machine that was shut down hears no more of it: whoever hears that it is over is still there.
WHAT: Final = {
    "sleep": ("PrepareForSleep", "PreparingForSleep", "suspend", "done"),
    "shutdown": ("PrepareForShutdown", "PreparingForShutdown", "reboot", "cancelled"),
}

#: Says which shutdown it is, and comes before PrepareForShutdown.
WITH_METADATA: Final = "PrepareForShutdownWithMetadata"
#: The property that says the same, since version 257.
PREPARING_WITH_METADATA: Final = "PreparingForShutdownWithMetadata"
#: Types of shutdown after which somebody has to switch the machine on; the others are reboots of some kind.
POWER_OFF: Final = ("power-off", "poweroff", "halt")
TYPE_CHARS_MAX: Final = 50
#: How long that takes, nobody can say: longer than any absence is believed.
POWER_OFF_S: Final = 86400.0
#: What a power-off is to the cluster.
POWER_OFF_KIND: Final = "redeploy"

DELAY: Final = "InhibitDelayMaxUSec"
#: For an answer to a question in the middle of that delay.
DELAY_ANSWER_S: Final = 0.25

#: Logind may be configured to wait without end; a node then waits so long at most.
HOLD_S_MAX: Final = 3600.0

_RULES: Final = (
    f"type='signal',sender='{NAME}',interface='{NAME}.Manager'",
    f"type='signal',sender='{BUS.bus_name}',member='NameOwnerChanged',arg0='{NAME}'",
)


def make(options: Mapping[str, object], surroundings: AdapterContext) -> IChangeAdapter:
    """The adapter.

    :raises ValueError: an option cannot be used.
    """
    read = AdapterOptions(options)
    adapter = LogindAdapter(
        surroundings,
        bus=read.text("bus", "unix:path=/run/dbus/system_bus_socket"),
        timeout_s=read.duration_s("timeout", "5s"),
        margin_s=read.duration_s("margin", "500ms", least_s=0.0),
    )
    read.finish()
    return adapter


@implementer(IChangeAdapter)
class LogindAdapter:
    """Keeps a connection to the system bus, and a delay lock.

    :param bus: the D-Bus address of the system bus.
    :param timeout_s: until the connection stands and the lock is held.
    :param margin_s: taken off the time for which logind lets itself be held.
    :raises ValueError: ``bus`` is not an address of a UNIX socket.
    """

    kinds = ("suspend", "reboot", "redeploy")

    def __init__(self, surroundings: AdapterContext, bus: str, timeout_s: float, margin_s: float) -> None:
        try:
            self._path = socket_path(bus)
        except ValueError as error:
            raise ValueError(f"bus: {error}") from error
        self._reactor = surroundings.reactor
        self._why = f"node {surroundings.node_name} announces its absence"
        self._timeout_s = timeout_s
        self._margin_s = margin_s
        self._failures = 0
        self._next: IDelayedCall | None = None
        self._asking: Deferred[None] | None = None
        self._bus: Bus | None = None
        self._owner = ""
        self._hold_s = 0.0
        self._shutdown = ""
        self._lock: FileDescriptor | None = None
        self._is_holding = False
        self._preparing: set[str] = set()
        self._gone: Deferred[None] | None = None

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        self._connect()

    def stop(self) -> Deferred[None] | None:
        """Let the machine go, and the connection."""
        self._gone = Deferred()
        if self._next is not None and self._next.active():
            self._next.cancel()
        if self._asking is not None:
            self._asking.cancel()
        self._unlock()
        if self._bus is None:
            return None
        self._bus.close("this node stops")
        return self._gone

    # --- the connection ------------------------------------------------------------------

    def _connect(self) -> None:
        self._ask(self._open())

    def _ask(self, question: Coroutine[Deferred[Any], Any, None]) -> None:
        """Ask something of the bus; when it fails for any reason the connection is made anew."""
        self._asking = Deferred.fromCoroutine(question)
        self._asking.addTimeout(self._timeout_s, self._reactor)
        self._asking.addErrback(self._on_failure)

    def _on_failure(self, failure: Failure) -> None:
        if self._gone is not None:
            return
        problem = failure.getErrorMessage()
        if failure.check(TimeoutError):
            problem = f"no answer within {format_duration(self._timeout_s)}"
        elif not failure.check(PlatformUnreachable, ConnectError):
            # As for every adapter: its defect is said, and no reason to stop the node.
            log.failure("talking to logind failed", failure)
            problem = f"a defect of the adapter, see the log of this node: {problem}"
        self._lose(problem)

    def _lose(self, problem: str) -> None:
        if self._bus is not None:
            self._bus.close(problem)  # goes on in _on_lost
        else:
            self._on_lost(problem)

    def _on_lost(self, problem: str) -> None:
        self._bus, self._owner = None, ""
        if self._gone is not None:
            self._gone.callback(None)
            return
        if not self._is_holding:
            self._unlock()  # without the signals nobody would know when to let go of it
        self._next = self._reactor.callLater(back_off_s(self._failures), self._connect)
        self._failures += 1
        self._sink.lost(f"logind, by the bus at {self._path}: {problem}")

    async def _open(self) -> None:
        bus = Bus(self._on_signal, self._on_lost)
        await connectProtocol(UNIXClientEndpoint(self._reactor, self._path, self._timeout_s), bus)
        self._bus = bus
        await bus.ready
        for rule in _RULES:
            await bus.call(BUS, "AddMatch", "s", rule)
        reply = await bus.call(PROPERTIES, "GetAll", "s", MANAGER.interface)
        self._owner = sender(reply)  # what comes after it in the name of logind must come from there
        delay_us = _property(reply, DELAY, "t")
        preparing = {what: _property(reply, name, "b") for what, (_, name, _, _) in WHAT.items()}
        self._set_hold(delay_us)
        self._shutdown = _type_of(reply.body[0].get(PREPARING_WITH_METADATA, ("", None))[1]) or self._shutdown
        for what, begins in preparing.items():
            if begins:
                self._preparing.add(what)
                self._begin(what)
            else:
                self._end(what)
        if not self._preparing:
            await self._take_lock()
        self._failures = 0
        self._sink.connected(f"logind, by the bus at {self._path}")

    def _set_hold(self, delay_us: int) -> None:
        self._hold_s = min(max(0.0, delay_us / 1e6 - self._margin_s), HOLD_S_MAX)

    # --- the lock ------------------------------------------------------------------------

    async def _take_lock(self) -> None:
        if self._bus is None:
            return
        wanted = (":".join(WHAT), "txvbcast", self._why, "delay")
        try:
            reply = await self._bus.call(MANAGER, "Inhibit", "ssss", *wanted)
        except BusError as error:
            if self._preparing:
                return  # too late for this time: logind gives no locks while it prepares
            raise PlatformUnreachable(
                f"it gives no delay lock, {error}: run the node as root, or have polkit allow it"
            ) from error
        if len(reply.body) != 1 or not isinstance(reply.body[0], FileDescriptor):
            raise PlatformUnreachable(f"it gives {reply.body!r} for a delay lock")
        self._unlock()
        self._lock = reply.body[0]

    def _unlock(self) -> None:
        self._is_holding = False
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    # --- what logind says ----------------------------------------------------------------

    def _on_signal(self, message: Message) -> None:
        interface, name = member(message)
        if sender(message) == BUS.bus_name and name == "NameOwnerChanged":
            if self._owner:  # before that it has only come
                self._lose("logind has left the bus")
        elif sender(message) == self._owner and interface == MANAGER.interface:
            if name == WITH_METADATA:
                self._shutdown = _type_of(message.body[1] if len(message.body) == 2 else None)
            for what, (signal, _, _, _) in WHAT.items():
                if name == signal and message.body in ((True,), (False,)):
                    self._on_told(what, message.body[0])

    def _on_told(self, what: str, begins: bool) -> None:
        if begins:
            self._preparing.add(what)
            self._ask_delay().addCallback(lambda _: self._begin(what))
            return
        self._end(what)
        if not self._preparing:
            self._ask(self._take_lock())

    def _ask_delay(self) -> Deferred[None]:
        """How long logind lets itself be held: it may have read its configuration anew, and tells nobody."""
        assert self._bus is not None  # it has just sent a signal
        answer = self._bus.call(PROPERTIES, "Get", "ss", MANAGER.interface, DELAY)
        answer.addTimeout(DELAY_ANSWER_S, self._reactor)
        heard = answer.addCallback(lambda reply: self._set_hold(_value(reply.body[0], DELAY, "t")))
        # Without an answer what was known before counts: the machine does not wait.
        return heard.addErrback(lambda failure: failure.trap(PlatformUnreachable, TimeoutError) and None)

    def _begin(self, what: str) -> None:
        if what not in self._preparing or self._gone is not None:
            return  # it was called off, or this node stops
        kind, facts = self._course(what)
        lock = self._lock
        if lock is None:  # it had begun before there was a lock
            self._sink.begin(kind, facts, what, holdable=False)
            return
        self._is_holding = True
        go = self._sink.begin(kind, facts, what, holdable=True, hold_s=self._hold_s)
        go.addCallback(lambda _: self._let_go(lock))

    def _course(self, what: str) -> tuple[str, dict[str, object]]:
        """The kind of change, and what is known of it."""
        kind = WHAT[what][2]
        if what != "shutdown" or not self._shutdown:
            return kind, {}
        facts: dict[str, object] = {"shutdown": self._shutdown}
        if self._shutdown in POWER_OFF:
            facts["expected_s"] = POWER_OFF_S
            # A configuration that wants reboots alone wants to hear of this as well, rather than of nothing.
            kind = POWER_OFF_KIND if POWER_OFF_KIND in self._sink.kinds else kind
        return kind, facts

    def _end(self, what: str) -> None:
        self._preparing.discard(what)
        if what == "shutdown":
            self._shutdown = ""
        if what in self._sink.in_progress():
            self._sink.end(what, WHAT[what][3])

    def _let_go(self, lock: FileDescriptor) -> None:
        if lock is self._lock:
            self._unlock()


def _property(reply: Message, name: str, signature: str) -> Any:
    """One of logind's properties, of all.

    :raises PlatformUnreachable: it is missing, or of another type.
    """
    properties = reply.body[0] if reply.body else None
    return _value(properties.get(name) if isinstance(properties, dict) else None, name, signature)


def _type_of(metadata: object) -> str:
    """Which shutdown it is, by what logind says with it; empty if it does not say so."""
    found = metadata.get("type") if isinstance(metadata, dict) else None
    return str(found[1])[:TYPE_CHARS_MAX] if isinstance(found, tuple) and found[0] == "s" else ""


def _value(found: object, name: str, signature: str) -> Any:
    """:raises PlatformUnreachable: it is not a property of that type."""
    if not isinstance(found, tuple) or found[0] != signature:
        raise PlatformUnreachable(f"it says {found!r} for its property {name}")
    return found[1]
