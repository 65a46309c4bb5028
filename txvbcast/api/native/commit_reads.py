"""Send the reads of a native client's key-value transactions together with their commits.

The key history is trimmed as other clients write, so a client that fetches its reads later may be too late. It still
has to if they do not fit in one response or in the node's memory for unread responses, or if the node has forwarded
the transaction and is too far behind to apply it.
"""

from collections.abc import Callable, Sequence
from typing import Final

from twisted.logger import Logger

from txvbcast.api.listeners.response_budget import BUDGET_BYTES, SMALL_BYTES, ResponseBudget
from txvbcast.api.native.kv import read_span, spans_read_by
from txvbcast.kv.reader import KEYS_MAX, KvReader
from txvbcast.kv.service import APPLY_WAIT_S, KeyValueService
from txvbcast.runtime.semaphore import Semaphore
from txvbcast.runtime.steps import Steps
from txvbcast.wire import client_messages as m
from txvbcast.wire.kv import decode_operation
from txvbcast.wire.kv_operations import OPERATIONS_MAX, CommandResult, TxnCommand, decode_outcome

log = Logger()

#: The maximum size of one transaction's reads. It is half of the largest frame.
READS_BYTES_MAX: Final = 16 << 20
#: An upper limit on the encoded size of a key's metadata.
METADATA_BYTES: Final = 128

type Reads = tuple[m.SpanRead, ...]


class CommitReads:
    """The reads of one connection's commits. The limit on outstanding transactions also limits those that wait here.

    :param is_paused: returns whether the client reads too slowly.
    :param get_budget: returns the node's memory budget for responses, if it has one.
    """

    def __init__(self, is_paused: Callable[[], bool], get_budget: Callable[[], ResponseBudget | None]) -> None:
        self._is_paused = is_paused
        self._get_budget = get_budget
        self._one_at_a_time = Semaphore(1)  # so that a batch of long listings does not block the reactor
        self._keys_read = 0  # since the last pause for the reactor
        self._is_closed = False

    def close(self) -> None:
        """Skip the reads that have not begun, because the connection has ended."""
        self._is_closed = True

    async def respond(
        self, store: KeyValueService, payload: bytes, result: bytes, send: Callable[[Reads | None], None]
    ) -> None:
        """Call ``send`` with the reads of a committed transaction, or with None if the client has to fetch them."""
        transaction = decode_operation(payload)
        if not isinstance(transaction, TxnCommand):
            send(None)
            return
        reads = None
        with log.failuresHandled("unexpected error while reading the results of a transaction"):
            reads = await self._read(store, transaction, decode_outcome(result))
        send(reads)

    async def _read(self, store: KeyValueService, transaction: TxnCommand, result: CommandResult) -> Reads | None:
        spans = spans_read_by(transaction, result)
        if not spans:
            return ()
        with store.retention.responding():
            reader = await store.reader_after(result, APPLY_WAIT_S)
            if result.revision > reader.revision or len(spans) > OPERATIONS_MAX:
                return None
            return await self._one_at_a_time.run(lambda: store.run(self._read_spans(reader, spans)))

    def _read_spans(self, reader: KvReader, spans: Sequence[m.KeySpan]) -> Steps[Reads | None]:
        found, size_bytes = [], 0
        for span in spans:
            if self._keys_read >= KEYS_MAX:
                self._keys_read = 0
                yield
            read = yield from read_span(reader, span)
            found.append(read)
            self._keys_read += len(read.keys)
            size_bytes += sum([len(each.key) + len(each.value) + METADATA_BYTES for each in read.keys])
            if read.forgotten or not self._has_room(size_bytes):
                return None
        return tuple(found)

    def _has_room(self, size_bytes: int) -> bool:
        """Return whether reads may be sent without waiting. Too many unread responses would end the connection."""
        budget = self._get_budget()
        if self._is_closed or size_bytes > READS_BYTES_MAX:
            return False
        if budget is None or size_bytes <= SMALL_BYTES and not self._is_paused():
            return True
        return budget.used_bytes + size_bytes <= BUDGET_BYTES // 2
