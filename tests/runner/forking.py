"""The client of the fork server, which starts Python processes without repeating their imports."""

import atexit
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Final

import attrs

from tests import ROOT

#: The modules that every node imports. None of them may use the reactor that it finds at import time.
NODE_MODULES: Final = (
    "cryptography.hazmat.backends.openssl",
    "twisted.application.app",
    "twisted.internet.default",
    "txvbcast.tap",
    "txvbcast.daemon.process",
    "txvbcast.api.http.app:HttpApi.routes.app",  # built on first use, with Klein
)
#: The modules that most jobs import.
JOB_MODULES: Final = (
    *NODE_MODULES,
    "twisted.trial.runner",
    "twisted.trial.unittest",
    "unittest.mock",
    "txvbcast.cli.main",
    "txvbcast.deploy.local_cluster",
    "txvbcast.testing",
)
_EXIT_POLL_INTERVAL_S: Final = 0.02


class ForkServer:
    """The connection to a fork server, which lives as long as this process.

    :cvar inherited: the server that this process got when it was forked as a job.
    :param wait: waits for the server to exit.
    :param environment: the environment of the forked processes, by default this process's.
    """

    inherited: ClassVar[ForkServer | None] = None

    def __init__(
        self, connection: socket.socket, wait: Callable[[], object], environment: Mapping[str, str] = os.environ
    ) -> None:
        self._socket, self._wait, self._environment = connection, wait, environment
        self._lines = connection.makefile()
        self._lock = threading.Lock()
        self._number = 0
        atexit.register(self._stop)

    @classmethod
    def start(
        cls,
        modules: Sequence[str],
        process_group: int | None = None,
        launcher: Sequence[str] = (),
        environment: Mapping[str, str] = os.environ,
    ) -> ForkServer:
        """Start a server that imports ``modules``.

        :param launcher: the words before the server's command line.
        """
        ours, theirs = socket.socketpair()
        with theirs:
            process = subprocess.Popen(
                [*launcher, sys.executable, "-m", "tests.runner.fork_server", str(theirs.fileno()), *modules],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                cwd=ROOT,
                env=environment,
                pass_fds=[theirs.fileno()],
                process_group=process_group,
            )
        return cls(ours, process.wait, environment)

    def fork(
        self,
        command: Sequence[str],
        log: Path,
        directory: Path,
        network: str | None = None,
        niceness: int = 0,
        is_job: bool = False,
    ) -> ForkedProcess:
        """Start a command in ``directory``.

        :param network: the file of the network namespace to enter.
        :param is_job: whether the process gets a process group and a fork server of its own.
        """
        log.touch()
        setting = {
            "log": str(log),
            "directory": str(directory),
            "environment": dict(self._environment),
            "umask": _umask(),
            "network": network,
            "niceness": niceness,
        }
        return ForkedProcess(self, self.ask(command=command, setting=setting, is_job=is_job))

    def ask(self, **request: object) -> Any:
        with self._lock:
            self._number += 1
            self._socket.sendall(f"{json.dumps([self._number, request])}\n".encode())
            for line in self._lines:
                number, response = json.loads(line)
                if number == self._number:  # an interrupted request leaves its response behind
                    return response
        raise ChildProcessError("the fork server has exited")

    def _stop(self) -> None:
        self._socket.shutdown(socket.SHUT_WR)
        self._wait()
        self._lines.close()
        self._socket.close()


@attrs.define(eq=False)
class ForkedProcess:
    """A child of a fork server, with the methods of :class:`subprocess.Popen` that tests use.

    :ivar cpu_s: the CPU time of the process and of the children that it has waited for, once it has exited.
    """

    server: ForkServer
    pid: int
    returncode: int | None = None
    cpu_s: float = 0.0

    def poll(self) -> int | None:
        if self.returncode is None and (exited := self.server.ask(poll=self.pid)):
            self.returncode, self.cpu_s = exited
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        began_s = time.monotonic()
        while (status := self.poll()) is None:
            if timeout is not None and time.monotonic() - began_s > timeout:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(_EXIT_POLL_INTERVAL_S)
        return status

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _umask() -> int:
    umask = os.umask(0o022)
    os.umask(umask)
    return umask
