"""Extend the absences of adapters that see the end of a VM change, but can only guess its duration."""

from __future__ import annotations

from typing import Any, Final

from twisted.internet.defer import Deferred

from txvbcast.adapters.sink import ChangeSink
from txvbcast.interfaces import Clearance
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.runtime.clock import Timer

#: The built-in adapters that need this. The others have the platform's duration, or extend their absences themselves.
RENEWED_PLUGINS: Final = ("aws", "cgroup", "libvirt", "qmp")
#: The length of each extension, and the age after which a VM change gets no more.
RENEWAL_S, LIMIT_S = 30.0, 1800.0
#: The kinds that are extended for another member. One that stays frozen or off must become overdue.
PROXY_KINDS: Final = ("migrate_out", "migrate_in", "snapshot")
_POLL_INTERVAL_S: Final = 0.25


class RenewingSink(ChangeSink):
    """A sink that extends a VM change at the end of its estimate, for as long as the adapter is connected.

    A duration that the platform has given is not extended.
    """

    _timer: Timer | None = None

    def begin(self, *arguments: Any, **options: Any) -> Deferred[Clearance]:
        """See :meth:`txvbcast.interfaces.IChangeSink.begin`."""
        clearance = super().begin(*arguments, **options)
        self._renew()
        return clearance

    def close(self) -> None:
        """Ignore all further reports, and extend nothing."""
        super().close()
        self._renew()

    def _renew(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        guessed = [each.held for each in self._changes.values() if _is_guessed(each.held)]
        if self._closed or not guessed:
            return
        clock = guessed[0].absences.clock
        self._timer = clock.callLater(_POLL_INTERVAL_S, self._renew)
        for absence in guessed:
            is_due = absence.announced_s - 2 * _POLL_INTERVAL_S <= clock.seconds() - absence.began_s <= LIMIT_S
            if is_due and absence.is_in_effect and self.state == "connected":
                absence.update({"expected_s": RENEWAL_S})


def _is_guessed(absence: Absence) -> bool:
    notice = absence.notice
    is_renewable = notice.member is None or notice.kind in PROXY_KINDS
    return is_renewable and not absence.over and "expected_s" not in notice.facts
