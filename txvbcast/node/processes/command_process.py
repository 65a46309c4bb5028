"""Run the command of a hook or an action: pass it its input, enforce its limits, and collect its result."""

import os
import shutil
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO, Any, Final, override

import attrs
from twisted.logger import Logger

from txvbcast.config import Config
from txvbcast.config.addresses import reached_by
from txvbcast.config.units import format_duration, format_size
from txvbcast.node.processes.command_group import ProcessGroup
from txvbcast.runtime.children import caller_environb

log = Logger("txvbcast.node.command_process")

#: Time between SIGTERM and SIGKILL.
GRACE_S: Final = 5.0

#: Number of bytes kept from the end of a command's output.
PRINTED_BYTES_MAX: Final = 4096
#: Maximum output read per tick, so that a command with endless output blocks itself and not the node.
READ_BYTES_MAX: Final = 64 << 10

#: Longer environment variables are truncated, because the system limits their size.
VARIABLE_CHARS_MAX: Final = 4096
#: Variables from systemd that are meant only for the node.
_SYSTEMD_VARIABLES: Final = (b"NOTIFY_SOCKET", b"WATCHDOG_PID", b"WATCHDOG_USEC")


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


class CommandProcess(ProcessGroup):
    """The process group that runs one command.

    :param reactor: provides processes and timers.
    :param on_end: called once with the result, possibly before :meth:`start` returns.
    """

    def __init__(self, reactor: Any, command: CommandSpec, on_end: Callable[[ProcessResult], None]) -> None:
        super().__init__(reactor, command.words, log)
        self._command = command
        self._on_end = on_end
        self._printed = b""
        self._printed_bytes = 0
        self._read_bytes = 0  # since the last tick
        self._overdue = ""

    def start(self) -> None:
        """Start the command."""
        command = self._command
        try:
            # From a pipe, a command that outlives a crashed node would take a truncated input for the whole.
            with _anonymous_file() as stdin:
                stdin.write(command.stdin)
                stdin.seek(0)
                self._spawn(_environment(command.variables), stdin.fileno(), command.folder, command.lock)
        except (OSError, ValueError) as error:  # ValueError: the system encoding lacks a character
            self._on_end(ProcessResult(f"cannot start the command: {error}"))

    def end(self, why: str) -> None:
        """Terminate the command as if it had timed out, and report ``why`` as the problem."""
        if not self._overdue:
            self._overdue = why
            self.terminate(GRACE_S)

    # --- process events -----------------------------------------------------------------------

    @override
    def connectionMade(self) -> None:
        """Start the timeout."""
        super().connectionMade()
        self._set_timeout(self._command.timeout_s)

    @override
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

    def _awaits_output(self) -> bool:
        was_paused, self._read_bytes = self._is_paused, 0
        if was_paused:
            self._process.resumeProducing()
        return was_paused

    def _on_timeout(self) -> None:
        cause = ", because it left a child process running" if self.exit_text else ""
        self.end(f"timed out after {format_duration(self._command.timeout_s)}{cause}")

    def _on_finished(self, has_survived: bool) -> None:
        problem = self._overdue or ("" if self.exit_code == 0 else self.exit_text)
        if has_survived:
            problem += ", and is still running after SIGKILL"
        self._on_end(ProcessResult(problem, self._printed.decode("utf-8", "replace").strip(), self.exit_code))


def _anonymous_file() -> IO[bytes]:
    """Open an empty file without a name. It is kept in memory if the system supports that."""
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("stdin"), "w+b")
    return tempfile.TemporaryFile(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else None)


# --- environment ---------------------------------------------------------------------------------


def _environment(variables: Mapping[str, str]) -> dict[bytes, bytes]:
    """Return a command's environment: the inherited variables plus ``variables``.

    Inherited systemd and ``VBCAST_`` variables are removed, because they are meant for the node.
    """
    inherited = {
        name: value
        for name, value in caller_environb().items()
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
