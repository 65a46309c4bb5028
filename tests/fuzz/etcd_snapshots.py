"""Fuzz target for the reader of etcd snapshots.

An input is a file without its SHA-256. Most bytes of a database are zeros, so runs of them are abbreviated.
"""

import re
from collections.abc import Iterator
from random import Random
from typing import Final

from tests.api.etcd.dbfile.samples import database, delete, lease, named, put, restored, sealed
from tests.fuzz.bodies import Blind
from txvbcast.api.etcd.dbfile import bolt, buckets
from txvbcast.api.etcd.dbfile.writer import Contents, encode
from txvbcast.api.etcd.proto.messages import Role, User
from txvbcast.errors import StoreError

#: In an input, this byte and the next one stand for that many zeros or, if the count is 0, for this byte itself.
_ESCAPE: Final = b"\xfe"
_PAGE_BYTES: Final = 512


def abbreviated(data: bytes) -> bytes:
    """Convert a file to an input."""
    return re.sub(b"\xfe|\0{3,255}", lambda run: _ESCAPE + bytes([run[0].count(0)]), data)


def expanded(data: bytes) -> bytes:
    """Convert an input to a file."""
    return re.sub(b"(?s)\xfe(.)", lambda run: bytes(run[1][0]) or _ESCAPE, data)


def check(data: bytes) -> None:
    """Check that a file is rejected with a printable reason, or yields data that a node can load and write again."""
    file = expanded(data)
    try:
        first = restored(sealed(file + bytes(-len(file) % _PAGE_BYTES)))
    except StoreError as error:
        assert str(error).isprintable() and "etcd" in str(error), repr(error)
        return
    store = first.store
    leases = [(int(name), ttl_s) for name, ttl_s in store.leases.now.items()]
    chunks = encode(Contents(store.revision, store.between(b"", None), leases))
    second = restored(b"".join(chunk[0] for chunk in chunks if chunk))
    assert (second.keys, second.store.revision, second.store.held) == (first.keys, store.revision, store.held)
    assert "admin" in first.users.users["admin"].roles


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Change one byte without moving the others, and correct the checksums of the meta pages."""
    rng, file = Random(seed), bytearray(expanded(data))
    used = [at for at, byte in enumerate(file) if byte]
    if len(file) < 2 * _PAGE_BYTES or not used or rng.random() < 0.1:
        return blind(data, bytes_max)
    at = min(rng.choice(used) + rng.choice((0, 0, 0, 1, 2, 3, 7)), len(file) - 1)
    file[at] = rng.choice((0, 1, 0x7F, 0xFF, file[at] + 1, file[at] - 1, rng.randrange(256))) % 256
    for offset in (bolt.PAGE.size, _PAGE_BYTES + bolt.PAGE.size):
        meta = bolt.Meta(*bolt.META.unpack_from(file, offset)).pack()
        file[offset : offset + len(meta)] = meta
    return abbreviated(bytes(file))[:bytes_max]


def good() -> Iterator[tuple[str, bytes]]:
    """Yield the valid samples."""
    keys = [put(2, b"a", bytes(600)), put(3, b"\xff", lease=5), put(4, b"b", bytes(400)), delete(5, b"b")]
    others = {buckets.LEASES: [lease(5, 60)], buckets.META: [(buckets.COMPACTIONS[0], buckets.revision_key(3))]}
    yield "keys", abbreviated(database({buckets.KEYS: keys, **others}))
    roles = named(Role(name=b"read", keyPermission=[{"permType": 2, "key": b"a", "range_end": b"b"}]))
    users = named(User(name=b"admin", password=b"$2a$04$" + b"." * 53, roles=["read", "root"]))
    yield "accounts", abbreviated(database({buckets.KEYS: (), buckets.ROLES: roles, buckets.USERS: users}))
    yield "key-list", abbreviated(b"".join(len(record).to_bytes(4, "big") + record for _, record in keys[:3]))


def bad() -> Iterator[tuple[str, bytes]]:
    """Yield the invalid samples."""
    yield "truncated", abbreviated(database({buckets.KEYS: ()})[:-_PAGE_BYTES])
    yield "no-keys", abbreviated(database({b"other": ()}))
