"""The process of the node under test."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final

from txvbcast.conformance.loop import Loop, Violation
from txvbcast.conformance.target import PLACEHOLDER
from txvbcast.conformance.transcript import printable
from txvbcast.runtime.children import caller_environ

#: How much of the end of the node's output is kept.
OUTPUT_BYTES_MAX: Final = 16 << 10
_READ_BYTES: Final = 1 << 20

# The leader of the node's process group. Its input closes when the suite's process ends, even by SIGKILL, and it then
# kills the group. It prints a line once it is immune to the signals that a case sends to the group.
_WATCHDOG: Final = ("/bin/sh", "-c", "trap '' HUP INT TERM; echo; read line; kill -s KILL 0")


class NodeProcess:
    """The program under test, which runs in its own process group. An exit that the case did not expect fails it."""

    def __init__(self, loop: Loop, command: Sequence[str], config: Path) -> None:
        self._loop = loop
        self._command = [argument.replace(PLACEHOLDER, str(config)) for argument in command]
        self._output = bytearray()
        self._watchdog: subprocess.Popen[bytes] | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._may_exit = False
        loop.tickers.append(self._check_running)

    @property
    def output(self) -> str:
        """The end of what the node has written to standard output and standard error, as printable text."""
        return printable(self._output.decode(errors="backslashreplace").expandtabs())

    def spawn(self) -> None:
        """Start the program, without waiting for it to listen.

        :raises Violation: if the program cannot be executed.
        """
        self.kill()
        self._may_exit = False
        self._watchdog = subprocess.Popen(_WATCHDOG, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0)
        assert self._watchdog.stdout is not None
        self._watchdog.stdout.readline()
        try:
            self._process = subprocess.Popen(
                self._command,
                env=caller_environ(),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                process_group=self._watchdog.pid,
            )
        except OSError as error:
            raise Violation(f"cannot run {self._command[0]}: {error.strerror}") from None
        pipe = self._process.stdout
        assert pipe is not None
        os.set_blocking(pipe.fileno(), False)
        self._loop.watch(pipe, lambda: self._read(pipe))
        self._loop.transcript.note("started the node")

    def kill(self) -> None:
        """Kill the node and all other processes in its group, as in a crash."""
        if self._watchdog is None:
            return
        self._signal(signal.SIGKILL)
        if self._process is not None:
            self._process.kill()  # in case it has left the group
            self._process.wait()
            assert self._process.stdout is not None
            self._read(self._process.stdout)
            self._loop.discard(self._process.stdout)
        self._watchdog.communicate()
        self._watchdog = self._process = None

    def terminate(self) -> None:
        """Ask the node to shut down cleanly with SIGTERM, without waiting for it."""
        self.allow_exit()
        self._signal(signal.SIGTERM)

    def freeze(self) -> None:
        """Pause the node with SIGSTOP, as a hypervisor would."""
        assert self._watchdog is not None
        self._signal(signal.SIGSTOP)
        os.kill(self._watchdog.pid, signal.SIGCONT)

    def thaw(self) -> None:
        """Let a frozen node continue."""
        self._signal(signal.SIGCONT)

    def allow_exit(self) -> None:
        """Do not fail the case if the node exits from now on."""
        self._may_exit = True

    def expect_exit(self) -> int:
        """Wait until the node exits, and return its exit status."""
        process = self._process
        assert process is not None
        self.allow_exit()
        self._loop.wait_until("the node to exit", lambda: process.poll() is not None)
        return process.returncode

    def _signal(self, number: signal.Signals) -> None:
        assert self._watchdog is not None
        self._loop.transcript.note(f"sent {number.name} to the node")
        with contextlib.suppress(ProcessLookupError, PermissionError):  # the group has only zombies left
            os.killpg(self._watchdog.pid, number)

    def _read(self, pipe: IO[bytes]) -> None:
        if pipe.closed:
            return
        with contextlib.suppress(BlockingIOError):
            data = os.read(pipe.fileno(), _READ_BYTES)
            self._output += data
            del self._output[:-OUTPUT_BYTES_MAX]
            if not data:
                self._loop.discard(pipe)

    def _check_running(self) -> None:
        if self._process is None or self._may_exit or (status := self._process.poll()) is None:
            return
        self.kill()
        raise Violation(f"the node exited with status {status}" if status >= 0 else f"signal {-status} ended the node")
