"""Small etcd snapshots, and the state that a node loads from their conversion."""

import gzip
import hashlib
import io
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs

from txvbcast.api.etcd.convert import key_value
from txvbcast.api.etcd.dbfile import buckets
from txvbcast.api.etcd.dbfile.bolt_writer import BoltWriter, Items
from txvbcast.api.etcd.dbfile.reader import open_snapshot
from txvbcast.api.etcd.proto.messages import KeyValue, Lease
from txvbcast.builtin.users import UsersManager
from txvbcast.cli.backups.backup_from_etcd import EtcdImport
from txvbcast.config import Config
from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.store import KvStore
from txvbcast.node.formats.backup_format import BackupHeader, Complete, unpack
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.security.users import Users


def recorded(name: str) -> bytes:
    """Return a file that was recorded from a real server; see :mod:`tests.api.etcd.dbfile.servers`."""
    return gzip.decompress((Path(__file__).parent / "data" / f"{name}.gz").read_bytes())


def sealed(data: bytes) -> bytes:
    """Append the SHA-256 that ends a snapshot."""
    return data + hashlib.sha256(data).digest()


def database(contents: Mapping[bytes, Items], page_bytes: int = 512) -> bytes:
    """Return a bbolt database with these buckets."""
    writer = BoltWriter(page_bytes)
    body = b"".join(writer.body(contents))
    return writer.head() + body


def put(revision: int, key: bytes, value: bytes = b"v", **fields: int) -> tuple[bytes, bytes]:
    """Return the record of a write."""
    numbers = {"create_revision": revision, "mod_revision": revision, "version": 1, **fields}
    return buckets.revision_key(revision), KeyValue(key=key, value=value, **numbers).SerializeToString()


def delete(revision: int, key: bytes) -> tuple[bytes, bytes]:
    """Return the record of a deletion."""
    return buckets.revision_key(revision) + buckets.TOMBSTONE, KeyValue(key=key).SerializeToString()


def lease(number: int, ttl_s: int) -> tuple[bytes, bytes]:
    """Return the record of a lease."""
    return buckets.LEASE_ID.pack(number), Lease(ID=number, TTL=ttl_s).SerializeToString()


def named(*records: Any) -> Items:
    """Return the records of users or roles."""
    return sorted((record.name, record.SerializeToString()) for record in records)


@attrs.frozen
class Restored:
    """The state of a node that has loaded a converted snapshot, and the report of the conversion."""

    store: KvStore
    users: Users
    report: dict[str, Any]

    @property
    def keys(self) -> list[Any]:
        """A ``KeyValue`` message for each key, in order."""
        return [key_value(*row) for row in self.store.between(b"", None)]


def restored(data: bytes, config: Config | None = None, checks_hash: bool = True) -> Restored:
    """Convert an etcd snapshot, and load the result as a node does."""
    kv, users = KeyValueManager(), Users()
    managers = ResourceManagers([UsersManager(users), kv])
    loaded = managers.empty()
    with open_snapshot(io.BytesIO(data), checks_hash) as snapshot:
        conversion = EtcdImport(snapshot, config)
        for content in unpack(conversion.backup()):
            if not isinstance(content, BackupHeader | Complete):
                loaded.add(content, "", 0)
    managers.restore(loaded)
    return Restored(kv.store, users, conversion.to_json())
