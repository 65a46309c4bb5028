"""A child process that writes to a store, for the tests that kill it or make its disk fail.

``python -m tests.store.child DATA_DIR WINDOW [--count N] [--file-bytes-max N] [--level N]`` keeps WINDOW appends
outstanding. It prints one unbuffered line per event: ``open N`` (the last seq found), ``acked SEQ``, ``failed REASON``
and ``closed``.
"""

import argparse
import os
import resource
from pathlib import Path
from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater, react

from tests.store.samples import CLUSTER, NODE, entry
from txvbcast.core.base.effects import Persist
from txvbcast.errors import StoreError
from txvbcast.store.sqlite import SqliteStore

#: How long the child keeps running after a failure, to reveal any late acknowledgement.
AFTER_FAILURE_S = 0.2


def report(line: str) -> None:
    """Print ``line`` with one unbuffered write, so that a kill cannot tear or lose it."""
    os.write(1, f"{line}\n".encode())


class Appender:
    """Appends entries continuously. The token of each write is its seq."""

    def __init__(self, reactor: Any, data_dir: Path, count: int | None, level: int) -> None:
        self._level = level
        self._count = count
        self._failed: list[Exception] = []
        self.finished: Deferred[None] = Deferred()
        self.store, state = SqliteStore.open(data_dir, NODE, CLUSTER, reactor, self.failed)
        self._next = state.last_seq + 1
        report(f"open {state.last_seq}")

    def append(self) -> None:
        """Queue the next entry."""
        seq, self._next = self._next, self._next + 1
        self.store.persist(Persist(token=seq, entries=(entry(seq),), committed=seq - 1, level=self._level), self.acked)

    def acked(self, seq: int) -> None:
        """Report a durable entry, and queue the next one."""
        report(f"acked {seq}")
        if seq == self._count:
            self.finished.callback(None)
        else:
            self.append()

    def failed(self, error: Exception) -> None:
        """Report the failure, and attempt another append, which the store must ignore."""
        report(f"failed {error}")
        self.append()
        if not self._failed:
            self.finished.callback(None)
        self._failed.append(error)


async def run(reactor: Any, arguments: argparse.Namespace) -> None:
    """Append until the count is reached or the disk fails, then close."""
    try:
        appender = Appender(reactor, arguments.data_dir, arguments.count, arguments.level)
    except StoreError as error:
        report(f"refused {error}")
        return
    if arguments.file_bytes_max is not None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (arguments.file_bytes_max, arguments.file_bytes_max))
    for _ in range(arguments.window):
        appender.append()
    await appender.finished
    if arguments.count is None:
        await deferLater(reactor, AFTER_FAILURE_S)
    await appender.store.close()
    report("closed")


def main(reactor: Any, *argv: str) -> Deferred[None]:
    """Parse the command line and run."""
    parser = argparse.ArgumentParser()
    parser.add_argument("data_dir", type=Path)
    parser.add_argument("window", type=int)
    parser.add_argument("--count", type=int)
    parser.add_argument("--file-bytes-max", type=int)
    parser.add_argument("--level", type=int, default=1)
    return ensureDeferred(run(reactor, parser.parse_args(argv)))


if __name__ == "__main__":
    import sys

    react(main, sys.argv[1:])
