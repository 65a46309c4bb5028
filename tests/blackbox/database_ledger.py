"""The ledger behind the interface of a manager with a database."""

from io import BytesIO

from twisted.internet.task import deferLater
from zope.interface import implementer

from tests.blackbox.ledger import Ledger
from txvbcast.interfaces import IDatabaseResourceManager


def _later(call, *args):
    from twisted.internet import reactor

    return deferLater(reactor, 0.001, call, *args)


class View:
    def __init__(self, state):
        self._dump = BytesIO(state)

    def read(self):
        return _later(self._dump.read, 4096)

    def close(self):
        pass


@implementer(IDatabaseResourceManager)
class DatabaseLedger:
    """A ledger that answers every call in a later reactor turn."""

    required_mode = "broadcast"

    def __init__(self, name):
        self.name, self.applied_seq, self._ledger = name, 0, Ledger(name)

    def start(self, database_status):
        return _later(database_status.available)

    def stop(self):
        return _later(lambda: None)

    def prepare(self, tx):
        return _later(self._ledger.prepare, tx)

    def commit(self, tx):
        return _later(self._ledger.commit, tx)

    def abort(self, tx):
        return _later(self._ledger.abort, tx)

    def snapshot(self):
        return _later(self._ledger.snapshot)

    def restore(self, state, seq):
        return _later(self._ledger.restore, state, seq)

    def open_snapshot(self):
        return self.snapshot().addCallback(View)

    async def restore_stream(self, reader, seq):
        state = b""
        while chunk := await reader.read():
            state += chunk
        await self.restore(state, seq)
