"""Run the command of a hook or an action: pass it its input, enforce its limits, and collect its result."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO, Any, Final

import attrs
from twisted.internet.error import ProcessExitedAlready, ProcessTerminated
from twisted.internet.process import reapAllProcesses
from twisted.internet.protocol import ProcessProtocol
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.config import Config
from txvbcast.config.addresses import reached_by
from txvbcast.config.units import format_duration, format_size

log = Logger()

#: Time between SIGTERM and SIGKILL.
GRACE_S: Final = 5.0
#: Time to wait after SIGKILL, so that an unkillable command does not block later ones.
KILLED_S: Final = 2.0
#: Interval at which a running command is checked.
TICK_S: Final = 0.1

#: Number of bytes kept from the end of a command's output.
PRINTED_BYTES_MAX: Final = 4096
#: Maximum output read per tick, so that a command with endless output blocks itself and not the node.
READ_BYTES_MAX: Final = 64 << 10

#: Longer environment variables are truncated, because the system limits their size.
VARIABLE_CHARS_MAX: Final = 4096
#: Variables from systemd that are meant only for the node.
_SYSTEMD_VARIABLES: Final = (b"NOTIFY_SOCKET", b"WATCHDOG_PID", b"WATCHDOG_USEC")

_LAUNCHER: Final = Path(__file__).with_name("command_launcher.py")


@attrs.frozen
class CommandSpec:
    """A command to run.

    :ivar words: the program and its arguments.
    :ivar folder: the working directory.
    :ivar stdin: its standard input.
    :ivar variables: environment variables in addition to the inherited ones.
    :ivar output_bytes_max: the command is terminated if it prints more; None means no limit.
    :ivar lock: a file that the command locks while it runs. If a command that a crashed node has left running still
        holds the lock, that command is killed first.
    """

    words: tuple[str, ...]
    folder: Path
    timeout_s: float
    stdin: bytes
    variables: Mapping[str, str]
    output_bytes_max: int | None = None
    lock: Path | None = None


@attrs.frozen
class ProcessResult:
    """The result of running a command.

    :ivar problem: why the command failed, or an empty string if it succeeded.
    :ivar printed: the end of its output.
    :ivar exit_status: the main process's exit status; None if it was not started, or was terminated by a signal.
    """

    problem: str
    printed: str = ""
    exit_status: int | None = None


class CommandProcess(ProcessProtocol):
    """The child process that runs one command.

    The command is finished when its process group is empty. The timeout is counted in timer ticks, so that a pause of
    the whole VM does not use it up.

    :param reactor: provides processes and timers.
    :param on_end: called once with the result, possibly before :meth:`start` returns.
    """

    def __init__(self, reactor: Any, command: CommandSpec, on_end: Callable[[ProcessResult], None]) -> None:
        self._reactor = reactor
        self._command = command
        self._on_end = on_end
        self._process: Any = None
        self._group = 0
        self._printed = b""
        self._printed_bytes = 0
        self._read_bytes = 0  # since the last tick
        self._exit: str | None = None  # how the first process failed; empty if it succeeded
        self._exit_status: int | None = None
        self._overdue = ""
        self._left_s = command.timeout_s
        self._signals = iter((("TERM", GRACE_S), ("KILL", KILLED_S)))
        self._ticks = LoopingCall(self._tick)
        self._ticks.clock = reactor

    def start(self) -> None:
        """Start the command."""
        command = self._command
        # Given a working directory or a user, Twisted would fork, which takes 20 ms in a 500 MB node.
        launcher = [sys.executable, "-I", "-S", str(_LAUNCHER), str(command.folder), str(command.lock or "")]
        try:
            # From a pipe, a command that outlives a crashed node would take a truncated input for the whole.
            with _anonymous_file() as stdin:
                stdin.write(command.stdin)
                stdin.seek(0)
                words, files = [*launcher, *command.words], {0: stdin.fileno(), 1: "r", 2: "r"}
                self._reactor.spawnProcess(self, words[0], words, _environment(command.variables), childFDs=files)
        except (OSError, ValueError) as error:  # ValueError: the system encoding lacks a character
            self._on_end(ProcessResult(f"cannot start the command: {error}"))

    def end(self, why: str) -> None:
        """Terminate the command as if it had timed out, and report ``why`` as the problem."""
        if not self._overdue:
            self._overdue = why
            self._escalate()

    # --- process events -----------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Start the timeout."""
        self._process = self.transport
        self._group = self._process.pid
        self._ticks.start(TICK_S, now=False)

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        """Keep the tail of the command's output, and pause reading if the output exceeds the rate limit."""
        self._printed = (self._printed + data)[-PRINTED_BYTES_MAX:]
        self._read_bytes += len(data)
        self._printed_bytes += len(data)
        limit = self._command.output_bytes_max
        if limit is not None and self._printed_bytes > limit:
            self.end(f"printed more than {format_size(limit)}")
        if self._is_paused:
            self._process.pauseProducing()

    @property
    def _is_paused(self) -> bool:
        return self._read_bytes >= READ_BYTES_MAX

    def processExited(self, reason: Failure) -> None:
        """Record the exit status of the command's main process.

        Its children may still run, and output may be unread.
        """
        self._exit = _describe_exit(reason.value)
        self._exit_status = getattr(reason.value, "exitCode", None)
        if self._ticks.running:
            self._ticks.reset()

    def processEnded(self, reason: Failure) -> None:
        """Finish if the process group is empty, now that all output has been read."""
        if self._ticks.running and self._is_over():
            self._finish()

    # --- termination ---------------------------------------------------------------------------

    def _tick(self) -> None:
        was_paused, self._read_bytes = self._is_paused, 0
        if was_paused:
            self._process.resumeProducing()
        elif self._is_over():  # even if a process outside the group still holds the pipes
            self._finish()
            return
        self._left_s -= TICK_S
        if self._left_s <= 0:
            cause = "" if self._exit is None else ", because it left a child process running"
            self._overdue = self._overdue or f"timed out after {format_duration(self._command.timeout_s)}{cause}"
            self._escalate()
        reapAllProcesses()  # an embedding application may run the reactor without a SIGCHLD handler

    def _is_over(self) -> bool:
        return self._exit is not None and _is_empty(self._group)

    def _escalate(self) -> None:
        """Send the next signal (SIGTERM, then SIGKILL), or give up waiting after the last one."""
        name, self._left_s = next(self._signals, ("", 0.0))
        if name:
            self._signal(name)
        else:
            self._overdue += ", and is still running after SIGKILL"
            self._finish()

    def _signal(self, name: str) -> None:
        try:
            os.killpg(self._group, getattr(signal, f"SIG{name}"))
        except ProcessLookupError:
            with contextlib.suppress(ProcessExitedAlready):
                self._process.signalProcess(name)  # the process has not created its group yet
        except PermissionError as error:  # it runs as another user, for example through sudo
            log.warn("cannot terminate {program}: {error}", program=self._command.words[0], error=error)

    def _finish(self) -> None:
        self._ticks.stop()
        self._process.loseConnection()
        printed = self._printed.decode("utf-8", "replace").strip()
        self._on_end(ProcessResult(self._overdue or self._exit or "", printed, self._exit_status))


def _anonymous_file() -> IO[bytes]:
    """Open an empty file without a name. It is kept in memory if this build of Python supports that."""
    return open(os.memfd_create("stdin"), "w+b") if hasattr(os, "memfd_create") else tempfile.TemporaryFile()


def _describe_exit(error: BaseException | None) -> str:
    if not isinstance(error, ProcessTerminated):
        return ""
    if error.signal is not None:
        return f"terminated by signal {error.signal}"
    return f"exited with code {error.exitCode}"


def _is_empty(group: int) -> bool:
    """Return whether a process group is empty, given that its first process has been reaped."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-group, os.WNOHANG)[0]:  # as PID 1 of a container, the node inherits orphans
            pass
    with contextlib.suppress(PermissionError):  # the group has processes of another user
        try:
            os.killpg(group, 0)
        except ProcessLookupError:
            return True
    return False


# --- environment ---------------------------------------------------------------------------------


def _environment(variables: Mapping[str, str]) -> dict[bytes, bytes]:
    """Return a command's environment: the inherited variables plus ``variables``.

    Inherited systemd and ``VBCAST_`` variables are removed, because they are meant for the node.
    """
    inherited = {
        name: value
        for name, value in os.environb.items()
        if name not in _SYSTEMD_VARIABLES and not name.startswith(b"VBCAST_")
    }
    added = {
        name.encode(): value[:VARIABLE_CHARS_MAX].replace("\0", "\N{REPLACEMENT CHARACTER}").encode(errors="replace")
        for name, value in variables.items()
    }
    return {**inherited, **added}


def program_problem(program: str, folder: Path) -> str:
    """Return why ``program`` cannot be run in ``folder``, or an empty string if no problem is apparent."""
    if "/" not in program:
        return "" if shutil.which(program) else f"program {program!r} not found in PATH"
    path = os.path.join(folder, program)
    if not os.path.exists(path):
        return f"program {path!r} does not exist"
    is_program = os.path.isfile(path) and os.access(path, os.X_OK)
    return "" if is_program else f"{path!r} is not an executable file"


def node_variables(config: Config) -> dict[str, str]:
    """Return the environment variable that makes ``vbcast`` in a command contact this node."""
    loopback = "::1" if ":" in config.listen.http.host else "127.0.0.1"
    return {"VBCAST_NODE": reached_by(str(config.listen.http), loopback)}
