"""A resource manager whose state is the list of its transactions. It runs inside nodes and in clients."""

import json
import zlib
from collections.abc import Mapping
from typing import Final

from twisted.plugin import IPlugin
from zope.interface import alsoProvides, implementer

from txvbcast.interfaces import IResourceManager, IResourceManagerFactory, IStreamingResourceManager, Refused, Tx

#: The payload that changes nothing, and whose result is the ledger's snapshot.
DUMP: Final = "dump"
#: The prefix of the payloads that a ledger votes against.
VETO: Final = "veto"
#: Separates a seat from its buyer in a name. A ledger accepts only one buyer for each seat.
SOLD_TO: Final = "@"

#: An applied transaction: its seq, its name, and a checksum of all names up to it.
Record = tuple[int, str, int]


def parse_records(snapshot: bytes | str) -> list[Record]:
    """Decode a ledger's snapshot."""
    return [tuple(record) for record in json.loads(snapshot)]


@implementer(IResourceManager)
class Ledger:
    """A list of transactions. A payload is a name padded with spaces, and its result is the record's checksum."""

    required_mode = "broadcast"

    def __init__(self, name: str) -> None:
        self.name = name
        self.applied_seq = 0
        self.records: list[Record] = []
        self._reserved: dict[tuple[str, int], str] = {}

    def prepare(self, tx: Tx) -> bool | Refused:
        seat, is_sale, _ = tx.payload.decode().partition(SOLD_TO)
        if is_sale:
            if any(name.startswith(seat + SOLD_TO) for _, name, _ in self.records):
                return Refused("sold")
            if seat in self._reserved.values():
                return Refused("reserved", retry=True)
            self._reserved[tx.flight, tx.index] = seat
        return Refused(VETO) if tx.payload.startswith(VETO.encode()) else True

    def commit(self, tx: Tx) -> bytes:
        self.abort(tx)
        name = tx.payload.decode().rstrip()
        if name == DUMP:
            return self.snapshot()
        checksum = zlib.crc32(name.encode(), self.records[-1][2] if self.records else 0)
        self.records.append((tx.seq, name, checksum))
        return b"%d" % checksum

    def abort(self, tx: Tx) -> None:
        self._reserved.pop((tx.flight, tx.index), None)

    def snapshot(self) -> bytes:
        return json.dumps(self.records).encode()

    def restore(self, state: bytes, seq: int) -> None:
        self.records = parse_records(state)


@implementer(IPlugin, IResourceManagerFactory)
class LedgerFactory:
    """The factory for :class:`Ledger`."""

    plugin = "blackbox-ledger"

    def make(self, name: str, options: Mapping[str, object]) -> IResourceManager:
        if options.get("database"):
            from tests.blackbox.database_ledger import DatabaseLedger  # which imports this module

            ledger = DatabaseLedger(name)
            if options["database"] == "streaming":
                alsoProvides(ledger, IStreamingResourceManager)
            return ledger
        return Ledger(name)
