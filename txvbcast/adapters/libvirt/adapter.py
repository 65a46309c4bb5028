"""Keep a connection to the libvirt daemon, poll its guests, and pass events and results to the change tracker.

The adapter calls libvirt from separate threads, so a hung daemon never blocks the node. libvirt can block a query about
a busy guest for 30 seconds, as during a VM snapshot, so each guest has its own query.
"""

from collections.abc import Mapping
from typing import Any

import attrs
import libvirt
from twisted.internet.defer import CancelledError, Deferred, DeferredList
from twisted.logger import Logger
from zope.interface import implementer

from txvbcast.adapters.libvirt.connection import DomainEvent, GuestState, LibvirtConnection
from txvbcast.adapters.libvirt.settings import LibvirtSettings, read_settings
from txvbcast.adapters.libvirt.threads import EventQueue, Lane, event_thread
from txvbcast.adapters.libvirt.tracker import ChangeTracker
from txvbcast.adapters.libvirt.translation import HOTPLUG_KINDS, PAUSES
from txvbcast.adapters.platform_adapter import GuessingAdapter
from txvbcast.adapters.polling import PlatformUnreachable, Poller
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink

log = Logger()

#: Number of guests inspected concurrently. A daemon that has 5 outstanding requests on a connection (its default
#: limit) stops reading from it, including keepalive messages.
INSPECTIONS_AT_ONCE = 3
#: The adapter stops reconnecting while this many abandoned connections still have a hung call.
HUNG_MAX = 4
#: Seconds that stopping the adapter waits for its connections to close.
CLOSE_TIMEOUT_S = 1.0

#: The key of the query that lists all guests. Other queries use the guest's UUID.
_ALL = ""


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """Create the adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    return LibvirtAdapter(read_settings(options, context), context.timeouts)


@implementer(IChangeAdapter)
class LibvirtAdapter(GuessingAdapter):
    """An adapter that reports the VM changes of one libvirt daemon's guests."""

    def __init__(self, settings: LibvirtSettings, reactor: Any) -> None:
        self.kinds = PAUSES + HOTPLUG_KINDS if settings.hotplug else PAUSES
        self._settings = settings
        self._reactor = reactor
        self._poller = Poller(reactor, self._poll, settings.interval_s, settings.timeout_s, self._lost)
        self._session: _Session | None = None
        self._abandoned: list[_Session] = []

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        self._tracker = ChangeTracker(self._settings, self._reactor, sink)
        event_thread.acquire()
        self._poller.start()

    def stop(self) -> Deferred[None]:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.stop`. This takes at most :data:`CLOSE_TIMEOUT_S` seconds."""
        self._poller.stop()
        self._disconnect()
        self._tracker.stop()
        closing = DeferredList([session.closed for session in self._abandoned], consumeErrors=True)
        return closing.addTimeout(CLOSE_TIMEOUT_S, self._reactor).addBoth(lambda _: event_thread.release())

    async def _poll(self) -> None:
        """Connect if necessary, list the running guests, and start background queries for those that are due."""
        session = self._session
        try:
            if session is None:
                session = self._session = self._new_session()
                session.host = await session.lane.call(session.connection.open)
                _warn_of_write_access(session.connection)
            query = self._tracker.begin_query(_ALL, "all guests")
            guests = await session.lane.call(session.connection.list_guests)
        except libvirt.libvirtError as error:
            self._disconnect()
            raise PlatformUnreachable(
                f"{self._settings.uri}: {error.get_error_message()}; is libvirt running, and can this user access it?"
            ) from error
        except CancelledError:
            self._disconnect()
            raise
        if not self._tracker.finish_query(_ALL, query):
            return  # the connection was closed meanwhile
        self._tracker.on_guest_list(guests, query.superseded)
        for guest in self._tracker.choose(guests):
            self._inspect(session, guest)
        self._report_connected(session)

    def _report_connected(self, session: _Session) -> None:
        """Report to the node that the adapter is connected, unless that has already been reported.

        :raises PlatformUnreachable: busy guests are blocking the queries about other guests.
        """
        late = self._tracker.overdue()
        if len(late) > INSPECTIONS_AT_ONCE:
            session.is_reported = False
            busy = ", ".join(late[:INSPECTIONS_AT_ONCE])
            raise PlatformUnreachable(
                f"{self._settings.uri}: libvirt is busy with {busy} and is not responding for other guests"
            )
        if not session.is_reported:
            session.is_reported = True
            refused = ", ".join(session.connection.refused)
            without = f" (the daemon rejected these events: {refused})" if refused else ""
            self._sink.connected(f"{self._settings.uri} on {session.host}{without}")

    def _new_session(self) -> _Session:
        self._abandoned = [session for session in self._abandoned if not session.has_ended]
        if len(self._abandoned) >= HUNG_MAX:
            raise PlatformUnreachable(
                f"{self._settings.uri}: {len(self._abandoned)} calls are hung; not reconnecting until one returns"
            )
        events = EventQueue(self._reactor, self._on_event)
        connection = LibvirtConnection(self._settings.uri, self._settings.keepalive_s, events, self._settings.may_write)
        return _Session(Lane(self._reactor), Lane(self._reactor, INSPECTIONS_AT_ONCE), connection, events)

    def _disconnect(self) -> None:
        """Close the libvirt connection. If a call is hung, the connection closes after that call returns."""
        session, self._session = self._session, None
        self._tracker.abandon_queries()
        if session is not None:
            session.close()
            self._abandoned.append(session)

    def _lost(self, problem: str) -> None:
        self._sink.lost(problem)

    def _on_event(self, event: DomainEvent | str) -> None:
        if isinstance(event, str):
            self._disconnect()
            self._lost(f"{self._settings.uri}: {event}; reconnecting")
        else:
            self._tracker.on_event(event)

    def _inspect(self, session: _Session, guest: GuestState) -> None:
        query = self._tracker.begin_query(guest.uuid, guest.name)

        def on_state(seen: GuestState) -> None:
            if self._tracker.finish_query(guest.uuid, query):
                self._tracker.on_guest_state(seen, query.superseded)

        session.inspections.call(lambda: session.connection.inspect(guest)).addCallback(on_state)


def _warn_of_write_access(connection: LibvirtConnection) -> None:
    if connection.read_only_error:
        log.warn(
            "connected to {uri} with write access, because a read-only connection failed: {error}; "
            "enable libvirt's read-only socket, which is all that this adapter needs",
            uri=connection.uri,
            error=connection.read_only_error,
        )


@attrs.define(eq=False)
class _Session:
    """A libvirt connection and the threads that make its blocking calls.

    :ivar inspections: the threads for queries about single guests, which block while a guest is busy.
    """

    lane: Lane
    inspections: Lane
    connection: LibvirtConnection
    events: EventQueue
    host: str = ""
    is_reported: bool = False
    closed: Deferred[None] = attrs.field(init=False)

    @property
    def has_ended(self) -> bool:
        return self.lane.has_ended and self.inspections.has_ended

    def close(self) -> None:
        self.events.close()
        self.inspections.finish(lambda: None)
        self.closed = self.lane.finish(self.connection.close)
