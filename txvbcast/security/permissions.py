"""What the roles of a user allow him, in a form that is quickly looked into."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from txvbcast.security.access import Right
from txvbcast.wire.key_range import EVERYTHING, Span
from txvbcast.wire.users import Allowed, Permission

#: The roles that are always there, and what each allows; for all keys, where it is about keys.
BUILT_IN: Final[Mapping[str, Right]] = {right.value: right for right in Right}
ADMIN: Final = Right.ADMIN.value
#: What etcd calls that one: no other has the name.
ROOT: Final = "root"

_READ: Final = Right.READ
_WRITE: Final = Right.WRITE
_OPERATE: Final = Right.OPERATE


class Keys:
    """The keys of some spans; spans that touch are one."""

    __slots__ = ("_begins", "_ends")

    def __init__(self, spans: Iterable[Span]) -> None:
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
        return isinstance(other, Keys) and (self._begins, self._ends) == (other._begins, other._ends)

    def have(self, span: Span) -> bool:
        """Whether all keys of ``span`` are among them."""
        place = bisect_right(self._begins, span.key) - 1
        if place < 0:
            return False
        end = self._ends[place]
        return end is None or span.end is not None and span.key < end and span.end <= end


_ALL: Final = Keys([EVERYTHING])
_NONE: Final = Keys([])


class Rights:
    """Those of one user.

    :param built_in: what he may do everywhere.
    :param permissions: what his other roles allow.
    """

    __slots__ = ("may_admin", "may_operate", "read", "write")

    def __init__(self, built_in: Iterable[Right], permissions: Sequence[Permission]) -> None:
        everywhere = set(built_in)
        self.may_admin = Right.ADMIN in everywhere
        self.may_operate = self.may_admin or Right.OPERATE in everywhere
        writes = self.may_admin or Right.WRITE in everywhere
        self.write = _ALL if writes else _spans(permissions, Allowed.WRITE, Allowed.WRITE_ONLY)
        reads = writes or Right.READ in everywhere
        self.read = _ALL if reads else _spans(permissions, Allowed.READ, Allowed.WRITE)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Rights) and all(getattr(self, name) == getattr(other, name) for name in self.__slots__)

    def __bool__(self) -> bool:
        """Whether he may do anything at all."""
        return self.may_operate or bool(self.read) or bool(self.write)

    def allow(self, right: Right, span: Span) -> bool:
        """Whether he may do that with all those keys."""
        if right is _READ:
            return self.read.have(span)
        if right is _WRITE:
            return self.write.have(span)
        return self.may_operate if right is _OPERATE else self.may_admin

    def allow_some(self, right: Right) -> bool:
        """Whether he may do that with any keys."""
        return (
            bool(self.read if right is _READ else self.write)
            if right in (_READ, _WRITE)
            else self.allow(right, EVERYTHING)
        )


def _spans(permissions: Sequence[Permission], *wanted: Allowed) -> Keys:
    return Keys([Span(each.key, each.end) for each in permissions if each.allowed in wanted]) or _NONE


#: Of whoever has no roles.
NO_RIGHTS: Final = Rights((), ())
