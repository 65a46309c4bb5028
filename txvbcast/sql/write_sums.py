"""Checksum what a vote's run of ``apply`` would write, so that the coordinator can compare the nodes' runs.

A correct manager must never be refused. The checksums therefore ignore every order, and a value counts by its meaning,
not its type, because a column's type changes on one database after another.
A version that changes the form of any value must also change every basis, or it would refuse the votes of older ones.
"""

import datetime
from collections.abc import Iterable, Sequence
from decimal import Decimal
from typing import Final
from uuid import UUID

from zlib_ng.zlib_ng import crc32

#: The checksums of a run's basis and of its parameters; see :class:`~txvbcast.wire.messages.Writes`.
type WriteSums = tuple[int, int]

#: A prime, and an arbitrary factor, for a polynomial hash. A cryptographic one would cost SQLite a part of its rate.
_MODULUS: Final = (1 << 61) - 1
_FACTOR: Final = 0x1E37_79B9_7F4A_7C15
_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
#: A larger number counts only by its magnitude, because a short exponent could stand for gigabytes of digits.
_DIGITS_MAX: Final = 400
_NUMBER_MAX: Final = 10**_DIGITS_MAX
_NUMBER_MIN: Final = -_NUMBER_MAX
#: The contents of lists that are nested deeper do not count. A list may even contain itself.
_DEPTH_MAX: Final = 8
#: The most statements that a run keeps for later. More would only take memory.
_PENDING_MAX: Final = 100
_IMMUTABLE: Final = frozenset((int, str, bytes, float, bool, type(None)))


class WriteLog:
    """The writing statements of one run of ``apply``, as two sums.

    Each term is the square of a CRC. The sums of plain CRCs would often be equal for similar values. The sums are
    computed late, by :meth:`flush`, because the same work takes far longer between two calls of a database.

    :ivar statements: the sum over their texts, plus one for each parameter without a stable form. It is 0 if there are
        none.
    :ivar parameters: the sum over all other parameters.
    """

    __slots__ = ("_pending", "parameters", "statements")

    def __init__(self) -> None:
        self.statements = self.parameters = 0
        self._pending: list[tuple[str, Sequence[object]]] = []

    def add(self, sql: str, parameters: Sequence[object] | None) -> None:
        """Record a statement that writes."""
        values = tuple(parameters or ())
        self._pending.append((sql, values))
        if len(self._pending) >= _PENDING_MAX or not _IMMUTABLE.issuperset(map(type, values)):
            self.flush()

    def flush(self) -> None:
        """Bring the sums up to date."""
        values: list[object] = []
        for sql, parameters in self._pending:
            crc = crc32(sql.encode("utf-8", "surrogatepass"))
            self.statements += crc * crc + 1
            values += parameters
        self._pending.clear()
        self._add_values(values, _DEPTH_MAX)

    def _add_values(self, values: Iterable[object], depth: int) -> None:
        total = 0
        for value in values:
            if type(value) is int and _NUMBER_MIN < value < _NUMBER_MAX:  # the two usual types take no further call
                crc = crc32(b"%d" % value, 1)
            elif type(value) is str and value.isascii():
                crc = crc32(value.encode(), 1)
            elif (form := _form_of(value)) is not None:
                crc = crc32(form, 1)
            else:
                crc = 0
                if depth and isinstance(value, list | tuple | set | frozenset):
                    self._add_values(value, depth - 1)
                else:
                    self.statements += 1
            total += crc * crc
        self.parameters += total


class Basis:
    """The rows that an open database transaction shows: a position, and the payloads that have run in it since."""

    def __init__(self, seq: int, index: int) -> None:
        self._sum = (seq * _FACTOR + index) % _MODULUS

    def advance(self, payload: bytes, writes: WriteLog) -> WriteSums | None:
        """Record the successful run of a payload, and return its checksums, or None if it has written nothing."""
        self._sum = total = (self._sum * _FACTOR + crc32(payload, 1)) % _MODULUS
        writes.flush()
        if not writes.statements:
            return None
        return (total * _FACTOR + writes.statements) % _MODULUS, writes.parameters % _MODULUS


def _form_of(value: object) -> bytes | None:
    """Return bytes that stand for a value in every process, or None if it has no such form."""
    if isinstance(value, str):
        return str.encode(value, "utf-8", "surrogatepass")
    if isinstance(value, int):
        return b"%d" % value if _NUMBER_MIN < value < _NUMBER_MAX else b"inf" if value > 0 else b"-inf"
    if value is None:
        return b"\0null"
    if isinstance(value, bytes):
        return value
    if isinstance(value, float):
        return _form_of(int(value)) if float.is_integer(value) else float.__repr__(value).encode()
    if isinstance(value, Decimal):
        if not value.is_finite():
            return b"nan" if value.is_nan() else _form_of(float(value))
        is_whole = value.adjusted() < _DIGITS_MAX and value == value.to_integral_value()
        return _form_of(int(value) if is_whole else float(value))
    if isinstance(value, bytearray | memoryview):
        return bytes(value)
    if isinstance(value, datetime.datetime) and value.utcoffset() is not None:
        value = datetime.datetime.__sub__(value, _EPOCH)  # the name and offset of its zone do not count
    for kind in datetime.datetime, datetime.date, datetime.time:
        if isinstance(value, kind):
            return kind.isoformat(value).replace("T", " ").encode()  # type: ignore[arg-type]
    for other in datetime.timedelta, UUID:
        if isinstance(value, other):
            return other.__str__(value).encode()
    return None
