"""A key-value store that records the transactions that a node applies, in one file per incarnation."""

import json
import os
from collections.abc import Mapping
from pathlib import Path

from twisted.plugin import IPlugin
from zope.interface import implementer

from txvbcast.interfaces import IResourceManager, IResourceManagerFactory, Run, Tx
from txvbcast.kv.manager import KeyValueManager

#: An applied transaction: its seq, its index in the flight, and its request ID.
Line = tuple[int, int, str | None]


class DiaryManager(KeyValueManager):
    """A key-value store that writes a line to ``file`` before it applies each transaction."""

    def __init__(self, name: str, file: int) -> None:
        super().__init__(name)
        self._file = file

    def commit_many(self, run: Run) -> list[bytes]:
        return [self._commit_one(tx) for tx in run]

    def _commit_one(self, tx: Tx) -> bytes:
        line: Line = (tx.seq, tx.index, tx.request_id)
        os.write(self._file, json.dumps(line).encode() + b"\n")
        return self.commit(tx)


@implementer(IPlugin, IResourceManagerFactory)
class DiaryFactory:
    """The factory for :class:`DiaryManager`. It creates a file per incarnation in the option ``directory``."""

    plugin = "diary-kv"

    def make(self, name: str, options: Mapping[str, object]) -> IResourceManager:
        directory = Path(str(options["directory"]))
        path = directory / f"life{len(list(directory.iterdir())) + 1}"
        manager: IResourceManager = DiaryManager(name, os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
        return manager


def read_diaries(directory: Path) -> dict[str, list[Line]]:
    """Return the transactions that a node applied, by incarnation. A line truncated by a crash is ignored."""
    incarnations = {}
    for path in sorted(directory.iterdir()):
        whole, _, _ = path.read_text().rpartition("\n")
        incarnations[path.name] = [tuple(json.loads(line)) for line in whole.splitlines()]
    return incarnations
