"""Supervise the program of a hook, an action or an adapter, together with all processes that it starts."""

import contextlib
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, override

from twisted.internet.error import ProcessExitedAlready
from twisted.internet.process import reapAllProcesses
from twisted.internet.protocol import ProcessProtocol
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.node.processes.command_launcher import saved_locale

#: Time to wait after SIGKILL, so that an unkillable program does not block the node.
KILLED_S: Final = 2.0
#: Interval at which a process group is checked while a time limit runs.
TICK_S: Final = 0.1

_LAUNCHER: Final = Path(__file__).with_name("command_launcher.py")


class ProcessGroup(ProcessProtocol):
    """A program that runs in its own process group, and is finished when that group is empty.

    Subclasses handle input and output. Time limits are counted in timer ticks, so that a pause of the whole VM does
    not use them up.

    :param reactor: provides processes and timers.
    :param words: the program, looked up in ``PATH``, and its arguments.
    :ivar exit_text: how the main process has ended; empty while it runs.
    :ivar exit_code: its exit code; None while it runs, or if a signal has terminated it.
    """

    def __init__(self, reactor: Any, words: Sequence[str], log: Logger) -> None:
        self.exit_text = ""
        self.exit_code: int | None = None
        self._reactor = reactor
        self._words = words
        self._log = log
        self._process: Any = None
        self._group = 0  # 0 again once the group was seen empty, because its ID can then be reused
        self._last_signal: signal.Signals | None = None
        self._is_finished = False
        self._left_s = 0.0
        self._ticks = LoopingCall(self._tick)
        self._ticks.clock = reactor

    def _spawn(
        self,
        environment: Mapping[bytes, bytes],
        stdin: int | str = "w",
        folder: Path | None = None,
        lock: Path | None = None,
    ) -> None:
        """Start the program. For ``folder`` and ``lock``, see :func:`txvbcast.node.processes.command_launcher.main`.

        :param stdin: a file descriptor, or ``w`` for a pipe.
        """
        # Given a working directory or a user, Twisted would fork, which takes 20 ms in a 500 MB node.
        words = [sys.executable, "-I", "-S", str(_LAUNCHER), str(folder or ""), str(lock or ""), *self._words]
        variables = {**environment, **saved_locale(environment.get(b"LC_CTYPE"))}
        self._reactor.spawnProcess(self, words[0], words, variables, childFDs={0: stdin, 1: "r", 2: "r"})

    def terminate(self, grace_s: float) -> None:
        """Send SIGTERM to the group, and SIGKILL after ``grace_s`` seconds, unless it is already being terminated."""
        if self._last_signal is None:
            self._signal(signal.SIGTERM, grace_s)

    def kill(self) -> None:
        """Send SIGKILL to the group."""
        if self._last_signal is not signal.SIGKILL:
            self._signal(signal.SIGKILL, KILLED_S)

    # --- for subclasses ---

    def _set_timeout(self, timeout_s: float) -> None:
        self._left_s = timeout_s
        if not self._ticks.running:
            self._ticks.start(TICK_S, now=False)

    def _awaits_output(self) -> bool:
        """Return whether to keep reading the pipes even if the group is empty. Called once per tick."""
        raise NotImplementedError

    def _on_timeout(self) -> None:
        """Handle the expiry of the timeout, while the group is not being terminated yet."""
        raise NotImplementedError

    def _on_finished(self, has_survived: bool) -> None:
        """Report the result. Called once, also if a process has survived SIGKILL."""
        raise NotImplementedError

    # --- process events ---

    @override
    def connectionMade(self) -> None:
        """Record the ID of the process group."""
        self._process = self.transport
        self._group = self._process.pid

    @override
    def processExited(self, reason: Failure) -> None:
        """Record how the main process has ended. Its children may still run, and output may be unread."""
        ended: Any = reason.value
        self.exit_code = ended.exitCode
        self.exit_text = (
            f"terminated by signal {ended.signal}" if ended.signal else f"exited with code {ended.exitCode}"
        )
        if self._ticks.running:
            self._ticks.reset()

    @override
    def processEnded(self, reason: Failure) -> None:
        """Finish if the process group is empty, now that all output has been read."""
        if not self._is_finished and self._is_empty():
            self._finish()

    # --- termination ---

    def _tick(self) -> None:
        is_empty = self._is_empty()
        if not self._awaits_output() and is_empty:  # even if a process outside the group still holds the pipes
            self._finish()
            return
        self._left_s -= TICK_S
        if self._left_s <= 0:
            if self._last_signal is None:
                self._on_timeout()
            elif self._last_signal is signal.SIGTERM:
                self.kill()
            else:
                self._finish(has_survived=True)
        reapAllProcesses()  # an embedding application may run the reactor without a SIGCHLD handler

    def _is_empty(self) -> bool:
        if self._group and self.exit_text and not _has_processes(self._group):
            self._group = 0
        return not self._group

    def _signal(self, number: signal.Signals, wait_s: float) -> None:
        if self._is_finished:
            return
        self._last_signal = number
        self._set_timeout(wait_s)
        try:
            if self._group:
                os.killpg(self._group, number)
        except ProcessLookupError:
            with contextlib.suppress(ProcessExitedAlready):
                self._process.signalProcess(number)  # the process has not created its group yet
        except PermissionError as error:  # it runs as another user, for example through sudo
            self._log.warn("cannot terminate {program}: {error}", program=self._words[0], error=error)

    def _finish(self, has_survived: bool = False) -> None:
        self._is_finished = True
        if self._ticks.running:
            self._ticks.stop()
        self._process.loseConnection()
        self._on_finished(has_survived)


def _has_processes(group: int) -> bool:
    """Return whether a process group has any process left, given that its first process has been reaped."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-group, os.WNOHANG)[0]:  # as PID 1 of a container, the node inherits orphans
            pass
    with contextlib.suppress(PermissionError):  # the group has processes of another user
        try:
            os.killpg(group, 0)
        except ProcessLookupError:
            return False
    return True
