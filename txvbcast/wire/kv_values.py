"""The records of keys and key events that the key-value store shares with its APIs."""

import msgspec


class StoredValue(msgspec.Struct, array_like=True, gc=False):
    """A current or past value of a key, with its metadata. Instances are shared, so they must not be modified.

    :ivar seq: the seq of the entry that wrote the value.
    :ivar created: the revision at which the key was created. 0 means that it predates revisions.
    :ivar modified: the revision of this write. 0 means that it predates revisions.
    :ivar writes: the number of writes since the key was created, from 1; 0 marks a deletion.
    :ivar lease: the ID of the key's lease; 0 if it has none.
    """

    #: The fields as every version names them in the layout of a checksum. Checksums of other layouts are not compared.
    __checksum_fields__ = ("value", "version", "created", "modified", "count", "lease")

    value: bytes
    seq: int
    created: int = 0
    modified: int = 0
    writes: int = 1
    lease: int = 0

    @property
    def create_revision(self) -> int:
        """The revision at which the key was created, or the seq if that predates revisions."""
        return self.created or self.seq

    @property
    def mod_revision(self) -> int:
        """The revision of this write, or its seq if it predates revisions."""
        return self.modified or self.seq


class KeyEvent(msgspec.Struct, frozen=True):
    """A change of one key. ``before`` is None if the key did not exist."""

    name: str
    after: StoredValue
    before: StoredValue | None
