"""Find the facts about a backup's cluster that decide the settings of the restored node."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import takewhile

import attrs
import msgspec

from txvbcast.api.etcd.dbfile.reader import EtcdSnapshot
from txvbcast.deploy.takeover import Takeover
from txvbcast.errors import StoreError
from txvbcast.managers.users import AccountRow, etcd_had_auth
from txvbcast.node.formats.backup_format import unpack
from txvbcast.node.formats.restored_log import membership_of
from txvbcast.node.formats.snapshot_format import Rows
from txvbcast.security.permissions import ADMIN
from txvbcast.wire.messages import Entry
from txvbcast.wire.users import USERS_MANAGER


@attrs.frozen
class BackupOrigin:
    """The history of a backup's cluster.

    :ivar removed: the IDs of its removed members.
    :ivar highest_id: the highest ID that a member has ever had.
    :ivar had_auth: whether the etcd from which its data came had authentication enabled, or None if that is unknown.
    :ivar has_etcd_admin: whether the backup is an etcd snapshot with a user called ``admin``.
    """

    removed: frozenset[int] = frozenset()
    highest_id: int = 0
    had_auth: bool | None = None
    has_etcd_admin: bool = False

    @classmethod
    def of_etcd(cls, snapshot: EtcdSnapshot) -> BackupOrigin:
        """Examine an etcd snapshot."""
        has_admin = snapshot.has_auth and any(user.name == ADMIN.encode() for user in snapshot.users())
        return cls(had_auth=snapshot.had_auth, has_etcd_admin=has_admin)

    @classmethod
    def of_backup(cls, read: Callable[[], Iterator[bytes]]) -> BackupOrigin:
        """Examine a backup, given a function that reads it from the start.

        :raises StoreError: if the backup is corrupt.
        """
        table = membership_of(read())
        highest_id = max((*table.removed, *(each.node_id for each in table.members)), default=0)
        return cls(frozenset(table.removed), highest_id, _had_auth(read()))

    def applied_to(self, takeover: Takeover) -> Takeover:
        """Complete a takeover; see :meth:`~txvbcast.deploy.takeover.Takeover.with_authentication`."""
        settings = takeover.port.settings
        if self.has_etcd_admin and settings.client_ca and settings.client_certificates == "users":
            takeover = takeover.with_warnings(
                f"the common name {ADMIN} names no user; give such a client a password, or another user's certificate"
            )
        return takeover.with_authentication(self.had_auth)


def _had_auth(chunks: Iterator[bytes]) -> bool | None:
    """Search the backup's snapshot for the record, which no log entry changes."""
    for frame in takewhile(lambda content: not isinstance(content, Entry), unpack(chunks)):
        if isinstance(frame, Rows) and frame.part == USERS_MANAGER:
            try:
                found = etcd_had_auth(msgspec.msgpack.decode(frame.rows, type=dict[str, AccountRow]))
            except msgspec.MsgspecError as error:
                raise StoreError(f"the backup's users are corrupt: {error}") from error
            if found is not None:
                return found
    return None
