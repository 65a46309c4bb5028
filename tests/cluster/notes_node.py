"""A node whose resource manager, ``notes``, votes as each payload specifies and records its calls.

Usage: ``notes_node.py NODE.yaml NOTES``

A payload is a JSON object in which ``refuse`` and ``hold`` list node IDs. A node in ``refuse`` votes no. A node in
``hold`` delays its vote until the file NOTES.vote exists. Each call is appended to NOTES as a JSON line. The file
survives restarts, and each incarnation begins with the call ``start``.
"""

import json
import sys
from pathlib import Path
from typing import Any

from twisted.internet import reactor as default_reactor
from twisted.internet.defer import Deferred
from twisted.logger import globalLogBeginner, textFileLogObserver
from zope.interface import implementer

from txvbcast import IResourceManager, Refused, Service, Tx
from txvbcast.config.file import load
from txvbcast.monotonic import use_monotonic_time

REASON = "it is in the transaction's list"
POLL_INTERVAL_S = 0.02

reactor: Any = default_reactor


@implementer(IResourceManager)
class NotesManager:
    """A stateless resource manager that records its calls in a file."""

    name = "notes"
    applied_seq = 0

    def __init__(self, node_id: int, path: Path) -> None:
        self._node_id = node_id
        self._path = path
        self._write({"call": "start"})

    def _write(self, line: dict[str, object]) -> None:
        with self._path.open("a") as file:
            file.write(f"{json.dumps(line)}\n")

    def _note(self, call: str, tx: Tx, **facts: object) -> None:
        self._write({"call": call, "request_id": tx.request_id, "tx": [tx.flight, tx.index], **facts})

    def prepare(self, tx: Tx) -> Deferred[bool | Refused]:
        self._note("prepare", tx)
        answer: Deferred[bool | Refused] = Deferred()
        self._vote(tx, answer)
        return answer

    def _vote(self, tx: Tx, answer: Deferred[bool | Refused]) -> None:
        wanted = json.loads(tx.payload)
        if self._node_id in wanted.get("hold", ()) and not self._path.with_suffix(".vote").exists():
            reactor.callLater(POLL_INTERVAL_S, self._vote, tx, answer)
            return
        accepts = self._node_id not in wanted.get("refuse", ())
        self._note("vote", tx, accepts=accepts)
        answer.callback(True if accepts else Refused(REASON))

    def commit(self, tx: Tx) -> bytes:
        self._note("commit", tx, seq=tx.seq)
        return b"noted"

    def abort(self, tx: Tx) -> None:
        self._note("abort", tx)

    def snapshot(self) -> bytes:
        """Return an empty snapshot, because the notes are not replicated state."""
        return b""

    def restore(self, state: bytes, seq: int) -> None:
        """Do nothing, because the snapshot is empty."""


def main(config: str, notes: str) -> None:
    """Run the node until it receives a signal."""
    globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stdout)], redirectStandardIO=False)
    loaded = load(Path(config))
    use_monotonic_time(reactor)
    service = Service.from_config(loaded, managers=[NotesManager(loaded.node_id, Path(notes))])
    service.startService()
    reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
    reactor.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
