"""A process that imports modules once, and then forks test jobs or nodes on request.

Imports take most of the CPU time of a short job. The arguments are a socket's descriptor and the modules. The server
reads one JSON request per line from the socket, writes one JSON response per line, and exits when the socket closes.
"""

import contextlib
import gc
import json
import os
import pkgutil
import runpy
import signal
import socket
import sys
from typing import Any

import twisted.internet
from twisted.internet.main import installReactor

from tests.runner.forking import ForkServer


def preload(modules: list[str]) -> None:
    """Load each ``MODULE`` or ``MODULE:ATTRIBUTE``, but leave it to each forked process to install its reactor."""
    gc.disable()
    installReactor(object())  # Klein imports the reactor, but uses it only in Klein.run, which no node calls
    for name in modules:
        pkgutil.resolve_name(name)
    del sys.modules["twisted.internet.reactor"], twisted.internet.reactor
    gc.freeze()
    gc.enable()


def serve(connection: socket.socket) -> dict[str, Any]:
    """Answer requests until the socket closes, and then exit. Only a forked process returns, with its request."""
    exited: dict[int, tuple[int, float]] = {}
    jobs: set[int] = set()
    with contextlib.suppress(ConnectionError), connection, connection.makefile() as lines:
        for number, request in map(json.loads, lines):
            if pid := request.get("poll"):
                if response := exited.get(pid) or reap(pid):
                    exited[pid] = response
                    jobs.discard(pid)
            elif pid := request.get("is_stopped"):
                response = os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT).si_code == os.CLD_STOPPED
            else:
                response = pid = os.fork()
                if request["is_job"]:
                    jobs.add(pid)
                    with contextlib.suppress(PermissionError):  # the child was faster, and has executed its program
                        os.setpgid(pid, 0)
                if pid == 0:
                    return request
                exited.pop(pid, None)
            connection.sendall(f"{json.dumps([number, response])}\n".encode())
    for pid in jobs:
        os.killpg(pid, signal.SIGKILL)
    os._exit(0)


def reap(pid: int) -> tuple[int, float] | None:
    """Return the exit status and the CPU time of a child, or None if it is still running."""
    found, status, usage = os.wait4(pid, os.WNOHANG)
    return (os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime) if found else None


def enter_namespace(path: str) -> None:
    with open(path) as namespace:
        os.setns(namespace)


def enter(
    log: str, directory: str, environment: dict[str, str], umask: int, network: str | None, niceness: int
) -> None:
    """Give this process the setting that its request describes."""
    os.nice(niceness)
    if network:
        enter_namespace(network)
    os.chdir(directory)
    os.umask(umask)
    os.environ.clear()
    os.environ.update(environment)
    with open(log, "ab") as file:
        os.dup2(file.fileno(), sys.stdout.fileno())
        os.dup2(file.fileno(), sys.stderr.fileno())


def run_python(arguments: list[str]) -> None:
    """Do in this process what ``python ARGUMENTS`` does. They begin with a script, or with ``-m`` and a module."""
    if arguments[0] == "-m":
        sys.path[0] = os.getcwd()
        sys.argv[:] = arguments[1:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = os.path.dirname(os.path.abspath(arguments[0]))
        sys.argv[:] = arguments
        runpy.run_path(sys.argv[0], run_name="__main__")


def main() -> None:
    on_interrupt = signal.signal(signal.SIGINT, signal.SIG_IGN)  # an interrupted test still has to stop its nodes
    descriptor, *modules = sys.argv[1:]
    preload(modules)
    request = serve(socket.socket(fileno=int(descriptor)))
    enter(**request["setting"])
    if modules and request["is_job"] and request["command"][0] == sys.executable:
        # The job's server must be forked now, before the job has a reactor or threads.
        ours, theirs = socket.socketpair()
        if pid := os.fork():
            theirs.close()
            ForkServer.inherited = ForkServer(ours, lambda: os.waitpid(pid, 0))
        else:
            ours.close()
            request = serve(theirs)
            enter(**request["setting"])
    signal.signal(signal.SIGINT, on_interrupt)
    program, *arguments = request["command"]
    if program != sys.executable:
        os.execv(program, request["command"])
    run_python(arguments)


if __name__ == "__main__":
    main()
