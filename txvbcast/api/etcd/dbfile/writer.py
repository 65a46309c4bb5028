"""Encode a key-value store as an etcd snapshot, in short steps and without copying its values."""

import hashlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from heapq import merge
from itertools import islice
from typing import Any, Final

import attrs

from txvbcast.api.etcd.convert import key_value
from txvbcast.api.etcd.dbfile import buckets
from txvbcast.api.etcd.dbfile.bolt_writer import BoltWriter, Items
from txvbcast.api.etcd.dbfile.withdrawn import Withdrawn
from txvbcast.api.etcd.proto.messages import Lease, Role, User
from txvbcast.kv.reader import Row
from txvbcast.runtime.steps import Steps

#: One step encodes about this many bytes or elements. The former is also the maximum size of a chunk.
CHUNK_BYTES: Final = 256 << 10
CHUNK_ELEMENTS: Final = 300
#: The number of keys or leases that one step sorts.
RUN_ITEMS: Final = 2048


@attrs.frozen
class Contents:
    """The data for an etcd snapshot. Each iterable is read once, in any order.

    :ivar leases: the ID and the TTL in seconds of each lease.
    :ivar users: ``User`` messages.
    :ivar roles: ``Role`` messages.
    :ivar had_auth: whether the cluster's policy or the etcd that it replaced required authentication, if known.
    :ivar kept_access: whether the cluster has had etcd's access policy.
    :ivar has_auth: whether to enable authentication.
    :ivar withdrawn: the revoked keys, removed users and removed members. They must not change during the encoding.
    """

    revision: int
    rows: Iterable[Row]
    leases: Iterable[tuple[int, int]] = ()
    users: Iterable[User] = ()
    roles: Iterable[Role] = ()
    had_auth: bool | None = None
    kept_access: bool = False
    has_auth: bool = False
    withdrawn: Withdrawn = attrs.field(factory=Withdrawn)


class _SortedPairs[A, B]:
    """Pairs that are sorted in steps, and can then be read repeatedly. Each pair costs two references."""

    def __init__(self, key: Callable[[tuple[A, B]], Any]) -> None:
        self._key = key
        self._runs: list[tuple[tuple[Any, ...], ...]] = []

    def add(self, pairs: Iterable[tuple[A, B]], count: int = 0) -> Steps[None]:
        pairs = iter(pairs)
        while run := sorted(islice(pairs, count or RUN_ITEMS), key=self._key):
            self._runs.append(tuple(zip(*run, strict=True)))
            yield

    def __iter__(self) -> Iterator[tuple[A, B]]:
        return merge(*(zip(firsts, seconds, strict=True) for firsts, seconds in self._runs), key=self._key)

    def free(self) -> Steps[None]:
        while self._runs:
            del self._runs[-8:]
            yield


def encode(contents: Contents) -> Generator[tuple[bytes, int] | None]:
    """Yield the snapshot in chunks, each with the number of database bytes after it. The last chunk is the SHA-256.

    None is yielded after each step that has no chunk ready, to let the caller return control to the reactor.
    """
    rows = _SortedPairs[str, Any](lambda row: row[1].mod_revision)
    leases = _SortedPairs[bytes, int](lambda lease: lease[0])
    users, roles = (_SortedPairs[bytes, bytes](lambda record: record[0]) for _ in range(2))
    attached: set[int] = set()
    yield from rows.add(_noting_leases(contents.rows, attached))
    yield from leases.add(_all_leases(contents.leases, attached))
    yield from users.add(((user.name, user.SerializeToString()) for user in contents.users), 64)
    yield from roles.add(((role.name, role.SerializeToString()) for role in contents.roles), 4)

    def all_buckets() -> Mapping[bytes, Items]:
        compacted = buckets.revision_key(contents.revision)
        origin = [] if contents.had_auth is None else [(buckets.HAD_AUTH, bytes([contents.had_auth]))]
        origin += [(buckets.KEPT_ACCESS, b"\1")] if contents.kept_access else []
        return dict.fromkeys(buckets.ALL, ()) | {
            buckets.AUTH: [(buckets.AUTH_ENABLED, b"\1")] if contents.has_auth else (),
            buckets.KEYS: _key_records(rows, contents.revision),
            buckets.LEASES: _lease_records(leases),
            buckets.META: [(name, compacted) for name in buckets.COMPACTIONS if contents.revision] + origin,
            buckets.USERS: users,
            buckets.ROLES: roles,
            buckets.WITHDRAWN: contents.withdrawn.records(),
        }

    counted, size = BoltWriter(), 0
    for nodes in _steps(counted, all_buckets()):
        size += sum(map(len, nodes))
        yield None
    head = counted.head()
    digest = hashlib.sha256(head)
    yield head, size
    for data in map(b"".join, _steps(BoltWriter(), all_buckets())):
        for begin in range(0, len(data), CHUNK_BYTES):
            chunk = data[begin : begin + CHUNK_BYTES]
            digest.update(chunk)
            size -= len(chunk)
            yield chunk, size
    yield from rows.free()
    yield from leases.free()
    yield digest.digest(), 0


def _noting_leases(rows: Iterable[Row], attached: set[int]) -> Iterator[Row]:
    for row in rows:
        if row[1].lease:
            attached.add(row[1].lease)
        yield row


def _all_leases(leases: Iterable[tuple[int, int]], attached: set[int]) -> Iterator[tuple[bytes, int]]:
    for lease, ttl_s in leases:
        attached.discard(lease)
        if lease:  # earlier releases could grant lease 0, which can have no keys
            yield buckets.LEASE_ID.pack(lease), ttl_s
    # A partly applied log entry may have ended a lease whose keys are still visible. etcd would keep them forever.
    for lease in attached:
        yield buckets.LEASE_ID.pack(lease), 1


def _key_records(rows: Iterable[Row], revision: int) -> Items:
    last = position = 0
    for name, value in rows:
        record = key_value(name, value)
        position = position + 1 if record.mod_revision == last else 0
        last = record.mod_revision
        yield buckets.revision_key(last, position), record.SerializeToString()
    if last < revision:  # etcdutl takes the snapshot's revision from the last record; this one deletes no key
        yield buckets.revision_key(revision) + buckets.TOMBSTONE, b""


def _lease_records(leases: Iterable[tuple[bytes, int]]) -> Items:
    for key, ttl_s in leases:
        yield key, Lease(ID=buckets.LEASE_ID.unpack(key)[0], TTL=min(ttl_s, buckets.TTL_S_MAX)).SerializeToString()


def _steps(writer: BoltWriter, contents: Mapping[bytes, Items]) -> Iterator[list[bytes]]:
    """Yield the nodes of a database in groups that fit in a chunk. A larger node is a group of its own."""
    nodes: list[bytes] = []
    size_bytes = elements = 0
    for node in writer.body(contents):
        if size_bytes + len(node) > CHUNK_BYTES or writer.elements - elements > CHUNK_ELEMENTS:
            yield nodes
            nodes, size_bytes, elements = [], 0, writer.elements
        nodes.append(node)
        size_bytes += len(node)
    yield nodes
