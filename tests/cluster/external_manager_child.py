"""An external resource manager, ``journal``, that records each applied transaction exactly once.

Usage: ``external_manager_child.py twisted|asyncio|blocking FILE ENDPOINT...``

FILE is the SQLite database. The manager votes against payloads that start with "no", and against those that start with
"alone" while it has another transaction prepared. The process exits when stdin is closed.
"""

import asyncio
import json
import os
import sqlite3
import sys
import threading
from typing import Any

from twisted.internet.task import react
from zope.interface import implementer

from txvbcast.cli.connection.credentials import given_credentials
from txvbcast.client import aio, blocking, connect
from txvbcast.interfaces import IResourceManager, Refused, Tx

TABLES = """
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = OFF;
    CREATE TABLE IF NOT EXISTS applied (seq INTEGER, position INTEGER, payload TEXT, PRIMARY KEY (seq, position));
"""


@implementer(IResourceManager)
class Journal:
    """A resource manager that stores transactions in a database whose primary key rejects duplicates."""

    name = "journal"

    def __init__(self, path: str) -> None:
        self.database = sqlite3.connect(path, check_same_thread=False, isolation_level=None)
        self.database.executescript(TABLES)
        last = "SELECT seq, position FROM applied ORDER BY seq DESC, position DESC"
        self.latest = self.database.execute(last).fetchone() or (0, 0)
        self.applied_seq = max(0, self.latest[0] - 1)  # the latest entry may be only partly stored
        self.prepared: set[tuple[str, int]] = set()

    def prepare(self, tx: Tx) -> bool | Refused:
        if tx.payload.startswith(b"no"):
            return Refused("the journal rejects this payload")
        if tx.payload.startswith(b"alone") and self.prepared:
            sys.stderr.write("refused a rival\n")
            return Refused("another transaction is prepared")
        sys.stderr.write("prepared a transaction\n")
        assert (tx.flight, tx.index) not in self.prepared, tx
        self.prepared.add((tx.flight, tx.index))
        return True

    def commit(self, tx: Tx) -> bytes:
        self.prepared.discard((tx.flight, tx.index))
        if (tx.seq, tx.index) > self.latest:  # otherwise an earlier run has already stored it
            self.database.execute("INSERT INTO applied VALUES (?, ?, ?)", (tx.seq, tx.index, tx.payload.decode()))
        return b""

    def abort(self, tx: Tx) -> None:
        self.prepared.remove((tx.flight, tx.index))

    def snapshot(self) -> bytes:
        return json.dumps(self.database.execute("SELECT * FROM applied ORDER BY seq, position").fetchall()).encode()

    def restore(self, state: bytes, seq: int) -> None:
        self.database.execute("BEGIN")
        self.database.execute("DELETE FROM applied")
        self.database.executemany("INSERT INTO applied VALUES (?, ?, ?)", json.loads(state))
        self.database.execute("COMMIT")
        sys.stderr.write(f"restored the snapshot at seq {seq}\n")


def serve_blocking(journal: Journal, *endpoints: str) -> None:
    with blocking.connect(*endpoints, timeout=60, tls=given_credentials()) as client:
        client.serve(journal)


async def serve_asyncio(journal: Journal, *endpoints: str) -> None:
    async with await aio.connect(*endpoints, timeout=60, tls=given_credentials()) as client:
        await client.serve(journal)


async def serve_twisted(reactor: Any, journal: Journal, *endpoints: str) -> None:
    client = await connect(*endpoints, timeout=60, tls=given_credentials())
    await client.serve(journal)


def exit_on_eof() -> None:
    """Exit when the parent process exits or closes stdin."""
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    flavour, path, *endpoints = sys.argv[1:]
    threading.Thread(target=exit_on_eof, daemon=True).start()
    journal = Journal(path)
    if flavour == "blocking":
        serve_blocking(journal, *endpoints)
    elif flavour == "asyncio":
        asyncio.run(serve_asyncio(journal, *endpoints))
    else:
        react(serve_twisted, (journal, *endpoints))
