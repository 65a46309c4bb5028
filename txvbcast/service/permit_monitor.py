"""Keep a node without data informed of its bootstrap permit, and delete the permit once the node has a cluster."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.config import Config
from txvbcast.config.permit import NO_PERMIT, permit_advice
from txvbcast.core.base.inputs import StoredState
from txvbcast.node.driver import Driver
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.runtime.disk_calls import DiskCalls
from txvbcast.store import bootstrap_permit, corrupt_files

log = Logger()

#: Time between two checks of the permit. A rough choice: a longer one delays the bootstrap.
POLL_INTERVAL_S: Final = 0.5
#: The number of checks after which a node logs that it is waiting. With fewer, a joining node would log it too.
WARN_AFTER_POLLS: Final = 6

_REPAIRED: Final = "this node has no data after a repair, so it waits for the other members"
_WITNESS: Final = (
    "this witness has no data, so it waits for the other members; a new cluster needs a bootstrap permit on one of them"
)


class PermitMonitor:
    """Polls the bootstrap permit until the node's log has a committed entry, and then deletes it.

    A permit that appears later has no effect, and is deleted at the next start.
    """

    def __init__(self, config: Config, clock: Clock, disk_calls: DiskCalls) -> None:
        self._clock = clock
        self._disk_calls = disk_calls
        self._path = config.bootstrap_permit
        self._is_repaired = corrupt_files.was_repaired(config.data_dir)
        self._is_useful = not (self._is_repaired or config.protocol.witness)
        self._reason = _REPAIRED if self._is_repaired else _WITNESS
        if self._is_useful and self._path is not None:
            self._reason = f"{NO_PERMIT}; {permit_advice(self._path)}"
        self._is_permitted = False
        self._driver: Driver | None = None  # None unless polling
        self._timer: Timer | None = None
        self._unsubscribe: Callable[[], None] = lambda: None
        self._waiting_polls = 0
        self._has_failed = False

    def apply_to(self, stored: StoredState) -> StoredState:
        """Return the state of a store that was just opened, with whether the node may bootstrap, and why not."""
        self._is_permitted = not self._is_repaired and bootstrap_permit.has_permit(self._path)
        return msgspec.structs.replace(stored, may_bootstrap=self._is_permitted, no_bootstrap_reason=self._reason)

    @property
    def awaited(self) -> Path | None:
        """The permit whose absence keeps this node from bootstrapping, or None."""
        return self._path if self._is_useful and self._is_waiting else None

    @property
    def _is_waiting(self) -> bool:
        return self._driver is not None and self._driver.view.election_blocked_reason == self._reason

    def start(self, driver: Driver, stored: StoredState) -> None:
        """Delete the permit if the node has a log. Otherwise start polling, unless the node needs no permit."""
        if stored.last_seq or self._path is None:
            bootstrap_permit.use_up(self._path)
            return
        self._driver = driver
        self._unsubscribe = driver.events.subscribe(lambda event: self._use_up_if_committed())
        self._schedule()

    def stop(self) -> None:
        """Stop polling."""
        if self._driver is not None:
            self._driver = None
            self._unsubscribe()
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _use_up_if_committed(self) -> None:
        # A master is not enough: if it crashes before it has stored its first entry, the permit is needed again.
        if self._driver is not None and self._driver.view.committed:
            self.stop()
            self._disk_calls.run(lambda: bootstrap_permit.use_up(self._path))

    def _schedule(self) -> None:
        if self._driver is not None:
            self._timer = self._clock.callLater(POLL_INTERVAL_S, self._poll)

    def _poll(self) -> None:
        self._use_up_if_committed()
        if self._driver is None:
            return
        if self._is_waiting:
            self._waiting_polls += 1
            if self._waiting_polls == WARN_AFTER_POLLS:
                log.warn("{reason}", reason=self._reason)
        checked = self._disk_calls.run(lambda: not self._is_repaired and bootstrap_permit.has_permit(self._path))
        checked.addCallback(self._on_checked).addErrback(self._on_failed).addCallback(lambda _: self._schedule())

    def _on_checked(self, is_permitted: bool) -> None:
        if self._driver is not None and is_permitted != self._is_permitted:
            self._is_permitted, self._waiting_polls = is_permitted, 0
            change = "created" if is_permitted else "deleted"
            log.info("the bootstrap permit {path} was {change}", path=str(self._path), change=change)
            self._driver.set_bootstrap_permit(is_permitted)

    def _on_failed(self, failure: Failure) -> None:
        if not self._has_failed:
            self._has_failed = True
            log.warn("cannot check the bootstrap permit {path}: {error}", path=str(self._path), error=failure.value)
