"""Convert what a cluster has withdrawn to the records of a bucket that etcd ignores, and back."""

from collections.abc import Iterator
from itertools import batched
from typing import Annotated, Final

import msgspec

from txvbcast.security.withdrawals import REMOVALS_MAX, REVOKED_MAX
from txvbcast.wire.messages import NodeId
from txvbcast.wire.users import KEY_ID_BYTES, NOTE_CHARS_MAX, UnixUs

_KeyId = Annotated[bytes, msgspec.Meta(min_length=KEY_ID_BYTES, max_length=KEY_ID_BYTES)]
_Note = Annotated[str, msgspec.Meta(max_length=NOTE_CHARS_MAX)]

#: The number of revoked keys or removed users in one record, which is encoded in one step.
_RECORD_ITEMS: Final = 500


class Withdrawn(msgspec.Struct, omit_defaults=True):
    """The facts that keep old certificates from working in a restored cluster. A record holds some of them.

    :ivar revoked: the note on each revoked key, by key ID.
    :ivar removals: the Unix time in microseconds at which a user was last removed, by name.
    :ivar removed_members: the IDs of the removed members.
    :ivar highest_id: the highest ID that a member has ever had.
    """

    revoked: dict[_KeyId, _Note] = {}
    removals: dict[str, UnixUs] = {}
    removed_members: tuple[NodeId, ...] = ()
    highest_id: NodeId | None = None

    def records(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of the bucket, in order. There is at least one."""
        for number, part in enumerate(self._parts()):
            yield number.to_bytes(4), msgspec.msgpack.encode(part)

    def _parts(self) -> Iterator[Withdrawn]:
        yield Withdrawn(removed_members=self.removed_members, highest_id=self.highest_id)
        for revoked in batched(self.revoked.items(), _RECORD_ITEMS, strict=False):
            yield Withdrawn(revoked=dict(revoked))
        for removals in batched(self.removals.items(), _RECORD_ITEMS, strict=False):
            yield Withdrawn(removals=dict(removals))

    def add(self, record: bytes) -> None:
        """Add the contents of a record.

        :raises ValueError: the record is invalid, or a table would exceed its limit.
        """
        part = msgspec.msgpack.decode(record, type=Withdrawn)
        self.revoked |= part.revoked
        self.removals |= part.removals
        self.removed_members = part.removed_members or self.removed_members
        self.highest_id = part.highest_id or self.highest_id
        if len(self.revoked) > REVOKED_MAX or len(self.removals) > REMOVALS_MAX:
            raise ValueError("too many revoked keys or removed users")
