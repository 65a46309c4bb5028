"""etcd's KV service. Reads are served from this node's applied state, and writes go through the log."""

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, islice

import attrs

from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.backend import Backend, etcd_errors
from txvbcast.api.etcd.convert import end_of, fill
from txvbcast.api.etcd.method import EtcdMethod
from txvbcast.api.etcd.proto.messages import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    RequestOp,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)
from txvbcast.api.etcd.ranges import fill_chunk, range_chunks, range_messages
from txvbcast.api.etcd.validation import ParsedTxn, check_range, check_range_stream, delete_command, put_command
from txvbcast.api.grpc.calls import CallError, ChunkedResponse, Code
from txvbcast.api.grpc.streamed import StreamedResponse
from txvbcast.api.listeners import response_budget
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.api.listeners.response_budget import SMALL_BYTES, ResponseBudget
from txvbcast.kv.listing import Listing
from txvbcast.kv.reader import KvReader
from txvbcast.kv.retention import ResultRetention
from txvbcast.kv.service import checked
from txvbcast.runtime.clock import Clock
from txvbcast.wire.kv_operations import Compact, OpResponse

#: An executed operation whose response needs keys from the store: that response, the request and the result.
_Read = tuple[ResponseOp, RequestOp, OpResponse]


@attrs.define
class _ReadLimit:
    """Limits the range responses of one transaction, which are all in memory at once, however often they repeat."""

    bytes_max: int
    _read_bytes: int = 0

    def counted(self, steps: Iterator[int | None]) -> Iterator[int | None]:
        """Pass on the steps that build a range response.

        :raises CallError: if the responses exceed the limit.
        """
        for size_bytes in steps:
            self._read_bytes += size_bytes or 0
            if self._read_bytes > self.bytes_max:
                raise CallError(
                    Code.RESOURCE_EXHAUSTED,
                    f"etcdserver: the transaction was executed, but its response exceeds {self.bytes_max} bytes, "
                    "because it reads the same keys too often; read them in separate requests",
                )
            yield size_bytes


class KvService:
    """etcd's KV service on one node."""

    def __init__(self, node: Backend, clock: Clock, budget: ResponseBudget) -> None:
        self._node = node
        self._clock = clock
        self._budget = budget
        self._txn_ops_max = node.settings.max_txn_ops

    def methods(self) -> Sequence[EtcdMethod]:
        """Return the service's gRPC methods."""
        validate = partial(ParsedTxn, operations_max=self._txn_ops_max)
        txn = attrs.evolve(rpcs.TXN, validate=validate, txn_ops_max=self._txn_ops_max)
        return (
            rpcs.RANGE.bind(self.range),
            rpcs.RANGE_STREAM.bind(self.range_stream),
            rpcs.PUT.bind(self.put),
            rpcs.DELETE_RANGE.bind(self.delete),
            txn.bind(self.transact),
            rpcs.COMPACT.bind(self.compact),
        )

    # --- calls --------------------------------------------------------------------------------

    async def range(self, request: RangeRequest, caller: CallInfo) -> RangeResponse | ChunkedResponse:
        """Read a key range. The result is a :class:`ChunkedResponse` if it takes several steps to build."""
        check_range(request)
        chunks = range_chunks(request, await self._find(request), self._node.header())
        first, second = next(chunks), next(chunks, None)
        return first if second is None else ChunkedResponse(chain((first, second), chunks), self._clock, self._budget)

    async def range_stream(self, request: RangeRequest, caller: CallInfo) -> RangeStreamResponse | StreamedResponse:
        """Read a key range like :meth:`range`, but build its messages only as the client reads them."""
        check_range_stream(request)
        found = await self._find(request)
        messages = await self._node.kv.run(range_messages(request, found, self._node.header(), self._node.kv.pins))
        if messages.is_single and (single := messages.next_message()):
            return single[0]
        size_bytes = messages.pinned.size_bytes
        return StreamedResponse(messages.next_message, size_bytes, messages.sending, self._clock, self._budget)

    async def _find(self, request: RangeRequest) -> Listing:
        reader = await self._node.read(is_local=request.serializable, is_range=bool(request.range_end))
        key, end = request.key, end_of(request)
        if request.revision > 0:
            with etcd_errors():
                found = await self._node.kv.run(reader.range_of_revision(key, end, request.revision))
        else:
            found = reader.range(key, end)
        self._node.operations["request_range"] += 1
        return found

    async def put(self, request: PutRequest, caller: CallInfo) -> PutResponse:
        """Write a key."""
        result = await self._node.submit(put_command(request))
        self._node.operations["request_put"] += 1
        response = PutResponse()
        self._node.fill_header(response.header, result.revision)
        if request.prev_kv:
            with etcd_errors():
                _fill_previous(response, await self._node.kv.reader(), result.done or OpResponse(0, 0))
        return response

    async def delete(self, request: DeleteRangeRequest, caller: CallInfo) -> DeleteRangeResponse | ChunkedResponse:
        """Delete a key range."""
        result = await self._node.submit(delete_command(request))
        self._node.operations["request_delete_range"] += 1
        step, header = result.done or OpResponse(0, 0), self._node.header(result.revision)
        chunks = _delete_chunks(await self._node.kv.reader(), request, step, header)
        with etcd_errors():
            response, *others = islice(chunks, 3)
        if len(others) > 1:
            return ChunkedResponse(chain((response, *others), chunks), self._clock, self._budget)
        for other in others:
            response.MergeFrom(other)
        return response

    async def transact(self, request: TxnRequest, caller: CallInfo) -> TxnResponse | ChunkedResponse:
        """Handle Txn: evaluate the comparisons, then run the success or the failure operations."""
        node, parsed = self._node, ParsedTxn(request, self._txn_ops_max)
        is_range = reads_past = False
        for each in parsed.ranges:
            is_range, reads_past = is_range or bool(each.range_end), reads_past or each.revision > 0
        if parsed.writes:
            result = await node.submit(parsed.command)
            reader = await node.kv.reader(is_range)
        else:
            reader = await node.read(is_local=_is_serializable(request), is_range=is_range)
            result, reader = await node.kv.run(reader.evaluate(parsed.command))
            with etcd_errors():
                checked(result)
        assert result.done is not None
        response, step = TxnResponse(), result.done.steps[0]
        node.fill_header(response.header, result.revision)
        reads = _outline(response, request, step, node.operations)
        if not reads:
            return response
        limit = _ReadLimit(response_budget.BUDGET_BYTES + 2 * reader.size_since(0 if reads_past else step.place))
        chunks = _txn_chunks(response, _fill_reads(reads, reader, limit), node.kv.retention)
        first = next(chunks)
        return response if first is response else ChunkedResponse(chain((first,), chunks), self._clock, self._budget)

    async def compact(self, request: CompactionRequest, caller: CallInfo) -> CompactionResponse:
        """Discard the key history before a revision."""
        result = await self._node.submit(Compact(request.revision))
        return CompactionResponse(header=self._node.header(result.revision))


def _is_serializable(request: TxnRequest) -> bool:
    """Return whether a read-only Txn accepts stale data. One that only compares has no way to say so."""
    operations = [*request.success[:], *request.failure[:]]
    return all(each.request_range.serializable for each in operations) if operations else not request.compare


def _fill_previous(response: PutResponse, reader: KvReader, step: OpResponse) -> None:
    change = next(reader.events(step.place, 1), None)
    if change is not None and change.before is not None:
        fill(response.prev_kv, change.name, change.before)


def _delete_chunks(
    reader: KvReader, request: DeleteRangeRequest, step: OpResponse, header: ResponseHeader
) -> Iterator[DeleteRangeResponse]:
    """Yield the response to a DeleteRange request in chunks; see :class:`ChunkedResponse`."""
    changes = reader.events(step.place, step.count) if request.prev_kv and step.count else ()
    rows = ((change.name, change.before) for change in changes if change.before is not None)
    for first in rows:
        chunk = DeleteRangeResponse()
        fill_chunk(chunk.prev_kvs.add, chain((first,), rows))
        yield chunk
    yield DeleteRangeResponse(header=header, deleted=step.count)


def _txn_chunks(
    response: TxnResponse, steps: Iterator[int | None], retention: ResultRetention
) -> Iterator[TxnResponse | int]:
    """Yield the growth of a TxnResponse at each pause and whenever it is large, and then the response itself."""
    grown_bytes = 0
    with etcd_errors(), retention.responding():
        for size_bytes in steps:
            grown_bytes += size_bytes or 0
            if not size_bytes or grown_bytes > SMALL_BYTES:
                yield grown_bytes
                grown_bytes = 0
    yield response


def _outline(response: TxnResponse, request: TxnRequest, step: OpResponse, counts: Counter[str]) -> list[_Read]:
    """Add a response for each operation in the branches that ran, and count it. Return those that still lack keys.

    The responses are built in place, because protobuf copies a message that is put into another.
    """
    response.succeeded = step.succeeded
    operations, reads = request.success if step.succeeded else request.failure, []
    for offset, done in enumerate(step.steps):
        operation, added = operations[offset], response.responses.add()
        kind = operation.WhichOneof("request")
        assert kind is not None
        if kind == "request_txn":
            added.response_txn.header.SetInParent()
            reads += _outline(added.response_txn, operation.request_txn, done, counts)
            continue
        counts[kind] += 1
        if kind == "request_put":
            added.response_put.header.revision = done.revision
        if kind != "request_put" or operation.request_put.prev_kv:
            reads.append((added, operation, done))
    return reads


def _fill_reads(reads: Sequence[_Read], reader: KvReader, limit: _ReadLimit) -> Iterator[int | None]:
    """Complete the responses of an outline. Yield the bytes that each step adds, and None where the work must pause."""
    for response, operation, step in reads:
        revision = ResponseHeader(revision=step.revision)
        kind = operation.WhichOneof("request")
        if kind == "request_range":
            request = operation.request_range
            found = yield from reader.range_at(request.key, end_of(request), step.place, request.revision)
            pages = range_chunks(request, found, revision)
            del found  # lets the listing close as soon as it has been read
            yield from limit.counted(_merge(response.response_range, pages))
        elif kind == "request_put":
            _fill_previous(response.response_put, reader, step)
            yield response.ByteSize()
        else:
            chunks = _delete_chunks(reader, operation.request_delete_range, step, revision)
            yield from _merge(response.response_delete_range, chunks)


def _merge[Chunked: (RangeResponse, DeleteRangeResponse)](
    response: Chunked, chunks: Iterator[Chunked]
) -> Iterator[int | None]:
    for number, chunk in enumerate(chunks):
        response.MergeFrom(chunk)
        if size_bytes := chunk.ByteSize():
            yield size_bytes
        if number > 1:  # most responses have at most two chunks
            yield None
