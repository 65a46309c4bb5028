"""Run a node that has a resource manager with a node-specific table: ``site_table_node.py CONFIG SITE``.

For ``notes``, the payload ``set`` stores SITE in that table, ``clear`` deletes it, and ``corrupt SITE`` corrupts a
table of that site's key-value store. The script also runs on version 0.2.0.
"""

from __future__ import annotations

import sys
from typing import Any

from zope.interface import implementer

from txvbcast.interfaces import IIncrementalResourceManager, ITable, Tx
from txvbcast.kv.manager import KeyValueManager


@implementer(ITable)
class PlainTable:
    row_type = tuple[str]

    def __init__(self) -> None:
        self.unsaved: dict[str, Any] = {}

    def changed_rows(self) -> dict[str, Any]:
        rows, self.unsaved = self.unsaved, {}
        return rows

    def restore_rows(self, rows: dict[str, Any], seq: int) -> None:
        self.unsaved = {}


@implementer(IIncrementalResourceManager)
class Notes(PlainTable):
    name = "notes"
    applied_seq = 0

    def __init__(self, site: str, kv: KeyValueManager) -> None:
        super().__init__()
        self.tables = {"site": PlainTable()}
        self._site, self._kv = site, kv

    def commit(self, tx: Tx) -> bytes:
        if not tx.payload.startswith(b"corrupt"):
            self.tables["site"].unsaved["site"] = (self._site,) if tx.payload == b"set" else None
        elif tx.payload.decode().endswith(self._site):
            self._kv.tables["counters"].now["stray"] = 1
        return b""


def main(config: str, site: str) -> None:
    from twisted.internet import reactor
    from twisted.logger import globalLogBeginner, textFileLogObserver

    from txvbcast import Service

    globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stdout)])
    kv = KeyValueManager("second")
    service = Service.from_config(config, managers=[kv, Notes(site, kv)])
    reactor.callWhenRunning(service.startService)
    reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
    reactor.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
