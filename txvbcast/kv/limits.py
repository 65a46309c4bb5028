"""The replicated limits and alarms of a key-value store, which decide whether it accepts a write."""

import sys
from collections.abc import Mapping
from typing import Final

import attrs
from msgspec.structs import asdict

from txvbcast.wire.kv_limits import Alarm, AlarmKind, StoreLimits

#: The most alarms that can be raised at a time.
ALARMS_MAX: Final = 256

_LIMIT: Final = "limit "
_ALARM: Final = "alarm "


def limit_counters(limits: StoreLimits) -> dict[str, int]:
    """Return the rows of the store's counter table that record ``limits``."""
    return {_LIMIT + name: value for name, value in asdict(limits).items()}


def alarm_counter(alarm: Alarm) -> str:
    """Return the name of the row in the store's counter table that exists while ``alarm`` is raised."""
    return f"{_ALARM}{alarm.kind.value} {alarm.member}"


@attrs.frozen
class LimitState:
    """The limits and alarms that a store's counter table records.

    :ivar written: the limits that the log has set, or None if it has set none.
    :ivar raised: the alarms that clients have raised, in order.
    :ivar rejects_puts: whether a NOSPACE alarm is raised, so that even puts that do not grow the store are rejected.
    :ivar full_above: the size in bytes above which the store is full; -1 if ``rejects_puts``.
    """

    written: StoreLimits | None = None
    raised: tuple[Alarm, ...] = ()
    rejects_puts: bool = False
    full_above: int = sys.maxsize

    @classmethod
    def read(cls, counters: Mapping[str, int]) -> LimitState:
        """Read the limits and alarms from a store's counter table."""
        values = {name.removeprefix(_LIMIT): value for name, value in counters.items() if name.startswith(_LIMIT)}
        limits = StoreLimits(**values)
        words = (name.split() for name in counters if name.startswith(_ALARM))
        raised = tuple(sorted(Alarm(AlarmKind(kind), int(member)) for _, kind, member in words))
        rejects_puts = any(alarm.kind is AlarmKind.NOSPACE for alarm in raised)
        full_above = -1 if rejects_puts else limits.quota_bytes or sys.maxsize
        return cls(limits if values else None, raised, rejects_puts, full_above)

    @property
    def current(self) -> StoreLimits:
        """The limits in effect."""
        return self.written or _DEFAULTS

    def is_above_quota(self, size_bytes: int) -> bool:
        """Return whether a store of this size exceeds the quota."""
        return 0 < self.current.quota_bytes < size_bytes


_DEFAULTS: Final = StoreLimits()
