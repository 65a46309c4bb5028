"""Charge the large responses of watches to the node's response budget.

A watch that waits for memory holds only its position in the key history.
"""

from collections.abc import Callable

import attrs

from txvbcast.api.listeners.response_budget import SMALL_BYTES, ResponseBudget, Share
from txvbcast.kv.watches.cursor import Batch


@attrs.define(eq=False)
class MemoryGate:
    """Makes one watch wait for memory. Implements :class:`txvbcast.kv.watches.subscription.WatchGate`.

    :param queue: the gates that need memory, in order, shared between watches that take turns. Only the first has
        asked the budget, so the number of watches affects neither the memory nor the work of the budget.
    :param has_previous: whether the watch's events include previous values.
    :param collects: whether the watch keeps the batches of a revision until it is complete.
    :param is_json: whether the watch's responses are JSON.
    """

    _budget: ResponseBudget
    _queue: dict[MemoryGate, Callable[[], None]] = attrs.field(factory=dict)
    has_previous: bool = False
    _collects: bool = False
    is_json: bool = False
    is_waiting: bool = attrs.field(default=False, init=False)
    _collected_bytes: int = attrs.field(default=0, init=False)
    _wanted_bytes: int = attrs.field(default=0, init=False)
    _share: Share | None = attrs.field(default=None, init=False)

    @property
    def is_collecting(self) -> bool:
        """Whether the watch holds a large, incomplete response."""
        return self._collected_bytes > SMALL_BYTES

    def admits(self, batch: Batch, resume: Callable[[], None]) -> bool:
        """Return whether the watch may encode ``batch`` now. If not, call ``resume`` when it may."""
        is_kept = self._collects and batch.unfinished
        if not (is_kept or self._collected_bytes or self._budget.is_used_up):
            return True
        self._wanted_bytes = self._collected_bytes + batch.size_bytes[self.has_previous]
        if self._share is not None:
            self._budget.charge(self._share, self._wanted_bytes - self._share.size_bytes)
        elif self._wanted_bytes > SMALL_BYTES:
            self._queue[self], self.is_waiting = resume, True
            if len(self._queue) == 1:
                self._ask()
        if not self.is_waiting:
            self._collected_bytes = self._wanted_bytes if is_kept else 0
        return not self.is_waiting

    def release(self) -> None:
        """Give up the watch's memory and its place in the queue."""
        self._queue.pop(self, None)
        share, self._share, self.is_waiting = self._share, None, False
        if share is not None:
            if self._queue:
                next(iter(self._queue))._ask()
            self._budget.release(share)

    def _ask(self) -> None:
        self._share = Share(lambda: None)  # it never waits for the client, so it cannot stall
        self._budget.admit(self._share).addCallback(self._on_admitted, self._share)

    def _on_admitted(self, _: None, share: Share) -> None:
        self._budget.charge(share, self._wanted_bytes)
        self.is_waiting = False
        self._queue[self]()
