"""A program that serves the resource manager ``journal``: writes down each transaction that it performs, once.

``external_manager_child.py twisted|asyncio|blocking FILE ENDPOINT...``: FILE is its database.
It votes against payloads that
begin with "no", and ends when its standard input does.
"""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
import sys
import threading
from typing import Any

from twisted.internet.task import react
from zope.interface import implementer

from txvbcast.cli.credentials import given_credentials
from txvbcast.client import aio, blocking, connect
from txvbcast.interfaces import IResourceManager, Refused, Tx

TABLES = """
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = OFF;
    CREATE TABLE IF NOT EXISTS performed (seq INTEGER, place INTEGER, payload TEXT, PRIMARY KEY (seq, place));
"""


@implementer(IResourceManager)
class Journal:
    """Keeps what it performs in a database; the primary key forbids to do it twice."""

    name = "journal"

    def __init__(self, path: str) -> None:
        self.database = sqlite3.connect(path, check_same_thread=False, isolation_level=None)
        self.database.executescript(TABLES)
        last = "SELECT seq, place FROM performed ORDER BY seq DESC, place DESC"
        self.latest = self.database.execute(last).fetchone() or (0, 0)
        self.applied_seq = max(0, self.latest[0] - 1)  # of the latest entry only a part may be there
        self.prepared: set[tuple[str, int]] = set()

    def prepare(self, tx: Tx) -> bool | Refused:
        """Vote."""
        if tx.payload.startswith(b"no"):
            return Refused("this journal wants no such thing")
        assert (tx.flight, tx.index) not in self.prepared, tx
        self.prepared.add((tx.flight, tx.index))
        return True

    def commit(self, tx: Tx) -> bytes:
        """Write it down."""
        self.prepared.discard((tx.flight, tx.index))
        if (tx.seq, tx.index) > self.latest:  # else it is there from an earlier life
            self.database.execute("INSERT INTO performed VALUES (?, ?, ?)", (tx.seq, tx.index, tx.payload.decode()))
        return b""

    def abort(self, tx: Tx) -> None:
        """Forget the promise."""
        self.prepared.remove((tx.flight, tx.index))

    def snapshot(self) -> bytes:
        """All that was performed."""
        return json.dumps(self.database.execute("SELECT * FROM performed ORDER BY seq, place").fetchall()).encode()

    def restore(self, state: bytes, seq: int) -> None:
        """Take that over."""
        self.database.execute("BEGIN")
        self.database.execute("DELETE FROM performed")
        self.database.executemany("INSERT INTO performed VALUES (?, ?, ?)", json.loads(state))
        self.database.execute("COMMIT")
        sys.stderr.write(f"the state as of {seq} is taken over\n")


def serve_blocking(journal: Journal, *endpoints: str) -> None:
    """In this thread."""
    with blocking.connect(*endpoints, timeout=60, tls=given_credentials()) as client:
        client.serve(journal)


async def serve_asyncio(journal: Journal, *endpoints: str) -> None:
    """In asyncio's loop."""
    async with await aio.connect(*endpoints, timeout=60, tls=given_credentials()) as client:
        await client.serve(journal)


async def serve_twisted(reactor: Any, journal: Journal, *endpoints: str) -> None:
    """In Twisted's loop."""
    client = await connect(*endpoints, timeout=60, tls=given_credentials())
    await client.serve(journal)


def end_with_input() -> None:
    """Whoever started this has ended, or wants it to."""
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    way, path, *endpoints = sys.argv[1:]
    threading.Thread(target=end_with_input, daemon=True).start()
    journal = Journal(path)
    if way == "blocking":
        serve_blocking(journal, *endpoints)
    elif way == "asyncio":
        asyncio.run(serve_asyncio(journal, *endpoints))
    else:
        react(serve_twisted, (journal, *endpoints))
