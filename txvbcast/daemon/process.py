"""Signal handling, exit status and startup reporting for a node that runs under ``twistd``."""

import atexit
import gc
import os
import signal
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, override

from twisted.application import service
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import ILogObserver, Logger, globalLogPublisher
from twisted.python.failure import Failure

from txvbcast.config import Config
from txvbcast.config.units import format_approximate_size
from txvbcast.core.node_states.vm_changes import silence_timeout_s
from txvbcast.daemon import exit_status, heap_trimmer
from txvbcast.daemon.log_queue import LogQueue
from txvbcast.daemon.logs import Level, LogFile
from txvbcast.daemon.recent_lines import RecentLines
from txvbcast.daemon.systemd import Supervisor
from txvbcast.errors import ConfigError, CorruptStore, DiskFull, NodeRemoved, StoreError, reason_of
from txvbcast.events import Event
from txvbcast.runtime.clock import PeriodicClock
from txvbcast.runtime.huge_pages import use_huge_pages
from txvbcast.runtime.threads import start_thread
from txvbcast.service import Service
from txvbcast.service.halting import exit_with_failure, stop
from txvbcast.store.space import Space

log = Logger()

#: The status that reports a failure to twistd. It holds no details, because twistd prints only its first 100 bytes.
_START_FAILED: Final = b"1 the node did not start, for the reason above"
#: The interval at which a node with a full disk checks for free space.
FREE_SPACE_POLL_S: Final = 5.0

#: Moving the heap to huge pages waits this long, so that it does not compete with joining the cluster.
HUGE_PAGES_DELAY_S: Final = 5.0


# --- exit --------------------------------------------------------------------------------


def queue_log_while_running(reactor: Any, queue: LogQueue) -> None:
    """Write the log from a thread while the reactor runs, and flush it when the reactor stops."""
    reactor.callWhenRunning(queue.start)
    reactor.addSystemEventTrigger("after", "shutdown", queue.stop)


# --- signals -----------------------------------------------------------------------------


def install_signal_handlers(reactor: Any, file: LogFile | None, queue: LogQueue, reload: Callable[[], None]) -> None:
    """Install the signal handlers.

    SIGTERM shuts the node down cleanly with exit status 0. SIGHUP reopens the log and reloads the configuration.
    SIGUSR1 rotates the log.

    :param file: the log file, if this process writes one itself.
    :param queue: the queue of writes to the log.
    :param reload: a function that reloads the node's configuration.
    """

    has_terminal = os.isatty(1)  # checked now, because a closed terminal is no longer a TTY

    def install() -> None:
        # Twisted's own SIGTERM handler kills the process with that signal after shutdown.
        _on_signal(reactor, signal.SIGTERM, lambda: _shut_down(reactor))
        _on_signal(reactor, signal.SIGHUP, lambda: _on_sighup(reactor, file, has_terminal, reload))
        if file is not None:
            _on_signal(reactor, signal.SIGUSR1, partial(queue.put, file.rotate))
        else:
            _on_signal(reactor, signal.SIGUSR1, partial(log.info, "SIGUSR1: no log file to rotate"))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    install()
    # The reactor installs its own handlers on startup. Block SIGTERM until ours are reinstalled.
    reactor.addSystemEventTrigger("before", "startup", signal.pthread_sigmask, signal.SIG_BLOCK, [signal.SIGTERM])
    reactor.callWhenRunning(install)


def _on_signal(reactor: Any, number: int, action: Callable[[], object]) -> None:
    signal.signal(number, lambda *_: reactor.callFromThread(action))


def _shut_down(reactor: Any) -> None:
    log.info("SIGTERM: stopping this node")
    stop(reactor)


def _on_sighup(reactor: Any, file: LogFile | None, has_terminal: bool, reload: Callable[[], None]) -> None:
    """Handle SIGHUP by reloading the configuration.

    If the process logs to a terminal, the signal means that the terminal was closed, so shut down instead.
    """
    if file is None and has_terminal:
        _shut_down(reactor)
        return
    if file is not None:
        log.info("SIGHUP: logging to {path}", path=str(file.path))  # LogFile reopens the path if it was moved
    else:
        log.info("SIGHUP: no log file to reopen")
    reload()


# --- daemon startup ------------------------------------------------------------------------


class Launch:
    """Reports to the operator's terminal whether the daemon started. Create it before twistd forks.

    The foreground process exits with status 0 once the node is serving, or 1 if it has failed. Until then, warnings are
    also written to its stderr.

    :param twistd: twistd's options, which hold the status pipe to the foreground process.
    """

    def __init__(self, twistd: Any) -> None:
        self._twistd = twistd
        self._terminal = os.fdopen(os.dup(2), "w", errors="backslashreplace")
        self._observer: ILogObserver = Level("warn").observer(self._terminal)
        self._pipe: int | None = None

    def begin(self) -> None:
        """Take over twistd's status pipe and start copying warnings to the terminal. Call this after the fork."""
        # twistd would report success as soon as the services have started, before they listen.
        self._pipe = self._twistd.pop("statusPipe", None)
        globalLogPublisher.addObserver(self._observer)

    def succeeded(self) -> None:
        """Make the foreground process exit with status 0."""
        self._end(b"0")

    def failed(self) -> None:
        """Make the foreground process exit with status 1. The caller must have logged the reason."""
        self._end(_START_FAILED)

    def _end(self, status: bytes) -> None:
        if self._terminal.closed:
            return
        globalLogPublisher.removeObserver(self._observer)
        self._terminal.close()
        if self._pipe is not None:
            os.write(self._pipe, status)
            os.close(self._pipe)


# --- the node ------------------------------------------------------------------------------


def freeze_heap() -> None:
    """Exclude all existing objects from garbage collection, then enable the collector.

    A full collection visits every object. With the objects created at startup it takes about 50 ms, during which a
    master commits nothing. Startup leaves too little garbage to be worth one.
    """
    gc.freeze()
    gc.enable()


def schedule_huge_pages(reactor: Any) -> None:
    """Move the heap to huge pages in a thread, :data:`HUGE_PAGES_DELAY_S` after the reactor has started."""

    def start() -> None:
        with suppress(RuntimeError):  # the process is at its limit of threads
            start_thread(threading.Thread(target=use_huge_pages, name="txvbcast-huge-pages", daemon=True))

    reactor.callWhenRunning(reactor.callLater, HUGE_PAGES_DELAY_S, start)


class NodeProcess(service.MultiService):
    """The Twisted service that runs a node.

    If an error occurs that an operator can fix, the service logs one line and exits with status 1. A node that was
    removed from its cluster exits with :data:`~txvbcast.daemon.exit_status.REMOVED`.

    If the disk fills up, the node is closed and restarted once there is free space. If its data is corrupt, it is
    restarted immediately and attempts a repair.

    :param pid_file: twistd's PID file, which twistd does not remove if the process exits during startup.
    :param observer: the log observer to install, or None to use twistd's.
    :param launch: the startup reporter if running as a daemon, otherwise None.
    :param level: the log filter.
    :raises ConfigError: the configuration is invalid.
    :raises StoreError: the data directory cannot be used.
    """

    def __init__(
        self,
        config: Config,
        reactor: Any,
        pid_file: Path | None,
        observer: ILogObserver | None,
        launch: Launch | None,
        level: Level,
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._config = config
        self._reactor = reactor
        self._supervisor = Supervisor(reactor)
        self._pid_file = pid_file
        self._log_observer = observer
        self._launch = launch
        self._level = level
        self._recent = RecentLines()
        self._recent_lines = level.only(self._recent)
        self._has_served = False
        self._has_failed = False
        self._closed: Deferred[None] = succeed(None)  # fires once a node that is being replaced has stopped
        self._node = self._make()
        self._node.setServiceParent(self)  # type: ignore[no-untyped-call]

    def _make(self) -> Service:
        node = Service(self._config, on_halt=self._halted)
        node.listening.addCallback(self._on_listening)
        node.reloaded = self._reloaded
        node.pause_expected = self._on_own_estimate
        self._own_estimate_s: float | None = None
        node.recent_log = self._recent.text
        return node

    def keep_heap_trimmed(self, trimmer: heap_trimmer.HeapTrimmer) -> None:
        """Report the size of the node's data to ``trimmer``, now and for as long as the reactor runs."""
        clock = PeriodicClock(self._reactor)
        clock.callLater(heap_trimmer.POLL_INTERVAL_S, self.keep_heap_trimmed, trimmer)
        with suppress(RuntimeError):  # the node is not started
            driver = self._node.driver
            trimmer.poll(driver.snapshotter.data_bytes, driver.config.heartbeat.timeout_s, self._is_short_of_cpu)

    def _is_short_of_cpu(self) -> bool:
        slowness = self._node.status()["slowness"]
        return slowness is not None and slowness["late_ms"] > 0

    def reload(self) -> None:
        """Reload the node's configuration. If the new one is invalid, log an error and keep the old one."""
        self._node.reload_in_background().addErrback(self._reload_failed)

    def _reload_failed(self, failure: Failure) -> None:
        if isinstance(failure.value, ConfigError):
            log.error("reload failed; keeping the previous configuration: {error}", error=failure.value)
        else:
            log.failure("unexpected error while reloading the configuration", failure)

    def _reloaded(self, config: Config) -> None:
        if (config.log.level, config.log.levels) != (self._config.log.level, self._config.log.levels):
            self._level.change(config.log.level, config.log.levels)
        self._config = config

    @override
    def setServiceParent(self, parent: Any) -> None:
        """Attach this service to twistd's application, and install the log observer there."""
        if self._log_observer is not None:
            parent.setComponent(ILogObserver, self._log_observer)
        super().setServiceParent(parent)  # type: ignore[no-untyped-call]

    @override
    def privilegedStartService(self) -> None:
        """Start forwarding startup warnings to the operator's terminal. This runs before twistd drops privileges."""
        if self._launch is not None:
            self._launch.begin()
        super().privilegedStartService()  # type: ignore[no-untyped-call]

    @override
    def startService(self) -> None:
        """Start the node.

        :raises SystemExit: the configuration or the data directory cannot be used.
        """
        globalLogPublisher.addObserver(self._recent_lines)
        try:
            super().startService()  # type: ignore[no-untyped-call]
        except (ConfigError, StoreError) as error:
            log.critical("vbcast: {error}", error=error)
            self._report_failure()
            if self._pid_file is not None:
                self._pid_file.unlink(missing_ok=True)
            raise SystemExit(1) from None
        sys.dont_write_bytecode = True  # a late import, such as a plugin's, must not write to a frozen disk
        self._supervisor.feed()
        self._supervisor.extend_start(self._is_restoring)
        self._node.driver.events.subscribe(self.observe)
        self._reactor.callWhenRunning(freeze_heap)

    def _is_restoring(self) -> bool:
        with suppress(RuntimeError):  # the node is not started
            return self._node.driver.resource_managers.databases.is_restoring
        return False

    def observe(self, event: Event) -> None:
        """Extend systemd's watchdog timeout during an absence that this node knows only from the cluster."""
        if event["node_id"] != self._config.node_id or self._own_estimate_s is not None:
            return
        if event["kind"] == "node_inactive":
            self._expect_pause(event["expected_ms"] / 1000)
        elif event["kind"] == "node_normal":
            self._expect_pause(None)

    def _on_own_estimate(self, expected_s: float | None) -> None:
        self._own_estimate_s = expected_s
        self._expect_pause(expected_s)

    def _expect_pause(self, expected_s: float | None) -> None:
        pause_s = 0.0 if expected_s is None else silence_timeout_s(self._config.protocol, expected_s)
        self._supervisor.expect_pause(pause_s)

    @override
    def stopService(self) -> Deferred[None]:
        """Stop the node."""
        self._supervisor.end_start()
        self._supervisor.notify("STOPPING=1")
        if self._launch is not None:  # otherwise a stop before the node serves leaves the foreground process waiting
            atexit.register(self._launch.failed)
        stopped: Deferred[None] = super().stopService()  # type: ignore[no-untyped-call]
        stopped.addCallback(lambda _: self._closed)
        return stopped.addBoth(self._remove_observer)

    def _remove_observer(self, result: Any) -> Any:
        globalLogPublisher.removeObserver(self._recent_lines)
        return result

    def _on_listening(self, result: None) -> None:
        self._has_served = True
        self._reactor.callWhenRunning(self._report_ready)  # signal handlers are installed by then

    def _report_ready(self) -> None:
        self._supervisor.end_start()
        self._supervisor.notify("READY=1")
        if self._launch is not None:
            self._node.check_removal().addCallback(self._report_success, self._launch)

    def _report_success(self, result: None, launch: Launch) -> None:
        if not self._has_failed:
            launch.succeeded()

    # --- fatal node errors ------------------------------------------------------------------

    def _halted(self, error: BaseException) -> None:
        """Restart the node or exit after a fatal error, which the node has already logged."""
        if isinstance(error, DiskFull) and self._has_served:
            self._replace_node(self._restart_when_space_is_free)
        elif isinstance(error, CorruptStore) and self._node.corruption is None and self.running:
            self._replace_node(partial(self._restart_for_repair, error))
        else:
            self._end(error)

    def _replace_node(self, start_next: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if self._node.parent is not None:  # its store may fail too while it is being closed
            self._closed = self._node.disownServiceParent()  # type: ignore[no-untyped-call]
            Deferred.fromCoroutine(start_next()).addErrback(self._restart_failed)

    async def _restart_for_repair(self, corruption: CorruptStore) -> None:
        await self._closed
        if self.running and not self._try_start(corruption):
            await self._restart_when_space_is_free()

    async def _restart_when_space_is_free(self) -> None:
        """Restart the node once its disk has enough free space, unless the process stops first."""
        await self._closed
        data_dir, missing = self._config.data_dir, Space.at(self._config.data_dir).missing
        log.warn(
            "waiting for free space: this node restarts when {missing} more is free on the disk of {data_dir}",
            missing=format_approximate_size(missing),
            data_dir=str(data_dir),
        )
        while self.running:
            await deferLater(self._reactor, FREE_SPACE_POLL_S)
            if self.running and not Space.at(data_dir).missing and self._try_start():
                return

    def _try_start(self, corruption: CorruptStore | None = None) -> bool:
        """Start a new node in place of the closed one. Return False if the disk is still full."""
        self._node = self._make()
        self._node.corruption = corruption
        gc.unfreeze()
        gc.collect()  # free the previous node's objects
        try:
            self._node.setServiceParent(self)  # type: ignore[no-untyped-call]
        except DiskFull:
            self._closed = self._node.disownServiceParent()  # type: ignore[no-untyped-call]
            return False
        self._node.driver.events.subscribe(self.observe)
        freeze_heap()
        return True

    def _restart_failed(self, failure: Failure) -> None:
        error = failure.value
        assert error is not None
        log.critical("stopping node {node_id}: {reason}", node_id=self._config.node_id, reason=reason_of(error))
        self._end(error)

    def _end(self, error: BaseException) -> None:
        """Exit because of ``error``, and make twistd report the failure if the daemon is still starting."""
        exit_with_failure(self._reactor, exit_status.REMOVED if isinstance(error, NodeRemoved) else exit_status.FAILED)
        self._report_failure()

    def _report_failure(self) -> None:
        self._has_failed = True
        if self._launch is not None:
            atexit.register(self._launch.failed)
