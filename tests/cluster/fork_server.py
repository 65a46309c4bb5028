"""A process that imports a node's modules once, and then forks nodes on request.

Imports take most of the CPU time of a short test with real nodes. The server reads one JSON request per line from the
socket whose descriptor is its argument, writes one JSON response per line, and exits when the socket closes.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import sys
from typing import Any, Final

import twisted.internet
from twisted.internet.main import installReactor

_PRELOADED: Final = (
    "cryptography.hazmat.backends.openssl",
    "twisted.application.app",
    "twisted.internet.default",
    "txvbcast.tap",
    "txvbcast.daemon.process",
)


def preload() -> None:
    """Import the modules of a node, but leave it to each node to install a reactor of its own."""
    gc.disable()
    installReactor(object())  # Klein imports the reactor, but uses it only in Klein.run, which no node calls
    for name in _PRELOADED:
        importlib.import_module(name)
    del sys.modules["twisted.internet.reactor"], twisted.internet.reactor
    gc.freeze()
    gc.enable()


def serve(descriptor: int) -> dict[str, Any] | None:
    """Answer requests. Return the request in a forked process, and None in the server when the socket has closed."""
    with socket.socket(fileno=descriptor) as connection, connection.makefile() as lines:
        for line in lines:
            request = json.loads(line)
            if "poll" in request:
                pid, status = os.waitpid(request["poll"], os.WNOHANG)
                response = os.waitstatus_to_exitcode(status) if pid else None
            elif "is_stopped" in request:
                events = os.WSTOPPED | os.WEXITED | os.WNOWAIT
                response = os.waitid(os.P_PID, request["is_stopped"], events).si_code == os.CLD_STOPPED
            elif (response := os.fork()) == 0:
                return request
            connection.sendall(f"{json.dumps(response)}\n".encode())
    return None


def enter_namespace(path: str) -> None:
    with open(path) as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):  # os.setns needs Python 3.12
            raise OSError(ctypes.get_errno(), "cannot enter the namespace", path)


def run_node(
    arguments: list[str], log: str, directory: str, environment: dict[str, str], umask: int, network: str | None
) -> None:
    """Do in this process what ``python ARGUMENTS`` does. They begin with a script, or with ``-m`` and a module."""
    if network:
        enter_namespace(network)
    os.chdir(directory)
    os.umask(umask)
    os.environ.clear()
    os.environ.update(environment)
    with open(log, "ab") as file:
        os.dup2(file.fileno(), sys.stdout.fileno())
        os.dup2(file.fileno(), sys.stderr.fileno())
    if arguments[0] == "-m":
        sys.path[0] = directory
        sys.argv[:] = arguments[1:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = os.path.dirname(os.path.abspath(arguments[0]))
        sys.argv[:] = arguments
        runpy.run_path(sys.argv[0], run_name="__main__")


def main() -> None:
    on_interrupt = signal.signal(signal.SIGINT, signal.SIG_IGN)  # an interrupted test still has to stop its nodes
    preload()
    request = serve(int(sys.argv[1]))
    if request is not None:
        signal.signal(signal.SIGINT, on_interrupt)
        run_node(**request)


if __name__ == "__main__":
    main()
