"""Limit the wait for the default votes of guests, which may be paused together with their home."""

from collections.abc import Sequence
from typing import Final

from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.runtime.callbacks import call_all
from txvbcast.runtime.clock import Clock, Timer

#: The interval between checks while a guest owes a vote. It adds to each wait, so it is well below ``GUEST_WAIT_S``.
CHECK_S: Final = 0.05


class GuestMonitor:
    """Calls :meth:`.ExternalVotes.excuse_late_guests` periodically while a guest of ``managers`` may owe a vote."""

    def __init__(self, managers: Sequence[ExternalManager], clock: Clock) -> None:
        self._votes = [manager.votes for manager in managers]
        self._clock = clock
        self._timer: Timer | None = None
        self._unsubscribes = [manager.subscribe(self._schedule) for manager in managers]

    def stop(self) -> None:
        """End the checks."""
        unsubscribes, self._unsubscribes = self._unsubscribes, []
        call_all(unsubscribes)
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _schedule(self) -> None:
        if self._timer is None and any(each.is_guest for votes in self._votes for each in votes.connected):
            self._timer = self._clock.callLater(CHECK_S, self._check)

    def _check(self) -> None:
        self._timer = None
        for votes in self._votes:
            if votes.excuse_late_guests(self._clock.seconds()):
                self._schedule()
