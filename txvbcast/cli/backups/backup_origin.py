"""Find the facts about a backup's cluster that decide the settings of the restored node.

Modules that only a restore needs are imported late, because they would double the time of a small backup.
"""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

import attrs
import msgspec

from txvbcast.errors import StoreError
from txvbcast.node.formats.backup_format import BackupHeader, Content, unpack
from txvbcast.node.formats.snapshot_format import Rows
from txvbcast.wire.account_rows import AccountRow, etcd_had_auth, kept_etcd_access
from txvbcast.wire.actions import ACTIONS_MANAGER
from txvbcast.wire.etcd_offer import EtcdOffer
from txvbcast.wire.external_messages import state_manager
from txvbcast.wire.labels import CHECK_MARKER, INTERNAL_PREFIX, NOBODY, SETTLEMENT, labels_of
from txvbcast.wire.messages import Entry
from txvbcast.wire.users import USERS_MANAGER

if TYPE_CHECKING:
    from txvbcast.api.etcd.dbfile.reader import EtcdSnapshot
    from txvbcast.core.base.former_members import FormerMember
    from txvbcast.deploy.takeover import Takeover

from typing import Final

LACKS_POLICY: Final = (
    "the backup lacks the etcd access policy, and etcd's file has only that of the move, so later restrictions are lost"
)


@attrs.define
class BackupOrigin:
    """The history of a backup's cluster, which is filled in as the backup is read.

    :ivar members: its members, if the backup has their names and addresses.
    :ivar removed: the IDs of its removed members.
    :ivar highest_id: the highest ID that a member has ever had.
    :ivar had_auth: whether the etcd from which its data came had authentication enabled, or None if that is unknown.
    :ivar has_etcd_admin: whether the backup is an etcd snapshot with a user called ``admin``.
    :ivar is_from_node: whether txvbcast wrote the file.
    :ivar kept_access: whether the cluster has had etcd's access policy.
    :ivar offer: the etcd port of the node that made the backup.
    :ivar parts: the names of the snapshot's parts, and those that its transactions address.
    """

    members: tuple[FormerMember, ...] = ()
    removed: frozenset[int] = frozenset()
    highest_id: int = 0
    had_auth: bool | None = None
    has_etcd_admin: bool = False
    is_from_node: bool = True
    kept_access: bool = False
    offer: EtcdOffer = attrs.field(factory=EtcdOffer)
    parts: set[str] = attrs.field(factory=set)

    @property
    def managers(self) -> set[str]:
        """The names of the resource managers that have data in the backup, except those that every node has."""
        from txvbcast.node.managers.manager_snapshots import OF_TABLE

        names = {part.partition(OF_TABLE)[0].removeprefix(INTERNAL_PREFIX) for part in self.parts - {SETTLEMENT}}
        return names - {NOBODY, CHECK_MARKER, USERS_MANAGER, ACTIONS_MANAGER, *map(state_manager, names)}

    @classmethod
    def of_etcd(cls, snapshot: EtcdSnapshot) -> BackupOrigin:
        """Examine an etcd snapshot."""
        from txvbcast.security.permissions import ADMIN

        has_admin = snapshot.has_auth and any(user.name == ADMIN.encode() for user in snapshot.users())
        return cls(
            removed=frozenset(snapshot.withdrawn.removed_members),
            highest_id=snapshot.withdrawn.highest_id or 0,
            had_auth=snapshot.had_auth,
            has_etcd_admin=has_admin,
            is_from_node=snapshot.is_from_node,
            kept_access=snapshot.kept_access,
        )

    @classmethod
    def of_backup(cls, chunks: Iterable[bytes]) -> BackupOrigin:
        """Examine a whole backup.

        :raises StoreError: if the backup is corrupt.
        """
        from txvbcast.core.base.former_members import FormerMember
        from txvbcast.node.formats.restored_log import membership_of

        origin = cls()
        table = membership_of(chunks, origin.unpack)
        origin.members = tuple(FormerMember(each.node_id, each.name, each.peer) for each in table.members if each.peer)
        origin.removed = frozenset(table.removed)
        origin.highest_id = max((*table.removed, *(each.node_id for each in table.members)), default=0)
        return origin

    def unpack(self, chunks: Iterable[bytes]) -> Iterator[Content]:
        """Decode a backup, and note its resource managers and its records of etcd's access policy."""
        for content in unpack(chunks):
            if isinstance(content, BackupHeader) and content.etcd is not None:
                self.offer = content.etcd
                self.had_auth, self.kept_access = self.offer.authentication, self.offer.kept_access
            elif isinstance(content, Rows):
                self.parts.add(content.part)
                if content.part == USERS_MANAGER:
                    self._note_users(content)
            elif isinstance(content, Entry) and content.flight is not None:
                self.parts.update(label.rm for label in labels_of(content.flight))
            yield content

    def _note_users(self, frame: Rows) -> None:
        try:
            rows = msgspec.msgpack.decode(frame.rows, type=dict[str, AccountRow])
            if self.had_auth is None:
                self.had_auth = etcd_had_auth(rows)
        except msgspec.MsgspecError as error:
            raise StoreError(f"the backup's users are corrupt: {error}") from error
        self.kept_access |= kept_etcd_access(rows)

    def applied_to(self, takeover: Takeover) -> Takeover:
        """Complete a takeover; see :meth:`~txvbcast.deploy.takeover.Takeover.with_authentication`."""
        from txvbcast.security.permissions import ADMIN

        settings = takeover.port.settings
        if self.has_etcd_admin and settings.client_ca and settings.client_certificates == "users":
            takeover = takeover.with_warnings(
                f"the common name {ADMIN} names no user; give such a client a password, or another user's certificate"
            )
        return takeover.with_authentication(self.had_auth)
