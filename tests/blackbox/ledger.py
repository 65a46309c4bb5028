"""A resource manager whose state is the list of its transactions. It runs inside nodes and in clients."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from typing import Final

from twisted.plugin import IPlugin
from zope.interface import implementer

from txvbcast.interfaces import IResourceManager, IResourceManagerFactory, Refused, Tx

#: The payload that changes nothing, and whose result is the ledger's snapshot.
DUMP: Final = "dump"
#: The prefix of the payloads that a ledger votes against.
VETO: Final = "veto"

#: An applied transaction: its seq, its name, and a checksum of all names up to it.
Record = tuple[int, str, int]


def parse_records(snapshot: bytes | str) -> list[Record]:
    """Decode a ledger's snapshot."""
    return [tuple(record) for record in json.loads(snapshot)]


@implementer(IResourceManager)
class Ledger:
    """A list of transactions. A payload is a name padded with spaces, and its result is the record's checksum."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.applied_seq = 0
        self.records: list[Record] = []

    def prepare(self, tx: Tx) -> bool | Refused:
        return Refused(VETO) if tx.payload.startswith(VETO.encode()) else True

    def commit(self, tx: Tx) -> bytes:
        name = tx.payload.decode().rstrip()
        if name == DUMP:
            return self.snapshot()
        checksum = zlib.crc32(name.encode(), self.records[-1][2] if self.records else 0)
        self.records.append((tx.seq, name, checksum))
        return b"%d" % checksum

    def abort(self, tx: Tx) -> None:
        """Do nothing, because a vote reserves nothing."""

    def snapshot(self) -> bytes:
        return json.dumps(self.records).encode()

    def restore(self, state: bytes, seq: int) -> None:
        self.records = parse_records(state)


@implementer(IPlugin, IResourceManagerFactory)
class LedgerFactory:
    """The factory for :class:`Ledger`."""

    plugin = "blackbox-ledger"

    def make(self, name: str, options: Mapping[str, object]) -> IResourceManager:
        return Ledger(name)
