"""What the roles of a user allow him, in a form that is quickly looked into."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from txvbcast.security.access import Action
from txvbcast.wire.key_range import EVERYTHING, KeyRange
from txvbcast.wire.users import Allowed, Permission

#: The roles that are always there, and what each allows; for all keys, where it is about keys.
BUILT_IN: Final[Mapping[str, Action]] = {right.value: right for right in Action}
ADMIN: Final = Action.ADMIN.value
#: What etcd calls that one: no other has the name.
ROOT: Final = "root"

_READ: Final = Action.READ
_WRITE: Final = Action.WRITE
_OPERATE: Final = Action.OPERATE


class KeyRangeSet:
    """The keys of some spans; spans that touch are one."""

    __slots__ = ("_begins", "_ends")

    def __init__(self, spans: Iterable[KeyRange]) -> None:
        self._begins: list[bytes] = []
        self._ends: list[bytes | None] = []
        for span in sorted(spans, key=lambda span: span.key):
            self._add(b"" if span.key == EVERYTHING.key else span.key, span.end)

    def _add(self, begin: bytes, end: bytes | None) -> None:
        if end is not None and end <= begin:
            return
        last = self._ends[-1] if self._ends else b""
        if not self._ends or last is not None and last < begin:
            self._begins.append(begin)
            self._ends.append(end)
        elif last is not None and (end is None or last < end):
            self._ends[-1] = end

    def __bool__(self) -> bool:
        return bool(self._begins)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, KeyRangeSet) and (self._begins, self._ends) == (other._begins, other._ends)

    def have(self, span: KeyRange) -> bool:
        """Whether all keys of ``span`` are among them."""
        place = bisect_right(self._begins, span.key) - 1
        if place < 0:
            return False
        end = self._ends[place]
        return end is None or span.end is not None and span.key < end and span.end <= end


_ALL: Final = KeyRangeSet([EVERYTHING])
_NONE: Final = KeyRangeSet([])


class PermissionSet:
    """Those of one user.

    :param built_in: what he may do everywhere.
    :param permissions: what his other roles allow.
    """

    __slots__ = ("may_admin", "may_operate", "read", "write")

    def __init__(self, built_in: Iterable[Action], permissions: Sequence[Permission]) -> None:
        everywhere = set(built_in)
        self.may_admin = Action.ADMIN in everywhere
        self.may_operate = self.may_admin or Action.OPERATE in everywhere
        writes = self.may_admin or Action.WRITE in everywhere
        self.write = _ALL if writes else _spans(permissions, Allowed.WRITE, Allowed.WRITE_ONLY)
        reads = writes or Action.READ in everywhere
        self.read = _ALL if reads else _spans(permissions, Allowed.READ, Allowed.WRITE)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PermissionSet) and all(
            getattr(self, name) == getattr(other, name) for name in self.__slots__
        )

    def __bool__(self) -> bool:
        """Whether he may do anything at all."""
        return self.may_operate or bool(self.read) or bool(self.write)

    def allow(self, right: Action, span: KeyRange) -> bool:
        """Whether he may do that with all those keys."""
        if right is _READ:
            return self.read.have(span)
        if right is _WRITE:
            return self.write.have(span)
        return self.may_operate if right is _OPERATE else self.may_admin

    def allow_some(self, right: Action) -> bool:
        """Whether he may do that with any keys."""
        return (
            bool(self.read if right is _READ else self.write)
            if right in (_READ, _WRITE)
            else self.allow(right, EVERYTHING)
        )


def _spans(permissions: Sequence[Permission], *wanted: Allowed) -> KeyRangeSet:
    return KeyRangeSet([KeyRange(each.key, each.end) for each in permissions if each.allowed in wanted]) or _NONE


#: Of whoever has no roles.
NO_PERMISSIONS: Final = PermissionSet((), ())
