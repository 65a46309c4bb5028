"""Read the current keys, leases, users and roles of an etcd snapshot.

etcd stores every retained revision of a key, in the order of writing. To find the latest ones in bounded memory, the
reader indexes the file in a temporary SQLite database.
"""

import hashlib
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import IO, Final

import apsw
import msgspec
from google.protobuf.message import DecodeError

from txvbcast.api.etcd.dbfile import bolt, buckets
from txvbcast.api.etcd.dbfile.bolt_reader import BoltReader, Extent, corrupt, read_extent
from txvbcast.api.etcd.dbfile.withdrawn import Withdrawn
from txvbcast.api.etcd.proto.messages import KeyValue, Lease, Role, User
from txvbcast.errors import StoreError

#: The number of bytes that :func:`is_snapshot` needs.
HEAD_BYTES: Final = 32
#: The highest valid revision or key version. It leaves room for the revision jump of a restore.
NUMBER_MAX: Final = 1 << 62

_LENGTH_BYTES: Final = 4
_CHUNK_BYTES: Final = 1 << 18
_SCHEMA: Final = """
    PRAGMA journal_mode = OFF;
    CREATE TABLE keys (key BLOB PRIMARY KEY, offset INTEGER, size INTEGER, lease INTEGER) WITHOUT ROWID;
    CREATE TABLE leases (id INTEGER PRIMARY KEY, ttl_s INTEGER);
"""


def is_snapshot(head: bytes) -> bool:
    """Return whether a file that starts with ``head`` was written by ``etcdctl snapshot save``."""
    return bolt.is_database(head) or _is_key_list(head)


def _is_key_list(head: bytes) -> bool:
    """Recognize what txvbcast 0.1 sent in place of a database: ``KeyValue`` messages, each after its length."""
    return head[:1] in (b"\0", b"\1") and head[_LENGTH_BYTES:].startswith(b"\x0a") or head == hashlib.sha256().digest()


@contextmanager
def open_snapshot(file: IO[bytes], checks_hash: bool = True) -> Iterator[EtcdSnapshot]:
    """Verify and index the etcd snapshot in a seekable file.

    :param checks_hash: whether the file must end with its SHA-256. A database from etcd's data directory does not.
    :raises StoreError: the file is corrupt or truncated, or the index cannot be written.
    """
    try:
        with closing(apsw.Connection("")) as index:
            yield EtcdSnapshot(file, index, checks_hash)
    except apsw.Error as error:
        raise StoreError(f"cannot index the etcd snapshot in a temporary file: {error}; check TMPDIR") from error


class EtcdSnapshot:
    """The contents of an etcd snapshot. Create it with :func:`open_snapshot`.

    :ivar revision: the revision of the store.
    :ivar is_key_list: whether txvbcast 0.1 wrote the file, which then has only keys.
    :ivar has_auth: whether authentication was enabled.
    :ivar had_auth: the same if etcd wrote the file. txvbcast cannot always enable authentication, so for its files,
        this is whether the cluster or the etcd that it replaced required it, or None if that is unknown.
    :ivar is_from_node: whether txvbcast wrote the file, which then has an empty list of members.
    :ivar kept_access: whether the data come from a cluster with etcd's access policy.
    :ivar withdrawn: the revoked keys, removed users and removed members of the cluster that wrote the file.
    :ivar has_withdrawn: whether the file has such a record.
    :ivar has_alarms: whether an alarm was raised.
    :ivar has_corrupt_meta: whether one of the database's two meta pages is corrupt.
    :ivar has_lease_0: whether a lease with the invalid ID 0 was skipped. txvbcast 0.2 could write one.
    """

    def __init__(self, file: IO[bytes], index: apsw.Connection, checks_hash: bool) -> None:
        self.revision = 1
        self.has_auth = self.has_alarms = self.has_lease_0 = self.kept_access = self.has_withdrawn = False
        self.withdrawn = Withdrawn()
        self.had_auth: bool | None = None
        self._file = file
        self._index = index
        file.seek(0)
        self.is_from_node = self.is_key_list = _is_key_list(file.read(HEAD_BYTES))
        self._database = None if self.is_key_list else BoltReader(file)
        self.has_corrupt_meta = self._database is not None and self._database.has_corrupt_meta
        size = file.seek(0, os.SEEK_END)
        if checks_hash:
            self._check_hash(size)
        index.execute(_SCHEMA).fetchall()
        index.execute("BEGIN")
        if self._database is None:
            self._index_key_list(size - size % buckets.SECTOR_BYTES)
        else:
            self._index_database(self._database)
        index.execute("COMMIT")

    def keys(self) -> Iterator[KeyValue]:
        """Yield a ``KeyValue`` message for each key that exists at :attr:`revision`, in key order."""
        for offset, size in self._index.execute("SELECT offset, size FROM keys ORDER BY key"):
            yield self._message(KeyValue, Extent(offset, size))

    def leases(self) -> Iterator[tuple[int, int]]:
        """Yield the ID and the TTL in seconds of each lease."""
        yield from self._index.execute("SELECT id, ttl_s FROM leases")

    def has_lease(self, lease: int) -> bool:
        """Return whether the snapshot has a lease with this ID."""
        return bool(self._index.execute("SELECT 1 FROM leases WHERE id = ?", (lease,)).fetchall())

    def attached_leases(self) -> Iterator[int]:
        """Yield the IDs of the leases that keys refer to."""
        return (lease for (lease,) in self._index.execute("SELECT DISTINCT lease FROM keys WHERE lease != 0"))

    def users(self) -> Iterator[User]:
        """Yield a ``User`` message for each user."""
        return self._messages(buckets.USERS, User)

    def roles(self) -> Iterator[Role]:
        """Yield a ``Role`` message for each role."""
        return self._messages(buckets.ROLES, Role)

    def _messages[Record: (KeyValue, Lease, Role, User)](self, bucket: bytes, kind: type[Record]) -> Iterator[Record]:
        for _, extent in self._database.items(bucket) if self._database else ():
            yield self._message(kind, extent)

    def _message[Record: (KeyValue, Lease, Role, User)](self, kind: type[Record], extent: Extent) -> Record:
        try:
            return kind.FromString(read_extent(self._file, extent))
        except DecodeError as error:
            raise corrupt(extent.offset, f"invalid {kind.DESCRIPTOR.name} record") from error

    def _check_hash(self, size: int) -> None:
        end = size - buckets.DIGEST_BYTES
        if end % buckets.SECTOR_BYTES:
            copied = "; to restore a database from etcd's data directory, use 'vbcast restore --skip-hash-check'"
            advice = "" if self.is_key_list or size % buckets.SECTOR_BYTES else copied
            raise StoreError(f"the etcd snapshot does not end with a SHA-256, so it may be truncated{advice}")
        digest = hashlib.sha256()
        for offset in range(0, end, _CHUNK_BYTES):
            digest.update(read_extent(self._file, Extent(offset, min(_CHUNK_BYTES, end - offset))))
        if digest.digest() != read_extent(self._file, Extent(end, buckets.DIGEST_BYTES)):
            raise StoreError("the etcd snapshot is corrupt: its SHA-256 does not match")

    def _index_key_list(self, end: int) -> None:
        offset = 0
        while offset + _LENGTH_BYTES <= end:
            size = int.from_bytes(read_extent(self._file, Extent(offset, _LENGTH_BYTES)), "big")
            if not size:  # the padding
                return
            extent = Extent(offset + _LENGTH_BYTES, size)
            self._index_key(self._message(KeyValue, extent), extent)
            offset = extent.offset + size

    def _index_database(self, database: BoltReader) -> None:
        if not database.has_bucket(buckets.KEYS):
            raise StoreError("the file is a bbolt database, but not etcd's: it has no bucket called 'key'")
        for key, extent in database.items(buckets.KEYS):
            self._reach(key.removesuffix(buckets.TOMBSTONE) if len(key) > buckets.REVISION.size else key, extent)
            record = self._message(KeyValue, extent)
            if len(key) > buckets.REVISION.size:
                self._index.execute("DELETE FROM keys WHERE key = ?", (record.key,))
            elif extent.size:  # 'etcdutl snapshot restore --bump-revision' leaves an empty record
                self._index_key(record, extent)
        for key, extent in database.items(buckets.META):
            if key in buckets.COMPACTIONS:  # a compaction may have removed all records of the last revision
                self._reach(read_extent(self._file, extent), extent)
        for _, extent in database.items(buckets.LEASES):
            lease = self._message(Lease, extent)
            if not lease.ID:
                self.has_lease_0 = True
                continue
            if not 0 < lease.TTL <= buckets.TTL_S_MAX:
                raise corrupt(extent.offset, f"invalid lease with ID {lease.ID} and TTL {lease.TTL}")
            self._index.execute("INSERT OR REPLACE INTO leases VALUES (?, ?)", (lease.ID, lease.TTL))
        for key, extent in database.items(buckets.AUTH):
            self.has_auth |= key == buckets.AUTH_ENABLED and read_extent(self._file, extent) == b"\1"
        for key, extent in database.items(buckets.META):
            if key == buckets.HAD_AUTH:
                self.had_auth = read_extent(self._file, extent) != b"\0"
            self.kept_access |= key == buckets.KEPT_ACCESS
        for _, extent in database.items(buckets.WITHDRAWN):
            self.has_withdrawn = True
            try:
                self.withdrawn.add(read_extent(self._file, extent))
            except (ValueError, msgspec.MsgspecError) as error:
                raise corrupt(extent.offset, f"invalid record of withdrawn credentials: {error}") from error
        has_members = any(database.items(buckets.MEMBERS))
        self.is_from_node = database.has_bucket(buckets.MEMBERS) and not has_members
        if self.has_auth or has_members:
            self.had_auth = self.has_auth
        self.has_alarms = any(database.items(buckets.ALARMS))

    def _reach(self, encoded: bytes, extent: Extent) -> None:
        """Decode a revision, and advance :attr:`revision` to it if it is higher."""
        if len(encoded) != buckets.REVISION.size or (revision := buckets.REVISION.unpack(encoded)[0]) > NUMBER_MAX:
            raise corrupt(extent.offset, "invalid revision")
        self.revision = max(self.revision, revision)

    def _index_key(self, record: KeyValue, extent: Extent) -> None:
        has_revisions = 0 < record.create_revision <= record.mod_revision <= NUMBER_MAX
        if not record.key or not has_revisions or not 0 < record.version <= NUMBER_MAX:
            raise corrupt(extent.offset, "a record has no key, or an invalid revision or version")
        self.revision = max(self.revision, record.mod_revision)
        self._index.execute("INSERT OR REPLACE INTO keys VALUES (?, ?, ?, ?)", (record.key, *extent, record.lease))
