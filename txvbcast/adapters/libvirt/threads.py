"""Threads for libvirt's event loop and its blocking calls, so that the reactor never waits for libvirt.

libvirt needs an event loop. The reactor cannot serve as that loop, because libvirt's callbacks take locks that a call
in another thread may hold. So the loop runs in one thread per process, and each connection makes its calls in its own
worker threads. All of these are daemon threads, so a hung call neither blocks the node nor keeps its process alive.
"""

import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

import libvirt
from twisted.internet.defer import Deferred, execute

from txvbcast.runtime.threads import start_thread

#: Maximum number of libvirt events waiting for the reactor. Further events are dropped, and the next poll detects the
#: changes that they reported.
EVENTS_MAX = 1000


class EventThread:
    """The thread that runs libvirt's event loop. It is reference-counted, and runs while any adapter needs it."""

    def __init__(self) -> None:
        self._users = 0
        self._registered = False
        self._stopping = threading.Event()
        self.thread: threading.Thread | None = None

    def acquire(self) -> None:
        """Increment the reference count, starting the thread if necessary. Call this before opening a connection."""
        if not self._registered:
            libvirt.virEventRegisterDefaultImpl()
            libvirt.registerErrorHandler(_ignore_error, None)  # libvirt would write each error to stderr as well
            self._registered = True
        self._users += 1
        if self._users == 1:
            self._stopping = threading.Event()
            self.thread = threading.Thread(target=_run, args=(self._stopping,), name="libvirt-events", daemon=True)
            start_thread(self.thread)

    def release(self) -> None:
        """Decrement the reference count. At zero, signal the thread to exit, without waiting for it."""
        self._users -= 1
        if self._users == 0:
            self._stopping.set()
            libvirt.virEventAddTimeout(0, _wake, None)


def _run(stopping: threading.Event) -> None:
    while not stopping.is_set():
        libvirt.virEventRunDefaultImpl()


def _wake(timer: int, _: None) -> None:
    libvirt.virEventRemoveTimeout(timer)


def _ignore_error(_: None, error: object) -> None:
    """Discard a libvirt error instead of printing it. libvirt also raises the error as an exception."""


#: libvirt supports only one event loop per process.
event_thread = EventThread()


class Lane:
    """A pool of daemon threads for calls that may hang.

    :param reactor: the reactor in whose thread results are delivered.
    :param width: the number of threads.
    """

    def __init__(self, reactor: Any, width: int = 1) -> None:
        self._reactor = reactor
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._threads = [threading.Thread(target=self._run, name="libvirt-calls", daemon=True) for _ in range(width)]
        for thread in self._threads:
            start_thread(thread)

    @property
    def has_ended(self) -> bool:
        """Whether all threads have exited."""
        return not any(thread.is_alive() for thread in self._threads)

    def call[Result](self, function: Callable[[], Result]) -> Deferred[Result]:
        """Run ``function`` in a thread. Cancelling the result fails it immediately, but does not stop the call."""
        result: Deferred[Result] = Deferred()

        def call() -> None:
            outcome = execute(function)
            self._reactor.callFromThread(outcome.chainDeferred, result)

        self._calls.put(call)
        return result

    def finish(self, function: Callable[[], None]) -> Deferred[None]:
        """Queue ``function`` as the last call, after which the threads exit."""
        finished = self.call(function)
        for _ in self._threads:
            self._calls.put(None)
        return finished

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            call()


class EventQueue:
    """A queue that carries events from libvirt's thread to the reactor thread, in order.

    :param deliver: called with each event in the reactor thread.
    """

    def __init__(self, reactor: Any, deliver: Callable[[Any], None]) -> None:
        self._reactor = reactor
        self._deliver = deliver
        self._lock = threading.Lock()
        self._events: list[Any] = []
        self._closed = False

    def put(self, event: object) -> None:
        """Queue an event. Safe to call from any thread."""
        with self._lock:
            if len(self._events) >= EVENTS_MAX:
                return
            self._events.append(event)
            if len(self._events) > 1:
                return  # delivery is already scheduled
        self._reactor.callFromThread(self._empty)

    def close(self) -> None:
        """Stop delivering events. Call this in the reactor thread."""
        self._closed = True

    def _empty(self) -> None:
        with self._lock:
            events, self._events = self._events, []
        for event in events:
            if not self._closed:
                self._deliver(event)
