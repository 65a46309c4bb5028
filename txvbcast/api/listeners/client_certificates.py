"""Track when the certificates of a node's clients expire."""

import datetime
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakSet

import attrs

#: A client counts for this long after it has connected, so that monitoring also notices short connections.
RECENT_S: Final = 3600.0
#: The maximum number of different expiry times. The latest ones are forgotten first.
ENDS_MAX: Final = 1024


@attrs.define
class _Users:
    connected_s: float = 0.0
    transports: WeakSet[Any] = attrs.field(factory=WeakSet)


class ClientCertificates:
    """The expiry times of the certificates of clients that are connected, or have connected recently.

    :param seconds: returns the current time.
    """

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._by_end: dict[datetime.datetime, _Users] = {}

    def add(self, end: datetime.datetime, transport: Any) -> None:
        """Record a new connection whose certificate expires at ``end``."""
        users = self._by_end.setdefault(end, _Users())
        users.connected_s = self._seconds()
        users.transports.add(transport)
        if len(self._by_end) > ENDS_MAX:
            self.earliest_end()
        if len(self._by_end) > ENDS_MAX:
            del self._by_end[max(self._by_end)]

    def earliest_end(self) -> datetime.datetime | None:
        """Return the earliest expiry time, or None if no client counts. Earlier times are forgotten."""
        since_s = self._seconds() - RECENT_S
        for end in sorted(self._by_end):
            users = self._by_end[end]
            if users.connected_s > since_s or any(transport.connected for transport in users.transports):
                return end
            del self._by_end[end]
        return None
