"""The resource manager, which decides for each of the node's calls whether it waits for a database that is down."""

from collections.abc import Mapping

from psycopg import OperationalError
from twisted.plugin import IPlugin
from zope.interface import implementer, provider

from txvbcast.interfaces import IDatabaseContext, IDatabaseResourceManager, IResourceManagerFactory, Refused, Tx

from .ledger import Ledger
from .session import Owner
from .worker import Worker


@provider(IPlugin, IResourceManagerFactory)
@implementer(IDatabaseResourceManager)
class Bank:
    """Bank accounts in the node's own PostgreSQL database. A payload is ``REFERENCE SOURCE TARGET AMOUNT``."""

    plugin = "postgres-bank"
    required_mode = "2pc"

    @classmethod
    def make(cls, name: str, options: Mapping[str, object]) -> Bank:
        return cls(name, str(options["dsn"]))

    def __init__(self, name: str, dsn: str) -> None:
        self.name = name
        self.applied_seq = 0
        self._dsn = dsn

    async def start(self, database_status: IDatabaseContext) -> None:
        self._ledger = Ledger(self._dsn, Owner(database_status.cluster_id, database_status.node_id))
        self._worker = Worker(self._ledger, database_status)
        self.applied_seq = await self._worker.retry(self._ledger.applied_seq)
        self._worker.monitor()

    async def stop(self) -> None:
        await self._worker.stop()

    async def prepare(self, tx: Tx) -> bool | Refused:
        try:
            return await self._worker.attempt(lambda: self._ledger.prepare(tx))
        except OperationalError:
            return Refused("the database is unavailable", retry=True)

    async def commit(self, tx: Tx) -> bytes:
        return await self._worker.retry(lambda: self._ledger.commit(tx).encode())

    async def abort(self, tx: Tx) -> None:
        await self._worker.retry(lambda: self._ledger.abort(tx))

    async def snapshot(self) -> bytes:
        return await self._worker.attempt(self._ledger.dump, patience_s=60)

    async def restore(self, state: bytes, seq: int) -> None:
        await self._worker.retry(lambda: self._ledger.load(state, seq), patience_s=60)
