"""The ``logind`` adapter: delays system sleep and shutdown until the node has announced its absence.

systemd-logind hands out an inhibitor lock of mode ``delay`` as a file descriptor. Before sleep or shutdown it sends a
signal, and then waits until all such locks are closed, for at most ``InhibitDelayMaxSec``. Since systemd 255, an
earlier signal distinguishes a reboot from a power-off. See systemd's pages "Inhibitor Locks" and
org.freedesktop.login1(5).

The adapter accepts signals only from the owner of ``org.freedesktop.login1``, because any bus client could forge them.
If an operation begins while the adapter is disconnected, logind waits only if the adapter still holds an earlier lock.
"""

from collections.abc import Coroutine, Mapping
from contextlib import ExitStack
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
from txvbcast.adapters.platform_adapter import PlatformAdapter
from txvbcast.adapters.polling import PlatformUnreachable, back_off_s
from txvbcast.config.units import format_duration
from txvbcast.events import ChangeOutcome
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink

log = Logger()

NAME: Final = "org.freedesktop.login1"
MANAGER: Final = DBusAddress("/org/freedesktop/login1", NAME, f"{NAME}.Manager")
PROPERTIES: Final = MANAGER.with_interface("org.freedesktop.DBus.Properties")

#: For each inhibited operation: its signal, the equivalent property, the kind of VM change, and the outcome when it
#: ends. A node sees the end of a shutdown only if the machine is still up, so that outcome is ``cancelled``.
OPERATIONS: Final[dict[str, tuple[str, str, str, ChangeOutcome]]] = {
    "sleep": ("PrepareForSleep", "PreparingForSleep", "suspend", "done"),
    "shutdown": ("PrepareForShutdown", "PreparingForShutdown", "reboot", "cancelled"),
}

#: The signal that gives the type of shutdown. It precedes PrepareForShutdown.
WITH_METADATA: Final = "PrepareForShutdownWithMetadata"
#: The property with the same content as that signal, available since systemd 257.
PREPARING_WITH_METADATA: Final = "PreparingForShutdownWithMetadata"
#: Shutdown types after which the machine must be powered on again. All others are reboots of some kind.
POWER_OFF: Final = ("power-off", "poweroff", "halt")
TYPE_CHARS_MAX: Final = 50
#: Expected duration of a power-off. The real duration is unknown, so this value exceeds any absence that the cluster
#: allows for.
POWER_OFF_S: Final = 86400.0
#: The kind of VM change for a power-off.
POWER_OFF_KIND: Final = "redeploy"

DELAY: Final = "InhibitDelayMaxUSec"
#: Timeout for querying logind's maximum delay. It is short because the delay is already running by then.
DELAY_QUERY_TIMEOUT_S: Final = 0.25

#: Maximum time that a node delays the operation, since logind can be configured to wait indefinitely.
HOLD_S_MAX: Final = 3600.0

_RULES: Final = (
    f"type='signal',sender='{NAME}',interface='{NAME}.Manager'",
    f"type='signal',sender='{BUS.bus_name}',member='NameOwnerChanged',arg0='{NAME}'",
)


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """Create the adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    read = AdapterOptions(options)
    adapter = LogindAdapter(
        context,
        bus=read.text("bus", "unix:path=/run/dbus/system_bus_socket"),
        timeout_s=read.duration_s("timeout", "5s"),
        margin_s=read.duration_s("margin", "500ms", least_s=0.0),
    )
    read.finish()
    return adapter


@implementer(IChangeAdapter)
class LogindAdapter(PlatformAdapter):
    """An adapter that holds a systemd-logind delay lock, so that sleep and shutdown wait for the node's announcement.

    :param bus: the D-Bus address of the system bus.
    :param timeout_s: the time limit for connecting and acquiring the lock.
    :param margin_s: a safety margin, subtracted from logind's maximum delay.
    :raises ValueError: ``bus`` is not a UNIX socket address.
    """

    kinds = ("suspend", "reboot", "redeploy")

    def __init__(self, context: AdapterContext, bus: str, timeout_s: float, margin_s: float) -> None:
        try:
            self._path = socket_path(bus)
        except ValueError as error:
            raise ValueError(f"bus: {error}") from error
        self._reactor = context.timeouts
        self._why = f"node {context.node_name} announces its absence"
        self._timeout_s = timeout_s
        self._margin_s = margin_s
        self._failures = 0
        self._next: IDelayedCall | None = None
        self._pending: Deferred[None] | None = None
        self._bus: Bus | None = None
        self._owner = ""
        self._hold_s = 0.0
        self._shutdown = ""
        self._lock: ExitStack | None = None
        self._is_holding = False
        self._preparing: set[str] = set()
        self._stopped: Deferred[None] | None = None

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        self._connect()

    def stop(self) -> Deferred[None] | None:
        """Release the lock and close the connection."""
        self._stopped = Deferred()
        if self._next is not None and self._next.active():
            self._next.cancel()
        if self._pending is not None:
            self._pending.cancel()
        self._unlock()
        if self._bus is None:
            return None
        self._bus.close("this node is stopping")
        return self._stopped

    # --- the connection ------------------------------------------------------------------

    def _connect(self) -> None:
        self._run(self._open())

    def _run(self, coroutine: Coroutine[Deferred[Any], Any, None]) -> None:
        """Run a coroutine that calls the bus, with a timeout. Reconnect if it fails for any reason."""
        self._pending = Deferred.fromCoroutine(coroutine)
        self._pending.addTimeout(self._timeout_s, self._reactor)
        self._pending.addErrback(self._on_failure)

    def _on_failure(self, failure: Failure) -> None:
        if self._stopped is not None:
            return
        problem = failure.getErrorMessage()
        if failure.check(TimeoutError):
            problem = f"no response within {format_duration(self._timeout_s)}"
        elif not failure.check(PlatformUnreachable, ConnectError):
            # As in every adapter, a bug is logged and does not stop the node.
            log.failure("unexpected error while communicating with logind", failure)
            problem = f"bug in the adapter (see this node's log): {problem}"
        self._disconnect(problem)

    def _disconnect(self, problem: str) -> None:
        if self._bus is not None:
            self._bus.close(problem)  # continues in _on_lost
        else:
            self._on_lost(problem)

    def _on_lost(self, problem: str) -> None:
        self._bus, self._owner = None, ""
        if self._stopped is not None:
            self._stopped.callback(None)
            return
        if not self._is_holding:
            self._unlock()  # without signals, the adapter would not know when to release the lock
        self._next = self._reactor.callLater(back_off_s(self._failures), self._connect)
        self._failures += 1
        self._sink.lost(f"logind on the bus at {self._path}: {problem}")

    async def _open(self) -> None:
        bus = Bus(self._on_signal, self._on_lost)
        await connectProtocol(UNIXClientEndpoint(self._reactor, self._path, self._timeout_s), bus)
        self._bus = bus
        await bus.ready
        for rule in _RULES:
            await bus.call(BUS, "AddMatch", "s", rule)
        reply = await bus.call(PROPERTIES, "GetAll", "s", MANAGER.interface)
        self._owner = sender(reply)  # accept logind's signals only from this sender
        delay_us = _property(reply, DELAY, "t")
        preparing = {operation: _property(reply, name, "b") for operation, (_, name, _, _) in OPERATIONS.items()}
        self._set_hold(delay_us)
        self._shutdown = _type_of(reply.body[0].get(PREPARING_WITH_METADATA, ("", None))[1]) or self._shutdown
        for operation, begins in preparing.items():
            if begins:
                self._preparing.add(operation)
                self._begin(operation)
            else:
                self._end(operation)
        if not self._preparing:
            await self._take_lock()
        self._failures = 0
        self._sink.connected(f"logind on the bus at {self._path}")

    def _set_hold(self, delay_us: int) -> None:
        self._hold_s = min(max(0.0, delay_us / 1e6 - self._margin_s), HOLD_S_MAX)

    # --- the lock ------------------------------------------------------------------------

    async def _take_lock(self) -> None:
        """Lock each operation separately, because logind 252 refuses a combined lock to services without root."""
        bus = self._bus
        if bus is None:
            return
        with ExitStack() as lock:
            for operation in OPERATIONS:
                try:
                    reply = await bus.call(MANAGER, "Inhibit", "ssss", operation, "txvbcast", self._why, "delay")
                except BusError as error:
                    if self._preparing:
                        return  # too late for this operation: logind grants no locks while it is preparing
                    raise PlatformUnreachable(
                        f"cannot acquire a delay lock: {error}; run the node as root, or allow it in polkit"
                    ) from error
                if len(reply.body) != 1 or not isinstance(reply.body[0], FileDescriptor):
                    raise PlatformUnreachable(
                        f"invalid reply from logind: received {reply.body!r} instead of a delay lock"
                    )
                lock.callback(reply.body[0].close)
            self._unlock()
            self._lock = lock.pop_all()

    def _unlock(self) -> None:
        self._is_holding = False
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    # --- logind's signals ----------------------------------------------------------------

    def _on_signal(self, message: Message) -> None:
        interface, name = member(message)
        if sender(message) == BUS.bus_name and name == "NameOwnerChanged":
            if self._owner:  # otherwise the signal means that logind has just joined the bus
                self._disconnect("logind has left the bus")
        elif sender(message) == self._owner and interface == MANAGER.interface:
            if name == WITH_METADATA:
                self._shutdown = _type_of(message.body[1] if len(message.body) == 2 else None)
            for operation, (signal, _, _, _) in OPERATIONS.items():
                if name == signal and message.body in ((True,), (False,)):
                    self._on_prepare(operation, message.body[0])

    def _on_prepare(self, operation: str, begins: bool) -> None:
        if begins:
            self._preparing.add(operation)
            self._refresh_delay().addCallback(lambda _: self._begin(operation))
            return
        self._end(operation)
        if not self._preparing:
            self._run(self._take_lock())

    def _refresh_delay(self) -> Deferred[None]:
        """Query logind's maximum delay again, because logind does not signal when it reloads its configuration."""
        assert self._bus is not None  # the bus has just delivered a signal
        query = self._bus.call(PROPERTIES, "Get", "ss", MANAGER.interface, DELAY)
        query.addTimeout(DELAY_QUERY_TIMEOUT_S, self._reactor)
        refreshed = query.addCallback(lambda reply: self._set_hold(_value(reply.body[0], DELAY, "t")))
        # If the query fails, keep the previous value, because the machine will not wait.
        return refreshed.addErrback(lambda failure: failure.trap(PlatformUnreachable, TimeoutError) and None)

    def _begin(self, operation: str) -> None:
        if operation not in self._preparing or self._stopped is not None:
            return  # the operation was cancelled, or this node is stopping
        kind, facts = self._describe(operation)
        lock = self._lock
        if lock is None:  # the operation began before the lock was acquired
            self._sink.begin(kind, facts, operation, holdable=False)
            return
        self._is_holding = True
        clearance = self._sink.begin(kind, facts, operation, holdable=True, hold_s=self._hold_s)
        clearance.addCallback(lambda _: self._release(lock))

    def _describe(self, operation: str) -> tuple[str, dict[str, object]]:
        """Return the kind of VM change for a sleep or shutdown, and the inputs for its duration estimate."""
        kind = OPERATIONS[operation][2]
        if operation != "shutdown" or not self._shutdown:
            return kind, {}
        facts: dict[str, object] = {"shutdown": self._shutdown}
        if self._shutdown in POWER_OFF:
            facts["expected_s"] = POWER_OFF_S
            # If only reboots are configured, report the power-off as a reboot rather than not at all.
            kind = POWER_OFF_KIND if POWER_OFF_KIND in self._sink.kinds else kind
        return kind, facts

    def _end(self, operation: str) -> None:
        self._preparing.discard(operation)
        if operation == "shutdown":
            self._shutdown = ""
        if operation in self._sink.in_progress():
            self._sink.end(operation, OPERATIONS[operation][3])

    def _release(self, lock: ExitStack) -> None:
        if lock is self._lock:
            self._unlock()


def _property(reply: Message, name: str, signature: str) -> Any:
    """Extract one of logind's properties from a ``GetAll`` reply.

    :raises PlatformUnreachable: the property is missing or has the wrong type.
    """
    properties = reply.body[0] if reply.body else None
    return _value(properties.get(name) if isinstance(properties, dict) else None, name, signature)


def _type_of(metadata: object) -> str:
    """Return the shutdown type in logind's metadata, or an empty string if it has none."""
    found = metadata.get("type") if isinstance(metadata, dict) else None
    return str(found[1])[:TYPE_CHARS_MAX] if isinstance(found, tuple) and found[0] == "s" else ""


def _value(found: object, name: str, signature: str) -> Any:
    """Unwrap a D-Bus variant, or raise :class:`PlatformUnreachable` if it does not have the expected signature."""
    if not isinstance(found, tuple) or found[0] != signature:
        raise PlatformUnreachable(f"received invalid value {found!r} for property {name}")
    return found[1]
