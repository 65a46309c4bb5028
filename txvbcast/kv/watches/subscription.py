"""A watch, and the interfaces through which the watch engine reaches the port that serves it."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Protocol

import attrs
from twisted.internet.defer import Deferred

from txvbcast.kv.watches.cursor import Batch, Cursor
from txvbcast.kv.watches.gap import GapCrossing
from txvbcast.wire.key_range import KeyRange


class WatchOwner(Protocol):
    """The engine to which a watch belongs; see :class:`txvbcast.kv.watches.engine.Watches`."""

    def schedule(self, watch: Watch, /) -> None:
        """Let a watch that is behind read its next batch when it is its turn."""

    def remove(self, watch: Watch, /) -> None:
        """Remove a watch, unless it has already ended."""


class WatchSink(Protocol):
    """The port's side of a watch, which encodes and sends its events."""

    @property
    def is_full(self) -> bool:
        """Whether the client reads too slowly. If so, call :meth:`Watch.resume` when it can take more."""

    def on_batch(self, batch: Batch, /) -> None:
        """Send the next events. The batch may be empty, and the watch's cursor has already advanced past it."""

    def on_compacted(self, oldest: int, /) -> None:
        """Report that the watch has ended, because the key history now starts at ``oldest``, after its cursor."""


class WatchGate(Protocol):
    """The memory limit of a watch, which decides when it may take its next batch."""

    @property
    def has_previous(self) -> bool:
        """Whether the watch's responses include previous values."""

    @property
    def is_json(self) -> bool:
        """Whether the watch's responses are JSON, in which each event takes more space."""

    @property
    def is_waiting(self) -> bool:
        """Whether a batch was refused, and the watch has not been resumed yet."""

    @property
    def is_collecting(self) -> bool:
        """Whether the watch holds memory for an incomplete response, which it must finish even for a slow client."""

    def admits(self, batch: Batch, resume: Callable[[], None], /) -> bool:
        """Return whether the watch may take ``batch`` now. If not, call ``resume`` when it may."""

    def release(self) -> None:
        """Free the watch's memory, or stop waiting for it."""


class OpenGate:
    """The gate of a watch that never waits for memory."""

    has_previous = is_json = is_waiting = is_collecting = False

    def admits(self, batch: Batch, resume: Callable[[], None]) -> bool:
        """Admit every batch."""
        return True

    def release(self) -> None:
        """Do nothing, because the watch holds no memory."""


@attrs.define(eq=False)
class WatchSet:
    """The watches whose progress is reported together, such as those of one stream.

    :ivar behind: the watches that are behind.
    :ivar groups: the number of watches in each group, by its ``id``.
    """

    behind: set[Watch] = attrs.field(factory=set)
    groups: Counter[int] = attrs.field(factory=Counter)


@attrs.define(eq=False)
class Watch:
    """A subscription to the events of a key range. :meth:`txvbcast.kv.watches.engine.Watches.add` creates it.

    :ivar cursor: no event before it remains to be delivered. It is not advanced by other keys' events while synced.
    :ivar is_stream: whether it is sent batches without asking for each, so that they may stay unread.
    :ivar kinds: the kinds of events that its client receives. The sink filters out the others.
    :ivar group: the ``id`` of its group.
    :ivar is_behind: whether the watch reads the key history itself, instead of being served with its group.
    :ivar work: the work for which its next batch waits in the queue. A new watch has a slight head start.
    :ivar starts_in_gap: whether its first events had left the key history when it was added, and it is still there.
    :ivar crossing: its attempt to pass the revisions that the key history has dropped.
    """

    _watches: WatchOwner
    key_range: KeyRange
    cursor: Cursor
    sink: WatchSink
    gate: WatchGate
    watch_set: WatchSet | None
    is_stream: bool
    kinds: int
    group: int = 0
    is_behind: bool = False
    work: int = -1
    starts_in_gap: bool = False
    crossing: GapCrossing | None = None

    def resume(self) -> None:
        """Continue in a later reactor turn, if the watch is behind."""
        self._watches.schedule(self)

    def cancel(self) -> None:
        """End the watch, unless it has already ended."""
        self._watches.remove(self)


class ChangeWaiter:
    """A sink that fires the Deferred ``changed`` at the first event or gap, and then cancels its watches."""

    is_full = False

    def __init__(self) -> None:
        self.watches: Sequence[Watch] = ()
        self.changed: Deferred[None] = Deferred(lambda _: self._cancel())

    def on_batch(self, batch: Batch) -> None:
        """Fire if the batch has events."""
        if batch.events:
            self.on_compacted(0)

    def on_compacted(self, oldest: int) -> None:
        """Fire, because the missed events may include a change."""
        self._cancel()
        self.changed.callback(None)

    def _cancel(self) -> None:
        for watch in self.watches:
            watch.cancel()
