"""A node with a key-value store, and an SQL manager whose commits wait while the file ``gate`` exists.

Usage: ``gated_commits_node.py NODE.yaml``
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


class Notes(SqlManager):
    tables = ("notes",)

    def keys(self, payload):
        return [payload]

    def apply(self, cursor, payload):
        cursor.execute("INSERT INTO notes VALUES (%s)", [payload.decode()])

    async def commit(self, tx):
        while Path("gate").exists():
            await deferLater(reactor, 0.05)
        return await super().commit(tx)


def main(path: Path) -> None:
    globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stdout)], redirectStandardIO=False)
    use_monotonic_time(reactor)
    service = Service.from_config(load(path), [Notes("notes", f"sqlite://{path.with_suffix('.db')}")])
    service.startService()
    reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
    reactor.run()


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
