"""Keep the first snapshots of external resource managers coming, and let backups wait for them."""

from collections.abc import Sequence
from typing import Final

from twisted.python.failure import Failure

from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.builtin.external.upload_monitor import UPLOAD_CHECK_S
from txvbcast.data_node import DataNode
from txvbcast.errors import SubmissionError
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.wire.external_messages import Withdrawal, encode_state_message

#: The interval between checks. An uploader that reconnects within it usually keeps its upload.
CHECK_S: Final = 1.0
#: A backup waits this long for an upload in progress, and the shorter time for one that is due to begin. Each backup of
#: a manager that cannot take snapshots spends the shorter time. The values are rough choices.
UPLOAD_WAIT_S: Final = 10.0
OFFER_WAIT_S: Final = 2.0


class FirstUploadMonitor:
    """Withdraws an upload of a first snapshot that has stalled, or whose client has left this node.

    Another client then takes over. A shorter patience with a connected client would make several of them block in
    ``snapshot()`` at once, so that none could vote.
    """

    def __init__(self, managers: Sequence[ExternalManager], node: DataNode, clock: Clock) -> None:
        self._managers = managers
        self._node = node
        self._clock = clock
        self._progress: dict[str, tuple[object, float]] = {}  # each manager's upload, and when it was first seen so
        self._withdrawing: set[str] = set()
        self._timer: Timer | None = clock.callLater(CHECK_S, self._check) if managers else None

    def stop(self) -> None:
        """Cancel the timer."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _check(self) -> None:
        if lacking := [manager for manager in self._managers if not manager.has_snapshot]:
            self._timer = self._clock.callLater(CHECK_S, self._check)
        for manager in lacking:
            if manager.state.is_first_wanted:
                manager.wake()  # nothing else wakes the polls when the log reaches the feature level
            elif (upload := manager.state.first_upload) and self._is_abandoned(manager, upload):
                self._withdraw(manager.state.name, upload[0])

    def _is_abandoned(self, manager: ExternalManager, upload: tuple[str, int]) -> bool:
        now_s = self._clock.seconds()
        seen, since_s = self._progress.get(manager.name, (None, now_s))
        if seen != upload:  # a client that has moved to another node may still be uploading
            self._progress[manager.name] = upload, now_s
            return False
        has_left = any(each.first_upload == upload[0] for each in manager.votes.disconnected)
        return has_left or now_s - since_s >= UPLOAD_CHECK_S

    def _withdraw(self, rm: str, upload: str) -> None:
        if rm not in self._withdrawing:
            self._withdrawing.add(rm)
            self._node.submit(rm, encode_state_message(Withdrawal(upload))).addBoth(self._on_submitted, rm)

    def _on_submitted(self, result: object, rm: str) -> None:
        self._withdrawing.remove(rm)
        if isinstance(result, Failure):
            result.trap(SubmissionError)  # the next check tries again


class FirstSnapshotWait:
    """The wait of one backup for the first snapshots of ``managers``. It needs no cancelling."""

    def __init__(self, managers: Sequence[ExternalManager], clock: Clock) -> None:
        self._managers = managers
        self._clock = clock
        self._began_s = clock.seconds()

    @property
    def missing(self) -> tuple[str, ...]:
        """The names of the managers whose initial data a backup would lack now."""
        return tuple(manager.name for manager in self._managers if not manager.has_snapshot)

    def is_over(self) -> bool:
        """Return whether no snapshot is still worth waiting for."""
        waited_s = self._clock.seconds() - self._began_s
        return not any(
            (state.is_uploading and waited_s < UPLOAD_WAIT_S) or (state.is_first_wanted and waited_s < OFFER_WAIT_S)
            for state in (manager.state for manager in self._managers if not manager.has_snapshot)
        )
