"""Detect stalled snapshot uploads, which could otherwise keep an external resource manager's outbox full for ever."""

from collections.abc import Sequence
from typing import Final

from txvbcast.builtin.external.snapshot import ExternalSnapshot
from txvbcast.runtime.clock import Clock, Timer

#: An upload has stalled if it adds no chunk between two checks. No chunk arrives during the uploader's ``snapshot()``,
#: so the interval must be far longer than any such call. Otherwise a healthy upload would be taken over.
UPLOAD_CHECK_S: Final = 300.0


class UploadMonitor:
    """Periodically checks the progress of the uploads to ``snapshots``."""

    def __init__(self, snapshots: Sequence[ExternalSnapshot], clock: Clock) -> None:
        self._snapshots = snapshots
        self._clock = clock
        self._timer: Timer | None = clock.callLater(UPLOAD_CHECK_S, self._check) if snapshots else None

    def stop(self) -> None:
        """Cancel the timer."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _check(self) -> None:
        self._timer = self._clock.callLater(UPLOAD_CHECK_S, self._check)
        for snapshot in self._snapshots:
            snapshot.check_progress()
