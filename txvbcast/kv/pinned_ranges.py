"""Keep the unsent keys of long listings, and limit the memory that they take from the store.

A *stream* is a RangeStream call, or a native client's listing; see :mod:`txvbcast.kv.paged_listings`.

A stream refers to the store's own values, so it survives a compaction and costs writers nothing. Streams of the same
keys also share those references. A value takes memory of its own only after it was overwritten and has left the key
history. A periodic check counts such values, and ends the slowest streams if they exceed the limit. They are not
charged to the budget for large responses, where other clients would have to wait for them.

etcd instead reads each message separately, which fails after a compaction. That would not do here, because a node trims
its key history automatically.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from typing import Any, Final
from weakref import WeakValueDictionary

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall

from txvbcast.kv.reader import KvReader, Row
from txvbcast.runtime.steps import Steps, run
from txvbcast.wire.kv_values import StoredValue

#: The limit on the overwritten values that a store keeps for all streams. It equals the budget for large responses.
KEPT_BYTES_MAX: Final = 64 << 20
#: The average number of keys in a block, and the number that one step pins or checks.
BLOCK_KEYS: Final = 256
STEP_KEYS: Final = 1000
#: The memory of a kept value, in addition to its bytes and those of its key.
VALUE_OVERHEAD_BYTES: Final = 200
#: The pause between two checks, and what each checked key adds to it, so that checks take little of the CPU time.
CHECK_S: Final = 1.0
CHECK_KEY_S: Final = 2e-6


class Priority(IntEnum):
    """The claim of a range on the limit. Ranges with a lower priority are ended first, whatever their speed.

    The node cannot tell that a client has abandoned a paged listing, so such a listing must never displace a call.
    """

    FINISHED_LISTING = 0
    LISTING = 1
    CALL = 2


@attrs.define(eq=False)
class _Block:
    """Consecutive keys with their values."""

    names: list[str] = attrs.field(factory=list)
    values: list[StoredValue] = attrs.field(factory=list)


@attrs.define(eq=False)
class PinnedRange:
    """The keys that a stream has yet to send, as of ``revision``. Iterating over them releases each.

    :ivar has_values: whether the stream sends the values. Otherwise they are pinned too, but count in neither size.
    :ivar size_bytes: the size of all of its keys and values, including those that were sent.
    :ivar page: the keys that were taken last, if the stream keeps them to send them again.
    """

    revision: int
    started_s: float
    has_values: bool
    priority: Priority = Priority.CALL
    size_bytes: int = 0
    sent_bytes: int = 0
    page: Sequence[Row] = ()
    _blocks: deque[_Block] = attrs.field(factory=deque)
    _current: _Block = attrs.field(factory=_Block)  # a reversed copy of the block that is being sent
    _last: Row | None = None

    def __iter__(self) -> Iterator[Row]:
        while not self.is_empty:
            if not self._current.names:
                block = self._blocks.popleft()
                self._current = _Block(block.names[::-1], block.values[::-1])
            names, values = self._current.names, self._current.values
            while names:
                name, value = self._last = names.pop(), values.pop()
                self.sent_bytes += len(name) + len(value.value) if self.has_values else len(name)
                yield name, value

    @property
    def is_empty(self) -> bool:
        """Whether every key has been taken."""
        return not (self._current.names or self._blocks)

    @property
    def last_value(self) -> bytes:
        """The value that was taken last. It stays pinned, so that the transport can send it without a copy."""
        return self._last[1].value if self._last and self.has_values else b""

    @property
    def blocks(self) -> list[_Block]:
        """The keys that are still pinned."""
        taken = self.page or ([self._last] if self._last else [])
        return [_Block([name for name, _ in taken], [value for _, value in taken]), self._current, *self._blocks]

    def add(self, block: _Block) -> None:
        """Append keys."""
        self._blocks.append(block)
        self.size_bytes += sum(map(len, block.names))
        if self.has_values:
            self.size_bytes += sum([len(each.value) for each in block.values])

    def clear(self) -> None:
        """Release all keys, without waiting for the garbage collector."""
        self._blocks, self._current, self._last, self.page = deque(), _Block(), None, ()


class PinnedRanges:
    """The pinned ranges of one key-value store.

    :param get_reader: returns a Deferred that fires with a reader of the store.
    :param clock: an IReactorTime provider.
    """

    def __init__(self, get_reader: Callable[[], Deferred[KvReader]], clock: Any) -> None:
        self._get_reader = get_reader
        self._clock = clock
        self._latest: WeakValueDictionary[str, _Block] = WeakValueDictionary()  # by their first key
        self._streams: dict[PinnedRange, Callable[[], None]] = {}
        self._checks: LoopingCall | None = None
        self._checked_at = 0, 0  # the store's latest and oldest revision
        self._checked_keys = 0

    def pin(self, rows: Iterable[Row], revision: int, has_values: bool = True) -> tuple[PinnedRange, Steps[None]]:
        """Return an empty range, and the steps that add ``rows`` to it, which were read at ``revision``."""
        pinned = PinnedRange(revision, self._clock.seconds(), has_values)
        return pinned, self._fill(pinned, rows)

    def _fill(self, pinned: PinnedRange, rows: Iterable[Row]) -> Steps[None]:
        count = 0
        for block in _blocks(rows):
            other = self._latest.get(block.names[0])
            if other is not None and (other.names, other.values) == (block.names, block.values):
                block = other
            self._latest[block.names[0]] = block
            pinned.add(block)
            count += len(block.names)
            if count >= STEP_KEYS:
                count = 0
                yield

    @contextmanager
    def sending(self, pinned: PinnedRange, end: Callable[[], None]) -> Iterator[None]:
        """Count a range towards the limit during the block. ``end`` must make its stream leave the block."""
        self._streams[pinned], self._checked_at = end, (0, 0)
        checks = self._checks if self._checks is not None and self._checks.running else self._start_checks()
        try:
            yield
        finally:
            pinned.clear()
            del self._streams[pinned]
            if not self._streams and checks.running:
                checks.stop()

    def _start_checks(self) -> LoopingCall:
        async def check_if_changed() -> None:
            reader, self._checked_keys = await self._get_reader(), 0
            if self._checked_at != (reader.revision, reader.oldest_revision):
                self._checked_at = reader.revision, reader.oldest_revision
                await run(self._check(reader), self._clock)
            checks.interval = CHECK_S + CHECK_KEY_S * self._checked_keys

        checks = self._checks = LoopingCall(lambda: Deferred.fromCoroutine(check_if_changed()))
        checks.clock = self._clock
        checks.start(CHECK_S, now=False)
        return checks

    def _check(self, reader: KvReader) -> Steps[None]:
        """End each stream whose overwritten values do not fit in the limit beside those that rank higher."""
        now_s = self._clock.seconds()
        streams = [each for each in self._streams if each.revision < reader.oldest_revision]
        streams.sort(key=lambda each: (-each.priority, -each.sent_bytes / (now_s - each.started_s + CHECK_S)))
        counted_blocks: set[_Block] = set()
        counted: set[int] = set()  # the IDs of the values
        kept_bytes = pause_at = 0
        for pinned in streams:
            blocks = [block for block in pinned.blocks if block not in counted_blocks]
            added: list[int] = []
            needed_bytes = kept_bytes
            for block in blocks:
                sizes = {key: size_bytes for key, size_bytes in _overwritten(block, reader) if key not in counted}
                added += sizes
                needed_bytes += sum(sizes.values())
                self._checked_keys += len(block.names)
                if self._checked_keys >= pause_at + STEP_KEYS:
                    pause_at = self._checked_keys
                    yield
                if needed_bytes > KEPT_BYTES_MAX:
                    break
            if needed_bytes <= KEPT_BYTES_MAX:
                kept_bytes = needed_bytes
                counted.update(added)
                counted_blocks.update(blocks)
            elif pinned in self._streams:
                self._streams[pinned]()


def _blocks(rows: Iterable[Row]) -> Iterator[_Block]:
    """Split keys into blocks. Their names choose the boundaries, so that a new or deleted key changes one block."""
    names: list[str] = []
    values: list[StoredValue] = []
    for name, value in rows:
        if names and not hash(name) % BLOCK_KEYS or len(names) == STEP_KEYS:
            yield _Block(names, values)
            names, values = [], []
        names.append(name)
        values.append(value)
    if names:
        yield _Block(names, values)


def _overwritten(block: _Block, reader: KvReader) -> Iterator[tuple[int, int]]:
    """Yield the ID and the size of each value in a block that the store no longer has."""
    rows = zip(block.names, block.values, reader.current_values(block.names), strict=True)
    for offset, (name, value, current) in enumerate(rows):
        if current is value:
            continue
        if current is None or current.mod_revision != value.mod_revision:
            yield id(value), VALUE_OVERHEAD_BYTES + len(name) + len(value.value)
        else:  # a snapshot has replaced the value with a copy
            block.values[offset] = current
