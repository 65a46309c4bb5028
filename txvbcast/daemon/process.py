"""The process around a node that ``twistd`` runs: its signals, its exit status, and what its operator hears of it."""

from __future__ import annotations

import atexit
import gc
import os
import signal
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

from twisted.application import service
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ReactorNotRunning
from twisted.internet.task import deferLater
from twisted.logger import ILogObserver, Logger, globalLogPublisher
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.config import Config
from txvbcast.core.vm_changes import silence_timeout_s
from txvbcast.daemon.logs import Level, LogFile
from txvbcast.daemon.recent_lines import RecentLines
from txvbcast.daemon.systemd import Supervisor
from txvbcast.errors import ConfigError, CorruptStore, DiskFull, StoreError, reason_of
from txvbcast.interfaces import IObserver
from txvbcast.service import Service
from txvbcast.store.space import Space, about_size

log = Logger()

#: What the pipe of a daemon takes; twistd reads no more of it.
_PIPE_BYTES_MAX: Final = 100
#: How often a node whose disk is full looks whether there is room.
ROOM_S: Final = 5.0
#: Garbage is looked for when there are so many more objects, as from Python 3.13 on.  With the 700 of earlier ones,
#: what comes and goes under load sets that off, and all of a store's history is looked through.
YOUNG_OBJECTS: Final = 2000


# --- the end -----------------------------------------------------------------------------


def stop(reactor: Any) -> None:
    """Stop the reactor, unless that is under way."""
    try:
        reactor.stop()
    except ReactorNotRunning:
        return


def end_with_failure(reactor: Any) -> None:
    """Stop the reactor, also one that is not running yet, and have the process end with status 1.

    The reason is logged by then.
    """
    # twistd has no way of its own to end a run with a status that is not 0. It has flushed its log by that time.
    atexit.register(os._exit, 1)
    reactor.callWhenRunning(stop, reactor)


# --- signals -----------------------------------------------------------------------------


def heed_signals(reactor: Any, file: LogFile | None, reload: Callable[[], None]) -> None:
    """SIGTERM ends the node in order and the process with status 0; SIGHUP and SIGUSR1 are about its files.

    :param file: the log, if it is a file of this process's own.
    :param reload: has the node read its configuration again.
    """

    has_terminal = os.isatty(1)  # one that is gone is none

    def heed() -> None:
        # Twisted's own handler of SIGTERM has the process killed by that signal when all is closed.
        _on_signal(reactor, signal.SIGTERM, lambda: _asked_to_stop(reactor))
        _on_signal(reactor, signal.SIGHUP, lambda: _hung_up(reactor, file, has_terminal, reload))
        if file is not None:
            _on_signal(reactor, signal.SIGUSR1, file.rotate)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    heed()
    # The reactor sets its own when it starts; what comes until these are back has to wait for them.
    reactor.addSystemEventTrigger("before", "startup", signal.pthread_sigmask, signal.SIG_BLOCK, [signal.SIGTERM])
    reactor.callWhenRunning(heed)


def _on_signal(reactor: Any, number: int, action: Callable[[], object]) -> None:
    signal.signal(number, lambda *_: reactor.callFromThread(action))


def _asked_to_stop(reactor: Any) -> None:
    log.info("SIGTERM: this node stops")
    stop(reactor)


def _hung_up(reactor: Any, file: LogFile | None, has_terminal: bool, reload: Callable[[], None]) -> None:
    """Files are to be opened anew; where the log goes to a terminal, that is gone."""
    if file is None and has_terminal:
        _asked_to_stop(reactor)
        return
    if file is not None:
        log.info("SIGHUP: the log goes on in {path}", path=str(file.path))  # every line finds the file of that name
    else:
        log.info("SIGHUP: there is no log file to open anew")
    reload()


# --- a daemon ------------------------------------------------------------------------------


class Launch:
    """The start of a daemon, as the operator's terminal sees it.

    The process that the operator started ends when the node serves or has failed, with status 0 or 1.  Until then
    warnings go to its stderr, too.  To be made before twistd forks.

    :param twistd: twistd's options, where the daemon finds the pipe to that process.
    """

    def __init__(self, twistd: Any) -> None:
        self._twistd = twistd
        self._terminal = os.fdopen(os.dup(2), "w", errors="backslashreplace")
        self._observer: ILogObserver = Level("warn").observer(self._terminal)
        self._pipe: int | None = None

    def begin(self) -> None:
        """The fork is done."""
        # twistd would tell of a success as soon as the services are started, before they listen.
        self._pipe = self._twistd.pop("statusPipe", None)
        globalLogPublisher.addObserver(self._observer)

    def succeeded(self) -> None:
        """The node serves."""
        self._end(b"0")

    def failed(self, error: BaseException) -> None:
        """It does not, and its reason is logged."""
        self._end(f"1 {type(error).__name__}: {error}".encode("ascii", "backslashreplace")[:_PIPE_BYTES_MAX])

    def _end(self, word: bytes) -> None:
        if self._terminal.closed:
            return
        globalLogPublisher.removeObserver(self._observer)
        self._terminal.close()
        if self._pipe is not None:
            os.write(self._pipe, word)
            os.close(self._pipe)


# --- the node ------------------------------------------------------------------------------


def set_aside() -> None:
    """Begin with Python's garbage collections, and take what is there when the node begins to run out of them.

    A full collection looks at every object. With those it takes some 50 ms, in which a master commits nothing.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)
    gc.enable()


@implementer(IObserver)
class NodeProcess(service.MultiService):
    """Holds the node: what an operator can mend is one line and exit status 1, not a traceback.

    When the node's disk is full it is closed, and another one takes its place as soon as there is room.  When its
    data turns out to be corrupt, another one takes its place at once and tries to repair it.

    :param pid_file: twistd's own, which twistd leaves behind when a process exits while it starts.
    :param written: the log; None leaves it to twistd.
    :param launch: of a daemon.
    :param level: of the log.
    :raises ConfigError, StoreError: there can be no such node.
    """

    def __init__(
        self,
        config: Config,
        reactor: Any,
        pid_file: Path | None,
        written: ILogObserver | None,
        launch: Launch | None,
        level: Level,
    ) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._config = config
        self._reactor = reactor
        self._supervisor = Supervisor(reactor)
        self._pid_file = pid_file
        self._written = written
        self._launch = launch
        self._level = level
        self._recent = RecentLines()
        self._recent_lines = level.only(self._recent)
        self._has_served = False
        self._closed: Deferred[None] = succeed(None)  # fires once a node that is being replaced has stopped
        self._node = self._make()
        self._node.setServiceParent(self)  # type: ignore[no-untyped-call]

    def _make(self) -> Service:
        node = Service(self._config, on_halt=self._halted)
        node.listening.addCallback(self._serves)
        node.reloaded = self._reloaded
        node.recent_log = self._recent.text
        return node

    def reload(self) -> None:
        """Have the node read its configuration again; if that cannot be used, all stays as it is."""
        try:
            self._node.reload()
        except ConfigError as error:
            log.error("the configuration from before stays: {error}", error=error)

    def _reloaded(self, config: Config) -> None:
        if (config.log.level, config.log.levels) != (self._config.log.level, self._config.log.levels):
            self._level.change(config.log.level, config.log.levels)
        self._config = config

    def setServiceParent(self, parent: Any) -> None:
        """Give twistd's application, which is the parent, the log that it is asked for."""
        if self._written is not None:
            parent.setComponent(ILogObserver, self._written)
        super().setServiceParent(parent)  # type: ignore[no-untyped-call]

    def privilegedStartService(self) -> None:
        """Start what needs the first user's rights."""
        if self._launch is not None:
            self._launch.begin()
        super().privilegedStartService()  # type: ignore[no-untyped-call]

    def startService(self) -> None:
        """Start the node.

        :raises SystemExit: for a configuration or data directory that cannot be used.
        """
        globalLogPublisher.addObserver(self._recent_lines)
        try:
            super().startService()  # type: ignore[no-untyped-call]
        except (ConfigError, StoreError) as error:
            log.critical("vbcast: {error}", error=error)
            self._tell_failure(error)
            if self._pid_file is not None:
                self._pid_file.unlink(missing_ok=True)
            raise SystemExit(1) from None
        self._supervisor.feed()
        self._node.observe(self)
        self._reactor.callWhenRunning(set_aside)

    def observe(self, event: Mapping[str, object]) -> None:
        """Ask the supervisor to wait while this node is away as announced."""
        if event["node_id"] != self._config.node_id:
            return
        if event["kind"] == "node_inactive":
            expected_s = cast(int, event["expected_ms"]) / 1000
            self._supervisor.expect_pause(silence_timeout_s(self._config.protocol, expected_s))
        elif event["kind"] == "node_normal":
            self._supervisor.expect_pause(0.0)

    def stopService(self) -> Deferred[None]:
        """Stop the node."""
        self._supervisor.tell("STOPPING=1")
        stopped: Deferred[None] = super().stopService()  # type: ignore[no-untyped-call]
        stopped.addCallback(lambda _: self._closed)
        return stopped.addBoth(self._forget)

    def _forget(self, result: Any) -> Any:
        globalLogPublisher.removeObserver(self._recent_lines)
        return result

    def _serves(self, result: None) -> None:
        self._has_served = True
        self._reactor.callWhenRunning(self._tell)  # by then signals are heeded

    def _tell(self) -> None:
        self._supervisor.tell("READY=1")
        if self._launch is not None:
            self._launch.succeeded()

    # --- when the node cannot go on ---------------------------------------------------------

    def _halted(self, error: BaseException) -> None:
        """The node must do nothing more, and has logged why."""
        if isinstance(error, DiskFull) and self._has_served:
            self._replace_node(self._go_on_with_room)
        elif isinstance(error, CorruptStore) and self._node.corruption is None and self.running:
            self._replace_node(partial(self._go_on_with_repair, error))
        else:
            self._end(error)

    def _replace_node(self, start_next: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if self._node.parent is not None:  # its store may fail too while it is being closed
            self._closed = self._node.disownServiceParent()  # type: ignore[no-untyped-call]
            Deferred.fromCoroutine(start_next()).addErrback(self._cannot_go_on)

    async def _go_on_with_repair(self, corruption: CorruptStore) -> None:
        await self._closed
        if self.running and not self._starts(corruption):
            await self._go_on_with_room()

    async def _go_on_with_room(self) -> None:
        """Start another node when the disk has room for it, unless the process is to end before."""
        await self._closed
        data_dir, missing = self._config.data_dir, Space.at(self._config.data_dir).missing
        log.warn(
            "this node goes on by itself when there is room: {missing} more must be free on the disk of {data_dir}",
            missing=about_size(missing),
            data_dir=str(data_dir),
        )
        while self.running:
            await deferLater(self._reactor, ROOM_S)
            if self.running and not Space.at(data_dir).missing and self._starts():
                return

    def _starts(self, corruption: CorruptStore | None = None) -> bool:
        """Start a new node in place of the one that was closed; False if its disk is full at once."""
        self._node = self._make()
        self._node.corruption = corruption
        gc.unfreeze()
        gc.collect()  # now what the former one had goes
        try:
            self._node.setServiceParent(self)  # type: ignore[no-untyped-call]
        except DiskFull:
            self._closed = self._node.disownServiceParent()  # type: ignore[no-untyped-call]
            return False
        self._node.observe(self)
        set_aside()
        return True

    def _cannot_go_on(self, failure: Failure) -> None:
        error = failure.value
        assert error is not None
        log.critical("node {node_id} stops: {reason}", node_id=self._config.node_id, reason=reason_of(error))
        self._end(error)

    def _end(self, error: BaseException) -> None:
        """End with status 1; the operator who has started a daemon hears why when that is done."""
        end_with_failure(self._reactor)
        self._tell_failure(error)

    def _tell_failure(self, error: BaseException) -> None:
        if self._launch is not None:
            atexit.register(self._launch.failed, error)
