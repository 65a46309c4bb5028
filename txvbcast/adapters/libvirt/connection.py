"""A blocking connection to the libvirt daemon, and the events and guest states that it returns."""

from collections.abc import Callable
from typing import Any

import attrs
import libvirt

from txvbcast.adapters.libvirt.threads import EventQueue

#: The guest events to subscribe to, if both the library and the daemon support them.
EVENTS = (
    "LIFECYCLE", "MIGRATION_ITERATION", "JOB_COMPLETED", "BALLOON_CHANGE", "DEVICE_ADDED", "DEVICE_REMOVED",
    "TUNABLE", "MEMORY_DEVICE_SIZE_CHANGE", "VCPU_REMOVED",
)  # fmt: skip

#: Number of unanswered keepalive messages after which the connection is closed.
KEEPALIVE_COUNT = 3


@attrs.frozen
class DomainEvent:
    """A libvirt event about a guest.

    :ivar event: one of :data:`EVENTS`.
    :ivar facts: the arguments of libvirt's callback for that event.
    """

    event: str
    uuid: str
    name: str
    facts: tuple[Any, ...]


@attrs.frozen
class GuestState:
    """The polled state of a running libvirt guest.

    :ivar vcpus: the number of virtual CPUs. It is 0 if the state was not requested or is unavailable, and the other
        state fields are then meaningless.
    :ivar job: libvirt's job statistics. Empty if there is no job; None if they are unavailable, as for a busy guest.
    :ivar incoming: whether the guest is being migrated to this host.
    :ivar left_behind: whether a post-copy migration failed after the switchover, so that only a paused remnant of the
        guest is left on this host.
    :ivar crashed: whether a fault has stopped the guest, such as a kernel panic, an I/O error or a watchdog. libvirt
        may keep such a guest, or dump it.
    """

    uuid: str
    name: str
    paused: bool = False
    vcpus: int = 0
    memory_bytes: int = 0
    job: dict[str, Any] | None = None
    incoming: bool = False
    left_behind: bool = False
    crashed: bool = False


class LibvirtConnection:
    """A connection to libvirt. Every method blocks, so call it in a worker thread (see ``Lane``).

    :param events: the queue that receives each :class:`DomainEvent`, and the reason as a string when the connection is
        lost.
    :param may_write: whether to open a read-write connection if no read-only one is available. No call writes.
    :ivar read_only_error: why the connection is read-write, or an empty string if it is read-only.
    :ivar refused: the :data:`EVENTS` that the daemon rejected, for example because it is older than the library.
    """

    def __init__(self, uri: str, keepalive_s: float, events: EventQueue, may_write: bool = True) -> None:
        self.uri = uri
        self.read_only_error = ""
        self._may_write = may_write
        self._keepalive_s = max(round(keepalive_s), 1)
        self._events = events
        self._connection: libvirt.virConnect | None = None
        self._domains: dict[str, libvirt.virDomain] = {}
        self._callbacks: list[int] = []
        self._is_qemu = False
        self.refused: list[str] = []

    def open(self) -> str:
        """Connect, subscribe to events, and return the host's name.

        :raises libvirt.libvirtError: the connection failed.
        """
        connection = self._connection = self._connect()
        try:
            connection.setKeepAlive(self._keepalive_s, KEEPALIVE_COUNT)
        except libvirt.libvirtError as error:
            if error.get_error_code() != libvirt.VIR_ERR_NO_SUPPORT:  # there is no daemon to keep alive
                raise
        connection.registerCloseCallback(self._on_close, None)
        for name in EVENTS:
            number = getattr(libvirt, f"VIR_DOMAIN_EVENT_ID_{name}", None)
            if number is not None:
                self._register(connection, name, number)
        self._is_qemu = connection.getType() == "QEMU"
        host: str = connection.getHostname()  # this fails if events were refused because the connection is gone
        return host

    def _connect(self) -> libvirt.virConnect:
        try:
            return libvirt.openReadOnly(self.uri)
        except libvirt.libvirtError as error:
            if not self._may_write:
                raise
            self.read_only_error = str(error)
        return libvirt.open(self.uri)

    def _register(self, connection: libvirt.virConnect, name: str, number: int) -> None:
        try:
            self._callbacks.append(connection.domainEventRegisterAny(None, number, self._on_event, name))
        except libvirt.libvirtError:
            self.refused.append(name)

    def list_guests(self) -> list[GuestState]:
        """Return all running guests, without their state.

        :raises libvirt.libvirtError: the connection is lost.
        """
        assert self._connection is not None
        self._domains = {domain.UUIDString(): domain for domain in self._connection.listAllDomains(_ACTIVE)}
        return [GuestState(uuid, domain.name()) for uuid, domain in self._domains.items()]

    def inspect(self, guest: GuestState) -> GuestState:
        """Query the state of a guest that :meth:`list_guests` returned, and return a copy with that state filled in.

        For a busy guest, libvirt blocks for 30 s before it reports that the state is unavailable.
        """
        domain = self._domains.get(guest.uuid)
        return guest if domain is None else _inspect(guest, domain, self._is_qemu)

    def close(self) -> None:
        """Close the connection, ignoring errors."""
        connection, self._connection = self._connection, None
        self._domains.clear()
        if connection is None:
            return
        for number in self._callbacks:
            _quietly(connection.domainEventDeregisterAny, number)
        _quietly(connection.unregisterCloseCallback)
        _quietly(connection.close)

    def _on_event(self, _: libvirt.virConnect, domain: libvirt.virDomain, *facts: Any) -> None:
        self._events.put(DomainEvent(facts[-1], domain.UUIDString(), domain.name(), facts[:-1]))

    def _on_close(self, _: libvirt.virConnect, reason: int, __: None) -> None:
        self._events.put(_CLOSED.get(reason, f"the connection was closed for reason {reason}"))


_ACTIVE = libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE
#: The reasons for a pause that nobody has planned.
_FAULTS = (
    libvirt.VIR_DOMAIN_PAUSED_IOERROR,
    libvirt.VIR_DOMAIN_PAUSED_WATCHDOG,
    libvirt.VIR_DOMAIN_PAUSED_CRASHED,
    getattr(libvirt, "VIR_DOMAIN_PAUSED_API_ERROR", 14),  # missing in older libraries
)
_GOING_DOWN = (libvirt.VIR_DOMAIN_SHUTDOWN, libvirt.VIR_DOMAIN_SHUTOFF)
_CLOSED = {
    libvirt.VIR_CONNECT_CLOSE_REASON_ERROR: "the connection failed",
    libvirt.VIR_CONNECT_CLOSE_REASON_EOF: "the daemon closed the connection",
    libvirt.VIR_CONNECT_CLOSE_REASON_KEEPALIVE: "the daemon stopped responding to keepalive messages",
}


def _inspect(guest: GuestState, domain: libvirt.virDomain, is_qemu: bool) -> GuestState:
    """Read a guest's state. The guest may disappear at any time during the call.

    The job statistics are read first. That way, if the job ends between the two queries, the state already reflects the
    job's result.
    """
    job, refusal = _job_of(domain)
    try:
        state, _, memory_kib, vcpus, _ = domain.info()
        paused = state != libvirt.VIR_DOMAIN_RUNNING
        state, reason = domain.state() if paused else (state, None)
    except libvirt.libvirtError:
        return guest
    if state != libvirt.VIR_DOMAIN_PAUSED:
        reason = None
    if state in _GOING_DOWN or reason == libvirt.VIR_DOMAIN_PAUSED_SHUTTING_DOWN:
        return guest  # this is no pause, and the next event tells the outcome
    # QEMU stops by itself at the end of a job's memory copy, or after an internal error. Other drivers give no reasons.
    is_unexplained = is_qemu and reason == libvirt.VIR_DOMAIN_PAUSED_UNKNOWN and job == {}
    # libvirt rejects the query for an incoming migration, whose statistics "are available only on the source host".
    incoming = paused and refusal == libvirt.VIR_ERR_OPERATION_UNSUPPORTED
    return attrs.evolve(
        guest,
        paused=paused,
        vcpus=vcpus,
        memory_bytes=memory_kib * 1024,
        left_behind=reason == libvirt.VIR_DOMAIN_PAUSED_POSTCOPY_FAILED,
        crashed=state == libvirt.VIR_DOMAIN_CRASHED or reason in _FAULTS or is_unexplained,
        job=job,
        incoming=incoming,
    )


def _job_of(domain: libvirt.virDomain) -> tuple[dict[str, Any] | None, int]:
    """Query a guest's job statistics.

    :return: ``(statistics, 0)``, with empty statistics if there is no job, or ``(None, code)`` with libvirt's error
        code if the query failed.
    """
    try:
        job = domain.jobStats(0)
    except libvirt.libvirtError as error:
        code = error.get_error_code()
        return ({} if code == libvirt.VIR_ERR_NO_SUPPORT else None), code  # a hypervisor without jobs
    return (job if job.get("type") else {}), 0


def _quietly(function: Callable[..., object], *arguments: object) -> None:
    try:
        function(*arguments)
    except libvirt.libvirtError:
        return  # the connection is gone, and its callbacks with it
