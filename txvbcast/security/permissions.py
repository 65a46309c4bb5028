"""A user's effective permissions, compiled from the user's roles for fast lookup."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from txvbcast.security.access import Action
from txvbcast.wire.key_range import EVERYTHING, KeyRange
from txvbcast.wire.users import ALL_MEMBERS, Allowed, Permission

#: The built-in roles, and the action that each permits. ``read`` and ``write`` apply to all keys.
BUILT_IN: Final[Mapping[str, Action]] = {action.value: action for action in Action}
ADMIN: Final = Action.ADMIN.value
#: etcd's name for the ``admin`` role. No other role can have this name.
ROOT: Final = "root"

_READ: Final = Action.READ
_WRITE: Final = Action.WRITE
_OPERATE: Final = Action.OPERATE


class KeyRangeSet:
    """A union of key ranges. Overlapping and adjacent ranges are merged."""

    __slots__ = ("_begins", "_ends")

    def __init__(self, key_ranges: Iterable[KeyRange]) -> None:
        self._begins: list[bytes] = []
        self._ends: list[bytes | None] = []
        for key_range in sorted(key_ranges, key=lambda key_range: key_range.key):
            self._add(b"" if key_range.key == EVERYTHING.key else key_range.key, key_range.end)

    def _add(self, begin: bytes, end: bytes | None) -> None:
        if end is not None and end <= begin:
            return
        last = self._ends[-1] if self._ends else b""
        if not self._ends or last is not None and last < begin:
            self._begins.append(begin)
            self._ends.append(end)
        elif last is not None and (end is None or last < end):
            self._ends[-1] = end

    def __iter__(self) -> Iterator[KeyRange]:
        return map(KeyRange, self._begins, self._ends, strict=False)

    def __bool__(self) -> bool:
        return bool(self._begins)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, KeyRangeSet) and (self._begins, self._ends) == (other._begins, other._ends)

    def covers(self, key_range: KeyRange) -> bool:
        """Return whether every key of ``key_range`` is in this set."""
        index = bisect_right(self._begins, key_range.key) - 1
        if index < 0:
            return False
        end = self._ends[index]
        return end is None or key_range.end is not None and key_range.key < end and key_range.end <= end


_ALL: Final = KeyRangeSet([EVERYTHING])
_NONE: Final = KeyRangeSet([])


class PermissionSet:
    """The effective permissions of one user.

    :param built_in: the actions that the user's built-in roles permit, on all keys.
    :param permissions: the key range permissions of the user's other roles.
    :param runnable: the names of the cluster-wide actions that those roles may run.
    :param announceable: the IDs of the members whose absences those roles may announce, or ``ALL_MEMBERS``.
    """

    __slots__ = ("announceable", "has_all_keys", "may_admin", "may_operate", "read", "runnable", "write")

    def __init__(
        self,
        built_in: Iterable[Action],
        permissions: Sequence[Permission],
        runnable: Iterable[str] = (),
        announceable: Iterable[int] = (),
    ) -> None:
        everywhere = set(built_in)
        self.runnable = frozenset(runnable)
        self.announceable = frozenset(announceable)
        self.may_admin = Action.ADMIN in everywhere
        self.may_operate = self.may_admin or Action.OPERATE in everywhere
        writes = self.may_admin or Action.WRITE in everywhere
        self.write = _ALL if writes else _key_ranges(permissions, Allowed.WRITE, Allowed.WRITE_ONLY)
        reads = writes or Action.READ in everywhere
        self.read = _ALL if reads else _key_ranges(permissions, Allowed.READ, Allowed.WRITE)
        self.has_all_keys = self.read.covers(EVERYTHING) and self.write.covers(EVERYTHING)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PermissionSet) and all(
            getattr(self, name) == getattr(other, name) for name in self.__slots__
        )

    def __bool__(self) -> bool:
        """Return whether the user has any permission at all."""
        return self.may_operate or bool(self.read) or bool(self.write) or bool(self.runnable or self.announceable)

    def includes(self, other: PermissionSet) -> bool:
        """Return whether this set permits everything that ``other`` does."""
        return self is other or (
            self.may_admin >= other.may_admin
            and self.may_operate >= other.may_operate
            and (self.may_admin or (self.runnable >= other.runnable and self.announceable >= other.announceable))
            and all(map(self.read.covers, other.read))
            and all(map(self.write.covers, other.write))
        )

    def allow(self, action: Action, key_range: KeyRange) -> bool:
        """Return whether ``action`` is permitted on every key in ``key_range``."""
        if action is _READ:
            return self.read.covers(key_range)
        if action is _WRITE:
            return self.write.covers(key_range)
        return self.may_operate if action is _OPERATE else self.may_admin

    def allow_announcing(self, member: int | None) -> bool:
        """Return whether the user may announce absences of ``member`` or, if that is None, of at least one member."""
        if self.may_operate or ALL_MEMBERS in self.announceable:
            return True
        return bool(self.announceable) if member is None else member in self.announceable

    def allow_some(self, action: Action) -> bool:
        """Return whether ``action`` is permitted on at least one key."""
        return (
            bool(self.read if action is _READ else self.write)
            if action in (_READ, _WRITE)
            else self.allow(action, EVERYTHING)
        )


def _key_ranges(permissions: Sequence[Permission], *wanted: Allowed) -> KeyRangeSet:
    return KeyRangeSet([KeyRange(each.key, each.end) for each in permissions if each.allowed in wanted]) or _NONE


#: The permissions of a user without roles.
NO_PERMISSIONS: Final = PermissionSet((), ())
