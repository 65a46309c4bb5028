"""Sample entries, absence records and a format 1 database for the store's tests."""

import contextlib
import zlib
from pathlib import Path
from typing import Any

import msgspec

from txvbcast.core.base.epochs import pair
from txvbcast.core.base.inputs import PastAbsence
from txvbcast.store import database
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.messages import Entry, Flight, FlightId, MemberRow, MembersEntry, Mode, Standing

CLUSTER = "c0ffee"
NODE = 2
#: The system calls that make data durable. Segments are opened with O_DSYNC, and Python's build decides which of the
#: last two writes them.
SYNCS = "fsync,fdatasync,pwritev,pwritev2"
PAYLOAD_BYTES = 500
#: A disk ID in the form that feature level 1 uses.
OLD_DISK = "0123456789abcdef0123456789abcdef"


def entry(seq: int, number: int = 1, payload_bytes: int = PAYLOAD_BYTES) -> Entry:
    """Return the entry at ``seq`` in the ``number``-th epoch. Its payload begins with ``<seq>``."""
    item = b"<%d>" % seq + b"." * payload_bytes
    flight = Flight(
        id=FlightId(origin=NODE, incarnation=1, number=seq), mode=Mode.BROADCAST, born=0, oldest=1, items=(item,)
    )
    return Entry(seq=seq, epoch=pair(number, 1), flight=flight)


def entries(first: int, last: int, number: int = 1) -> tuple[Entry, ...]:
    """Return the entries from ``first`` to ``last``."""
    return tuple(entry(seq, number) for seq in range(first, last + 1))


def members_entry(seq: int) -> Entry:
    """Return a membership entry, which versions at feature level 1 cannot read."""
    row = MemberRow(
        node_id=NODE, disk_id=OLD_DISK, voter=True, standing=Standing.NORMAL, incarnation=1, change_id=0, level=2
    )
    return Entry(seq=seq, epoch=pair(1, 1), members=MembersEntry(rows=(row,)))


def make_format_1(path: Path, log: tuple[Entry, ...]) -> None:
    """Create the database that a node at feature level 1 leaves after its third start."""
    meta = {
        "format": 1,
        "cluster_id": CLUSTER,
        "node_id": NODE,
        "disk_id": OLD_DISK,
        "incarnation": 3,
        "promised_epoch": pair(1, 1),
        "log_epoch": pair(1, 1),
        "committed": len(log),
    }
    rows = [(key, value, zlib.crc32(f"{key}={value!r}".encode())) for key, value in meta.items()]
    path.parent.mkdir(parents=True)
    with contextlib.closing(database.connect(path, "rwc")) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute(
            "CREATE TABLE meta (key TEXT PRIMARY KEY, value NOT NULL, crc INTEGER NOT NULL) WITHOUT ROWID"
        )
        connection.execute("CREATE TABLE log (seq INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, body BLOB NOT NULL)")
        connection.execute("CREATE TABLE absences (number INTEGER PRIMARY KEY, record TEXT NOT NULL)")
        connection.executemany("INSERT INTO meta VALUES (?, ?, ?)", rows)
        connection.executemany("INSERT INTO log VALUES (?, ?, ?)", [(e.seq, e.epoch, encode_entry(e)) for e in log])


def absence(number: int, source: str = "qmp", **other: Any) -> PastAbsence:
    """Return the record of an absence that began at second ``number``. ``other`` overrides its fields."""
    record = PastAbsence(
        member=NODE,
        kind="migrate_out",
        source=source,
        began_unix_s=float(number),
        announced_s=5.0,
        expected_s=4.5,
        actual_s=4.25,
        basis="formula",
        confirmed=True,
        unsafe="",
        outcome="done",
    )
    return msgspec.structs.replace(record, **other)
