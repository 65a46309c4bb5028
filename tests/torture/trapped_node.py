"""Run a node that suffers a fault at a chosen phase: ``trapped_node TRAP GROUP TWIST-ARGUMENT...``.

The file TRAP, when it exists, holds a pattern for the phase, an action and its arguments, in JSON. When the trap
triggers, the file gets the suffix ``.ACTION.sprung``. The node runs in the group GROUP, by which packet filters
recognize its connections.
"""

import json
import os
import re
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import twisted.plugins
from examples.postgres_bank.sandbox.cluster import EXAMPLE
from tests.postgres_bank.statements import intercepted
from tests.torture.sql_bank import SqlBank
from txvbcast.sql.database import Database
from txvbcast.sql.group_database import GroupDatabase
from txvbcast.sql.mariadb import MariadbSession
from txvbcast.sql.postgresql import PostgresqlSession
from txvbcast.sql.restore import Restore
from txvbcast.sql.sqlite import SqliteSession

#: The methods whose calls are phases, such as "before commit/store" for a call of ``store`` within ``commit``.
_TRACED = {
    SqlBank: ("apply", "abort"),
    Database: ("rehearse", "commit", "store"),
    GroupDatabase: ("rehearse_in_group", "rehearse_flight", "commit_group"),
    Restore: ("load",),
}
#: A group has the same phases as a single transaction.
_PHASES = {"rehearse_in_group": "rehearse", "rehearse_flight": "rehearse", "commit_group": "commit"}


def _trace_calls(hook: Callable[[str], None]) -> None:
    thread = threading.local()

    def traced(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            outer = getattr(thread, "calls", ())
            thread.calls = tuple(dict.fromkeys((*outer, _PHASES.get(method.__name__, method.__name__))))
            try:
                hook(f"before {'/'.join(thread.calls)}")
                result = method(*arguments)
                hook(f"after {'/'.join(thread.calls)}")
                return result
            finally:
                thread.calls = outer

        return call

    def traced_dump(method: Callable[..., Any]) -> Callable[..., Any]:
        def dump(*arguments: Any) -> Any:
            for block in method(*arguments):
                hook("after dump")  # of a block, so the later tables are still unread
                yield block

        return dump

    for kind, names in _TRACED.items():
        for name in names:
            setattr(kind, name, traced(getattr(kind, name)))
    for session in SqliteSession, PostgresqlSession, MariadbSession:
        session.dump = traced_dump(session.dump)


def _signal(sprung: Path, pid: int, number: int) -> None:
    """Signal a process, which is this node if ``pid`` is 0."""
    os.kill(pid or os.getpid(), number)


def _hold(sprung: Path) -> None:
    """Block this thread until the file is deleted."""
    while sprung.exists():
        time.sleep(0.02)


def _vanish(sprung: Path, directory: str) -> None:
    """Die, but leave the connections to the server in ``directory`` open, as after a reset of the node's machine.

    A child inherits them, and its ID is written to the file.
    """
    descriptors = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as each:
            if each.family == socket.AF_UNIX and str(each.getpeername()).startswith(directory):
                descriptors.append(descriptor)
    if descriptors:
        sprung.write_text(str(subprocess.Popen(["sleep", "600"], pass_fds=descriptors).pid))
    os.kill(os.getpid(), signal.SIGKILL)


_ACTIONS = {"signal": _signal, "hold": _hold, "vanish": _vanish, "note": lambda sprung: None}


def main() -> None:
    trap = Path(sys.argv.pop(1))
    os.setgid(int(sys.argv.pop(1)))
    sys.path.append(str(EXAMPLE))
    twisted.plugins.__path__ += [str(each / "twisted" / "plugins") for each in (EXAMPLE, Path(__file__).parent)]

    def trigger(phase: str) -> None:
        try:
            pattern, action, *arguments = json.loads(trap.read_text())
            if not re.match(pattern, phase):
                return
            sprung = trap.rename(trap.with_suffix(f".{action}.sprung"))
        except FileNotFoundError:  # there is no trap, or another thread has triggered it
            return
        _ACTIONS[action](sprung, *arguments)

    _trace_calls(trigger)
    with intercepted(trigger):
        runpy.run_module("twisted", run_name="__main__")


if __name__ == "__main__":
    main()
