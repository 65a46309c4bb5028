"""Run child processes for adapters, capture the end of their stderr, and terminate them reliably."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.error import ProcessTerminated
from twisted.internet.interfaces import IDelayedCall, IPushProducer
from twisted.internet.protocol import ProcessProtocol
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.adapters.polling import PlatformUnreachable

log = Logger()

#: Number of trailing bytes of stderr that are kept, so that a process's last error line can be reported.
ERRORS_BYTES_MAX: Final = 4096

#: Seconds to keep reading a process's pipes after it has exited, since its children may hold them open. Also the time
#: to wait for a killed process, so that an unkillable process cannot block the node.
LINGER_S: Final = 2.0


@attrs.frozen
class ExitStatus:
    """The result of a child process.

    :ivar code: the exit code, or None if the process was killed by a signal or could not be killed.
    :ivar description: a human-readable description of the exit.
    :ivar last_error_line: the last non-empty line of stderr, or an empty string.
    """

    code: int | None
    description: str
    last_error_line: str

    def __str__(self) -> str:
        return f"{self.description}: {self.last_error_line}" if self.last_error_line else self.description


class ChildProcess(ProcessProtocol):
    """A child process run by an adapter.

    :param reactor: the reactor that spawns the process and provides timers.
    :param argv: the program, looked up in ``PATH``, and its arguments.
    :param on_output: called with each chunk of stdout as it arrives.
    :param on_full: called when the stdin buffer is full, because the process is not reading it.
    """

    def __init__(
        self,
        reactor: Any,
        argv: Sequence[str],
        on_output: Callable[[bytes], None],
        on_full: Callable[[], None] = lambda: None,
    ) -> None:
        self._reactor = reactor
        self._argv = list(argv)
        self._on_output = on_output
        self._on_full = on_full
        self._errors = b""
        self._process: Any = None
        self._is_running = False
        self._is_paused = False
        self._is_closed = False
        self._exit: ExitStatus | None = None
        self._waiting: list[Deferred[ExitStatus]] = []
        self._timers: list[IDelayedCall] = []

    def start(self) -> None:
        """Spawn the process.

        :raises PlatformUnreachable: the program cannot be run.
        """
        try:
            self._reactor.spawnProcess(self, self._argv[0], self._argv, env=None)
        except OSError as error:
            raise PlatformUnreachable(f"{self._argv[0]!r} cannot be run: {error.strerror}") from error

    def ended(self) -> Deferred[ExitStatus]:
        """Return a Deferred that fires once the process has exited and all its output has been read.

        The Deferred fails only if it is cancelled, which also kills the process.
        """
        if self._exit is not None:
            already: Deferred[ExitStatus] = Deferred()
            already.callback(self._exit)
            return already
        waiting: Deferred[ExitStatus] = Deferred(self._cancel)
        self._waiting.append(waiting)
        return waiting

    def _cancel(self, waiting: Deferred[ExitStatus]) -> None:
        self._waiting.remove(waiting)
        self.kill()

    def stop(self, grace_s: float) -> Deferred[ExitStatus]:
        """Send SIGTERM, followed by SIGKILL if the process is still running after ``grace_s`` seconds."""
        ended = self.ended()
        if self._exit is None:
            self._signal("TERM")
            self._timers.append(self._reactor.callLater(grace_s, self.kill))
        return ended

    def kill(self) -> None:
        """Kill the process immediately and stop reading its output."""
        if self._exit is None:
            self._signal("KILL")
            self._close()
            self._timers.append(self._reactor.callLater(LINGER_S, self._on_end, None, "it could not be killed"))

    def write(self, line: bytes) -> None:
        """Write to the process's stdin. The data is dropped if stdin is closed."""
        self._process.write(line)

    def pause(self) -> None:
        """Pause reading the process's output."""
        if not self._is_closed:
            self._process.pauseProducing()
            self._is_paused = True

    def resume(self) -> None:
        """Resume reading the process's output."""
        if not self._is_closed:
            self._is_paused = False
            self._process.resumeProducing()

    def _close(self) -> None:
        self._is_closed = True  # Twisted must not resume reading a pipe that it is about to close
        self._process.loseConnection()

    def _signal(self, name: str) -> None:
        if not self._is_running:
            return
        try:
            self._process.signalProcess(name)
        except PermissionError as error:  # it runs as another user, for example through sudo
            log.warn("failed to terminate {program}: {error}", program=self._argv[0], error=error)

    def connectionMade(self) -> None:
        self._process = self.transport
        self._process.registerProducer(_PipeFullNotifier(self._on_full), streaming=True)
        self._is_running = True

    def outReceived(self, data: bytes) -> None:
        self._on_output(data)

    def errReceived(self, data: bytes) -> None:
        self._errors = (self._errors + data)[-ERRORS_BYTES_MAX:]

    def processExited(self, reason: Failure) -> None:
        """Handle the process's exit by waiting briefly for its remaining output.

        The wait has a timeout, because other processes may hold the pipes open.
        """
        self._is_running = False
        self._wait_for_rest()

    def _wait_for_rest(self) -> None:
        self._timers.append(self._reactor.callLater(LINGER_S, self._wait_for_rest if self._is_paused else self._close))

    def processEnded(self, reason: Failure) -> None:
        # txvbcast.api.http.redaction matches this wording, to keep stderr out of support bundles.
        if not isinstance(reason.value, ProcessTerminated):
            self._on_end(0, "exited with code 0")
        elif reason.value.signal is not None:
            self._on_end(None, f"terminated by signal {reason.value.signal}")
        else:
            self._on_end(reason.value.exitCode, f"exited with code {reason.value.exitCode}")

    def _on_end(self, code: int | None, description: str) -> None:
        for timer in self._timers:
            if timer.active():
                timer.cancel()
        if self._exit is not None:
            return  # the process exited after it had been reported as unkillable
        lines = self._errors.decode("utf-8", "replace").split("\n")
        self._exit = ExitStatus(code, description, next((line.strip() for line in reversed(lines) if line.strip()), ""))
        waiting, self._waiting = self._waiting, []
        for each in waiting:
            each.callback(self._exit)


@implementer(IPushProducer)
class _PipeFullNotifier:
    """A producer that exists only to be notified by Twisted when the stdin pipe is full."""

    def __init__(self, on_full: Callable[[], None]) -> None:
        self.pauseProducing = on_full

    def resumeProducing(self) -> None: ...

    def stopProducing(self) -> None: ...
