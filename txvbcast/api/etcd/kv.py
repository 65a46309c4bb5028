"""etcd's KV service. Reads are served from this node's applied state, and writes go through the log."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from typing import TypeVar

import attrs

from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.backend import Backend, etcd_errors
from txvbcast.api.etcd.convert import end_of, key_value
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
    RequestOp,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)
from txvbcast.api.etcd.ranges import fill_chunk, range_chunks
from txvbcast.api.etcd.validation import (
    check_delete,
    check_put,
    check_range,
    check_txn,
    put_command,
    txn_command,
)
from txvbcast.api.grpc.calls import CallError, ChunkedResponse, Code
from txvbcast.api.listeners import response_budget
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.api.listeners.response_budget import SMALL_BYTES, ResponseBudget
from txvbcast.kv.reader import KvReader
from txvbcast.kv.retention import ResultRetention
from txvbcast.kv.service import checked
from txvbcast.runtime.clock import Clock
from txvbcast.wire.kv_operations import Compact, DeleteRangeOp, OpResponse

_Chunked = TypeVar("_Chunked", RangeResponse, DeleteRangeResponse)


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
        self._check_txn = partial(check_txn, operations_max=node.settings.max_txn_ops)

    def methods(self) -> Sequence[EtcdMethod]:
        """Return the service's gRPC methods."""
        txn = attrs.evolve(rpcs.TXN, validate=self._check_txn, txn_ops_max=self._node.settings.max_txn_ops)
        return (
            rpcs.RANGE.bind(self.range),
            rpcs.PUT.bind(self.put),
            rpcs.DELETE_RANGE.bind(self.delete),
            txn.bind(self.transact),
            rpcs.COMPACT.bind(self.compact),
        )

    # --- calls --------------------------------------------------------------------------------

    async def range(self, request: RangeRequest, caller: CallInfo) -> RangeResponse | ChunkedResponse:
        """Read a key range. The result is a :class:`ChunkedResponse` if it takes several steps to build."""
        check_range(request)
        with etcd_errors():
            reader = await self._node.kv.read(is_local=request.serializable, is_range=bool(request.range_end))
            found = await self._node.kv.run(reader.range_of_revision(request.key, end_of(request), request.revision))
        self._node.operations["request_range"] += 1
        chunks = range_chunks(request, found, self._node.header())
        first, second = next(chunks), next(chunks, None)
        return first if second is None else ChunkedResponse(chain((first, second), chunks), self._clock, self._budget)

    async def put(self, request: PutRequest, caller: CallInfo) -> PutResponse:
        """Write a key."""
        check_put(request)
        result = await self._node.submit(put_command(request))
        self._node.operations["request_put"] += 1
        if not request.prev_kv:
            return PutResponse(header=self._node.header(result.revision))
        with etcd_errors():
            response = _put_response(await self._node.kv.reader(), request, result.done or OpResponse(0, 0))
        response.header.CopyFrom(self._node.header(result.revision))
        return response

    async def delete(self, request: DeleteRangeRequest, caller: CallInfo) -> DeleteRangeResponse | ChunkedResponse:
        """Delete a key range."""
        check_delete(request)
        result = await self._node.submit(DeleteRangeOp(request.key, end_of(request)))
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
        self._check_txn(request)
        command, ranges = txn_command(request), tuple(_ranges(request))
        is_range = any(each.range_end for each in ranges)
        if command.changes_nothing:
            reader = await self._node.read(is_local=all(each.serializable for each in ranges), is_range=is_range)
            result, reader = await self._node.kv.run(reader.evaluate(command))
        else:
            result = await self._node.submit(command)
            reader = await self._node.kv.reader(is_range)
        response = TxnResponse(header=self._node.header(result.revision))
        with etcd_errors():
            step = (checked(result).done or OpResponse(0, 0)).steps[0]
        self._node.operations.update(_executed(request, step))
        position = 0 if any(each.revision > 0 for each in ranges) else step.place
        limit = _ReadLimit(response_budget.BUDGET_BYTES + 2 * reader.size_since(position))
        chunks = _txn_chunks(response, _fill_txn(response, reader, request, step, limit), self._node.kv.retention)
        first = next(chunks)
        return response if first is response else ChunkedResponse(chain((first,), chunks), self._clock, self._budget)

    async def compact(self, request: CompactionRequest, caller: CallInfo) -> CompactionResponse:
        """Discard the key history before a revision."""
        result = await self._node.submit(Compact(request.revision))
        return CompactionResponse(header=self._node.header(result.revision))


def _put_response(reader: KvReader, request: PutRequest, step: OpResponse) -> PutResponse:
    change = next(reader.events(step.place, 1), None) if request.prev_kv else None
    if change is None or change.before is None:
        return PutResponse()
    return PutResponse(prev_kv=key_value(change.name, change.before))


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


def _fill_txn(
    response: TxnResponse, reader: KvReader, request: TxnRequest, step: OpResponse, limit: _ReadLimit
) -> Iterator[int | None]:
    """Add the responses of all operations in the branch that ran to a TxnResponse.

    They are built in place, because protobuf copies a message that is put into another. Yield the number of bytes
    that each step of the work adds, and None where the work must pause.
    """
    response.succeeded = step.succeeded
    for operation, done in zip(request.success if step.succeeded else request.failure, step.steps, strict=True):
        yield from _fill_op(response.responses.add(), reader, operation, done, limit)


def _fill_op(
    response: ResponseOp, reader: KvReader, operation: RequestOp, step: OpResponse, limit: _ReadLimit
) -> Iterator[int | None]:
    revision = ResponseHeader(revision=step.revision)
    kind = operation.WhichOneof("request")
    if kind == "request_range":
        request = operation.request_range
        found = yield from reader.range_at(request.key, end_of(request), step.place, request.revision)
        pages = range_chunks(request, found, revision)
        del found  # lets the listing close as soon as it has been read
        yield from limit.counted(_merge(response.response_range, pages))
    elif kind == "request_put":
        response.response_put.MergeFrom(_put_response(reader, operation.request_put, step))
        response.response_put.header.CopyFrom(revision)
        if operation.request_put.prev_kv:
            yield response.ByteSize()
    elif kind == "request_delete_range":
        chunks = _delete_chunks(reader, operation.request_delete_range, step, revision)
        yield from _merge(response.response_delete_range, chunks)
    else:
        response.response_txn.header.SetInParent()
        yield from _fill_txn(response.response_txn, reader, operation.request_txn, step, limit)


def _merge(response: _Chunked, chunks: Iterator[_Chunked]) -> Iterator[int | None]:
    for number, chunk in enumerate(chunks):
        response.MergeFrom(chunk)
        if size_bytes := chunk.ByteSize():
            yield size_bytes
        if number > 1:  # most responses have at most two chunks
            yield None


def _executed(request: TxnRequest, step: OpResponse) -> Iterator[str]:
    """Yield the kind of each operation in the branches that ran."""
    for operation, done in zip(request.success if step.succeeded else request.failure, step.steps, strict=True):
        kind = operation.WhichOneof("request")
        if kind == "request_txn":
            yield from _executed(operation.request_txn, done)
        elif kind is not None:
            yield kind


def _ranges(request: TxnRequest) -> Iterable[RangeRequest]:
    """Yield all range requests in a transaction, including those in nested transactions."""
    for operation in (*request.success, *request.failure):
        kind = operation.WhichOneof("request")
        if kind == "request_range":
            yield operation.request_range
        elif kind == "request_txn":
            yield from _ranges(operation.request_txn)
