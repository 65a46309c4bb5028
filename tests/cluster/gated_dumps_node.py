"""A node with an SQL manager, whose dumps obey the file ``gate`` in the current directory.

Usage: ``gated_dumps_node.py NODE.yaml``

The file's content makes a dump ``fail``, ``hang``, or ``crawl`` by one byte at a time. If the file ``table`` exists,
the node also has a manager without streams.
"""

import sys
from pathlib import Path

from twisted.internet import reactor
from twisted.internet.task import deferLater
from twisted.logger import globalLogBeginner, textFileLogObserver

from txvbcast import Service
from txvbcast.config.file import load
from txvbcast.monotonic import use_monotonic_time
from txvbcast.sql import SqlManager


class GatedView:
    def __init__(self, view):
        self._view, self._rest, self.close = view, b"", view.close

    async def read(self):
        while (gate := Path("gate").read_text()) == "hang":
            await deferLater(reactor, 0.05)
        if gate == "fail":
            raise OSError("the gate is closed")
        self._rest = self._rest or await self._view.read()
        count = await deferLater(reactor, 1.0, lambda: 1) if gate == "crawl" else len(self._rest)
        chunk, self._rest = self._rest[:count], self._rest[count:]
        return chunk


class Notes(SqlManager):
    tables = ("notes",)

    def keys(self, payload):
        return [payload]

    def apply(self, cursor, payload):
        cursor.execute("INSERT INTO notes VALUES (%s)", [payload.decode()])

    async def open_snapshot(self):
        return GatedView(await super().open_snapshot())


def main(path: Path) -> None:
    globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stdout)], redirectStandardIO=False)
    use_monotonic_time(reactor)
    managers = [Notes("notes", f"sqlite://{path.with_suffix('.db')}")]
    if Path("table").exists():
        from tests.node.database import Database, Table  # a release's tree has no tests

        managers.append(Table(Database()))
    service = Service.from_config(load(path), managers)
    service.startService()
    reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
    reactor.run()


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
