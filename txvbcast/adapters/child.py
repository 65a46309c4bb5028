"""Run child processes for adapters, capture the end of their stderr, and terminate them reliably."""

import errno
import os
import shutil
from collections.abc import Callable, Sequence
from typing import Any, Final, override

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IPushProducer
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.adapters.polling import PlatformUnreachable
from txvbcast.node.processes.command_group import ProcessGroup
from txvbcast.runtime.children import caller_environb
from txvbcast.runtime.text import quote_output

log = Logger()

#: Number of trailing bytes of stderr that are kept, so that a process's last error line can be reported.
ERRORS_BYTES_MAX: Final = 4096

#: Seconds to keep reading a process's pipes after it has exited, since its children may hold them open. Also the time
#: between SIGTERM and SIGKILL for those children.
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
        return quote_output(self.description, self.last_error_line)


def check_program(program: str) -> None:
    """Check that ``program`` can be found and is executable. This may wait for a disk.

    :raises PlatformUnreachable: it cannot be run.
    """
    if shutil.which(program) is None:
        code = errno.EACCES if shutil.which(program, os.F_OK) else errno.ENOENT
        raise PlatformUnreachable(f"{program!r} cannot be run: {os.strerror(code)}")


class ChildProcess(ProcessGroup):
    """A program run by an adapter. Processes that it leaves behind are terminated.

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
        super().__init__(reactor, argv, log)
        self._on_output = on_output
        self._on_full = on_full
        self._errors = b""
        self._is_paused = False
        self._is_closed = False
        self._exit: ExitStatus | None = None
        self._waiting: list[Deferred[ExitStatus]] = []

    def start(self) -> None:
        """Spawn the process.

        A missing program is reported only through the exit status; see :func:`check_program`.

        :raises PlatformUnreachable: no process can be created.
        """
        program = self._words[0]
        try:
            self._spawn(caller_environb())
        except OSError as error:
            raise PlatformUnreachable(f"{program!r} cannot be run: {error.strerror}") from error

    def ended(self) -> Deferred[ExitStatus]:
        """Return a Deferred that fires once all processes have exited and their output has been read.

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
        """Terminate the process group, and return :meth:`ended`."""
        self.terminate(grace_s)
        return self.ended()

    def kill(self) -> None:
        """Kill the process group immediately and stop reading its output."""
        super().kill()
        self._close()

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
        if not self._is_closed:
            self._is_closed = True  # Twisted must not resume reading a pipe that it is about to close
            self._process.loseConnection()

    @override
    def connectionMade(self) -> None:
        super().connectionMade()
        self._process.registerProducer(_PipeFullNotifier(self._on_full), streaming=True)

    @override
    def outReceived(self, data: bytes) -> None:
        self._on_output(data)

    @override
    def errReceived(self, data: bytes) -> None:
        self._errors = (self._errors + data)[-ERRORS_BYTES_MAX:]

    @override
    def processExited(self, reason: Failure) -> None:
        """Handle the process's exit by waiting briefly for its remaining output.

        The wait has a timeout, because other processes may hold the pipes open.
        """
        super().processExited(reason)
        if self._last_signal is None:
            self._set_timeout(LINGER_S)

    @override
    def processEnded(self, reason: Failure) -> None:
        super().processEnded(reason)
        self.terminate(LINGER_S)

    def _awaits_output(self) -> bool:
        if self._last_signal is not None:
            return False
        if self._is_paused:
            self._set_timeout(LINGER_S)  # the remaining output is read at the adapter's pace
        return True

    def _on_timeout(self) -> None:
        self._close()
        self.terminate(LINGER_S)

    def _on_finished(self, has_survived: bool) -> None:
        self._is_closed = True
        lines = self._errors.decode("utf-8", "replace").split("\n")
        last_line = next((line.strip() for line in reversed(lines) if line.strip()), "")
        self._exit = ExitStatus(self.exit_code, self.exit_text or "it could not be killed", last_line)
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
