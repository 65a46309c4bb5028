"""One run of a hook's command: what it is told, how long it may take, and how it ended."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import attrs
from twisted.internet.error import ProcessExitedAlready, ProcessTerminated
from twisted.internet.process import reapAllProcesses
from twisted.internet.protocol import ProcessProtocol
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.config import HookConfig
from txvbcast.config.units import format_duration

log = Logger()

#: From SIGTERM to SIGKILL.
GRACE_S: Final = 5.0
#: A command that is killed is waited for so long: one that cannot be killed must not hold up the others.
KILLED_S: Final = 2.0
#: How often a command that runs is looked at.
TICK_S: Final = 0.1

#: So much of the end of what a command prints is kept.
PRINTED_BYTES_MAX: Final = 4096
#: No more is read of it in a tick: a command that prints without end then waits, and not the node.
READ_BYTES_MAX: Final = 64 << 10

#: A longer text is cut in an environment variable, for which the system has a limit.
VARIABLE_CHARS_MAX: Final = 4096
#: What systemd says to the node alone.
_TO_THE_NODE: Final = (b"NOTIFY_SOCKET", b"WATCHDOG_PID", b"WATCHDOG_USEC")

_LAUNCHER: Final = Path(__file__).with_name("hook_launcher.py")


@attrs.frozen
class HookResult:
    """How a run ended.

    :ivar problem: empty if it went well; printed: the end of what it has printed.
    """

    problem: str
    printed: str = ""


class HookProcess(ProcessProtocol):
    """A command at work on one event.

    It is over when no process of its group is left.  Time in which the node itself stood still does not count, but for
    a tick.

    :param reactor: processes and timers.
    :param event: what the command is told.
    :param variables: environment variables besides those of the event.
    :param on_end: called once, perhaps before :meth:`start` returns.
    """

    def __init__(
        self,
        reactor: Any,
        config: HookConfig,
        event: Mapping[str, object],
        variables: Mapping[str, str],
        on_end: Callable[[HookResult], None],
    ) -> None:
        self._reactor = reactor
        self._config = config
        self._event = event
        self._variables = variables
        self._on_end = on_end
        self._process: Any = None
        self._group = 0
        self._printed = b""
        self._read_bytes = 0
        self._exit: str | None = None  # of the command's first process; empty if that went well
        self._overdue = ""
        self._left_s = config.timeout_s
        self._measures = iter((("TERM", GRACE_S), ("KILL", KILLED_S)))
        self._ticks = LoopingCall(self._tick)
        self._ticks.clock = reactor

    def start(self) -> None:
        """Run it."""
        # With a folder or a user of its own Twisted would fork, which takes 20 ms in a node of 500 MB.
        words = [sys.executable, "-I", "-S", str(_LAUNCHER), str(self._config.folder), *self._config.command]
        environment = _environment({**_told(self._event), **self._variables})
        try:
            self._reactor.spawnProcess(self, words[0], words, environment)
        except (OSError, ValueError) as error:  # the second: the system's encoding lacks a character
            self._on_end(HookResult(f"it cannot be started: {error}"))

    def end(self, why: str) -> None:
        """Have it end, as if its time were over."""
        if not self._overdue:
            self._overdue = why
            self._press()

    # --- what the process does ---------------------------------------------------------------

    def connectionMade(self) -> None:
        """It runs."""
        self._process = self.transport
        self._group = self._process.pid
        self._process.write(f"{_json(self._event)}\n".encode())
        self._process.closeStdin()
        self._ticks.start(TICK_S, now=False)

    def childDataReceived(self, childFD: int, data: bytes) -> None:
        """It has printed something."""
        self._printed = (self._printed + data)[-PRINTED_BYTES_MAX:]
        self._read_bytes += len(data)
        if self._is_paused:
            self._process.pauseProducing()

    @property
    def _is_paused(self) -> bool:
        return self._read_bytes >= READ_BYTES_MAX

    def processExited(self, reason: Failure) -> None:
        """The first process has ended; others of its group may go on, and what it has printed is perhaps not read."""
        self._exit = _how(reason.value)
        if self._ticks.running:
            self._ticks.reset()

    def processEnded(self, reason: Failure) -> None:
        """And all that was printed is read."""
        if self._ticks.running and self._is_over():
            self._finish()

    # --- its end -------------------------------------------------------------------------------

    def _tick(self) -> None:
        was_paused, self._read_bytes = self._is_paused, 0
        if was_paused:
            self._process.resumeProducing()
        elif self._is_over():  # though somebody outside of the group has its pipes
            self._finish()
            return
        self._left_s -= TICK_S
        if self._left_s <= 0:
            self._overdue = self._overdue or f"it had not ended after {format_duration(self._config.timeout_s)}"
            self._press()
        reapAllProcesses()  # a program that contains the node may leave the reactor without SIGCHLD

    def _is_over(self) -> bool:
        return self._exit is not None and _is_empty(self._group)

    def _press(self) -> None:
        """Take the next measure to end it."""
        name, self._left_s = next(self._measures, ("", 0.0))
        if name:
            self._signal(name)
        else:
            self._overdue += ", and is still there after SIGKILL"
            self._finish()

    def _signal(self, name: str) -> None:
        try:
            os.killpg(self._group, getattr(signal, f"SIG{name}"))
        except ProcessLookupError:
            with contextlib.suppress(ProcessExitedAlready):
                self._process.signalProcess(name)  # it has no group of its own yet
        except PermissionError as error:  # it runs as somebody else, by sudo for example
            log.warn("{program} cannot be ended: {error}", program=self._config.command[0], error=error)

    def _finish(self) -> None:
        self._ticks.stop()
        self._process.loseConnection()
        printed = self._printed.decode("utf-8", "replace").strip()
        self._on_end(HookResult(self._overdue or self._exit or "", printed))


def _how(error: BaseException | None) -> str:
    if not isinstance(error, ProcessTerminated):
        return ""
    if error.signal is not None:
        return f"it was ended by signal {error.signal}"
    return f"it ended with exit code {error.exitCode}"


def _is_empty(group: int) -> bool:
    """Whether no process is left of a group whose first one was waited for."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-group, os.WNOHANG)[0]:  # the first process of a container inherits those whose parents end
            pass
    with contextlib.suppress(PermissionError):  # somebody else's are there all the same
        try:
            os.killpg(group, 0)
        except ProcessLookupError:
            return True
    return False


# --- its environment -----------------------------------------------------------------------------


def _told(event: Mapping[str, object]) -> dict[str, str]:
    """The event as variables: texts as they are, all else as in JSON."""
    named = {"event" if name == "kind" else name: value for name, value in event.items()}
    return {f"VBCAST_{name.upper()}": _text(value) for name, value in named.items()}


def _text(value: object) -> str:
    if value is None:
        return ""
    return value if isinstance(value, str) else _json(value)


def _json(value: object) -> str:
    return json.dumps(value, default=str)


def _environment(variables: Mapping[str, str]) -> dict[bytes, bytes]:
    """``variables``, and of this process's own those that are not meant for a node."""
    inherited = {
        name: value
        for name, value in os.environb.items()
        if name not in _TO_THE_NODE and not name.startswith(b"VBCAST_")
    }
    told = {
        name.encode(): value[:VARIABLE_CHARS_MAX].replace("\0", "\N{REPLACEMENT CHARACTER}").encode(errors="replace")
        for name, value in variables.items()
    }
    return {**inherited, **told}
