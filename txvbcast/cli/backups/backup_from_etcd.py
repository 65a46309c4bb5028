"""Convert an etcd snapshot to a txvbcast backup, so that it is restored like any other backup.

The backup has a snapshot at seq 1 and no log entries. Every key therefore has version 1 in the native and HTTP APIs.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final

from txvbcast.api.etcd.dbfile.reader import EtcdSnapshot
from txvbcast.cli.backups.etcd_accounts import WARNINGS_MAX, ImportedAccounts
from txvbcast.config import Config
from txvbcast.config.units import format_approximate_size
from txvbcast.core.base import epochs
from txvbcast.core.base.compacted_prefix import CompactedPrefix
from txvbcast.errors import StoreError
from txvbcast.kv.manager import KeyValueFactory
from txvbcast.kv.store import KvStore
from txvbcast.node.formats.backup_format import BackupHeader, pack
from txvbcast.node.formats.snapshot_format import VERSION, DeltaHeader, Packer, pack_rows
from txvbcast.node.managers.manager_snapshots import OF_TABLE
from txvbcast.wire.key_names import name_of
from txvbcast.wire.kv_values import StoredValue
from txvbcast.wire.messages import LEVEL, Run
from txvbcast.wire.users import USERS_MANAGER

#: The TTL of the leases in a file from txvbcast 0.1, which has only their IDs.
UNKNOWN_TTL_S: Final = 60

#: The data that a node leaves out of its etcd snapshots.
_NOT_WRITTEN: Final = (
    "access tokens",
    "passwords set with 'vbcast user'",
    "the permissions operate, announce and run",
    "other resource managers",
)

_SEQ: Final = 1
_NODE_ID: Final = 1


class EtcdImport:
    """The conversion of one etcd snapshot. Creating it reads and checks everything that a restore would use.

    :param config: the configuration of the node to restore to, or None to only check the snapshot.
    :raises StoreError: the snapshot is corrupt, or the node has no key-value store.
    """

    def __init__(self, snapshot: EtcdSnapshot, config: Config | None = None) -> None:
        self._snapshot = snapshot
        self._config = config
        self._store_name = "kv" if config is None else _store_name(config)
        self._keeps_access = snapshot.kept_access or (config is not None and config.etcd.has_policy)
        self._accounts = ImportedAccounts(snapshot.roles(), snapshot.users(), snapshot.had_auth, self._keeps_access)
        self._accounts.withdraw(snapshot.withdrawn)
        self._made_unix_s = time.time()
        self._counts: Counter[str] = Counter()
        self._size_bytes = sum(map(len, self._frames(self._counts)))

    @property
    def exceeds_quota(self) -> bool:
        """Whether the keys and values exceed the node's ``kv.quota``."""
        return self._config is not None and 0 < self._config.kv.quota_bytes < self._counts["bytes"]

    def backup(self) -> Iterator[bytes]:
        """Yield the backup in chunks. Its cluster ID is empty, because no txvbcast cluster has made it."""
        origin = ("etcd", "", _NODE_ID, (_NODE_ID,))
        header = BackupHeader(_SEQ, *origin, self._made_unix_s, self._size_bytes, level=LEVEL)
        return pack(header, self._frames(Counter()), ())

    def to_json(self) -> dict[str, Any]:
        """Return the snapshot's revision, the amount of data that is carried over, and the warnings."""
        found = {"format": "etcd", "revision": self._snapshot.revision, **self._amounts(), "warnings": self._warnings()}
        if self._snapshot.is_from_node:
            found |= {"lacks": self._lacking(), "users_without_password": self._accounts.without_password}
        return found

    def describe(self) -> list[str]:
        """Return the same information as :meth:`to_json` as lines of text, and name what is never carried over."""
        amounts = ", ".join(f"{name}: {count}" for name, count in self._amounts().items())
        return [
            f"etcd snapshot at revision {self._snapshot.revision} ({amounts}).",
            "Not carried over: earlier revisions, the remaining time of leases, members and login tokens.",
            *(self._describe_lacking() if self._snapshot.is_from_node else ()),
            *(f"Warning: {warning}." for warning in self._warnings()),
        ]

    def _lacking(self) -> tuple[str, ...]:
        lacking = _NOT_WRITTEN if self._snapshot.has_withdrawn else ("revocations", *_NOT_WRITTEN)
        return lacking if self._accounts.users else ("all users, passwords and roles", *lacking)

    def _describe_lacking(self) -> Iterator[str]:
        yield f"Unlike a file from 'vbcast backup', this one lacks: {'; '.join(self._lacking())}."
        if not self._snapshot.has_withdrawn:
            yield "Revoked certificates and those of removed members work again if their CA is trusted; revoke them."
        if names := self._accounts.without_password:
            more = f" and {len(names) - WARNINGS_MAX} more" if len(names) > WARNINGS_MAX else ""
            yield f"Users without a password: {', '.join(names[:WARNINGS_MAX])}{more}."

    def _amounts(self) -> dict[str, int]:
        counts, accounts = self._counts, self._accounts
        return {"keys": counts["keys"], "leases": counts["leases"], "users": accounts.users, "roles": accounts.roles}

    def _warnings(self) -> list[str]:
        snapshot, counts = self._snapshot, self._counts
        found = self._accounts.warnings()
        if snapshot.is_key_list:
            found.append(
                "txvbcast 0.1 wrote this file, so it has no users, roles or TTLs; "
                f"each lease gets a TTL of {UNKNOWN_TTL_S} s"
            )
        if self._accounts.passwords and not snapshot.has_auth and not self._keeps_access:
            found.append("authentication was disabled in etcd, but its users' passwords are valid in the new cluster")
        if snapshot.has_corrupt_meta:
            found.append("one of the database's two meta pages is corrupt, so etcd's last writes may be missing")
        if snapshot.has_alarms:
            found.append("etcd had raised an alarm, which is not carried over")
        if snapshot.has_lease_0:
            found.append("a lease with ID 0 is not carried over; that ID is invalid, and no key is attached to it")
        if counts["orphans"]:
            found.append(f"keys whose lease does not exist are kept without a lease: {counts['orphans']}")
        if counts["large"]:
            found.append(f"keys that exceed limits.payload can be read, but not written back: {counts['large']}")
        if self.exceeds_quota:
            size = format_approximate_size(counts["bytes"])
            found.append(f"the keys and values take {size}, which exceeds kv.quota; raise it before the first start")
        return found

    def _frames(self, counts: Counter[str]) -> Iterator[bytes]:
        """Yield the frames of the backup's snapshot, and count their contents in ``counts``."""
        store, name = KvStore(), self._store_name
        store.begin_revisions(self._snapshot.revision)
        store.compact(self._snapshot.revision)
        parts: dict[str, Iterable[tuple[str, Any]]] = {
            f"{name}{OF_TABLE}counters": store.tables["counters"].all_rows(),
            f"{name}{OF_TABLE}leases": self._lease_rows(counts),
            USERS_MANAGER: self._accounts.rows(),
            name: self._key_rows(counts),
        }
        runs, removed = (Run(_SEQ, epochs.pair(1, _NODE_ID)),), self._snapshot.withdrawn.removed_members
        prefix = CompactedPrefix(_SEQ, 0, runs, members=(), seen=(), removed=removed)
        packer = Packer()
        yield packer.pack(DeltaHeader(VERSION, prefix, 0, tuple(parts), (), self._made_unix_s))
        for part, rows in parts.items():
            yield from map(packer.pack, pack_rows(part, rows))
        yield packer.end()

    def _lease_rows(self, counts: Counter[str]) -> Iterator[tuple[str, int]]:
        snapshot = self._snapshot
        unknown = ((lease, UNKNOWN_TTL_S) for lease in snapshot.attached_leases())
        for lease, ttl_s in unknown if snapshot.is_key_list else snapshot.leases():
            counts["leases"] += 1
            yield str(lease), ttl_s

    def _key_rows(self, counts: Counter[str]) -> Iterator[tuple[str, StoredValue]]:
        snapshot, config = self._snapshot, self._config
        for record in snapshot.keys():  # noqa: SIM118 - not a dictionary
            key, value, lease = record.key, record.value, record.lease
            if lease and not snapshot.is_key_list and not snapshot.has_lease(lease):
                counts["orphans"] += 1
                lease = 0
            counts["keys"] += 1
            counts["bytes"] += len(key) + len(value)
            counts["large"] += config is not None and len(key) + len(value) > config.protocol.limits.payload
            yield (
                name_of(key),
                StoredValue(value, _SEQ, record.create_revision, record.mod_revision, record.version, lease),
            )


def _store_name(config: Config) -> str:
    """Return the name of the key-value store that the node serves on its etcd port."""
    for manager in config.resource_managers:
        if manager.plugin == KeyValueFactory.plugin:
            return manager.name
    raise StoreError(f"node {config.node_id} has no key-value store; add the plugin 'kv' to its resource_managers")
