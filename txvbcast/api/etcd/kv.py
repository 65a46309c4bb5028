"""etcd's KV service. Reads are served from this node's applied state, and writes go through the log."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Any

from txvbcast.api.etcd.backend import Backend, etcd_errors
from txvbcast.api.etcd.convert import end_of, key_value
from txvbcast.api.etcd.proto.messages import (
    CompactionResponse,
    DeleteRangeResponse,
    PutResponse,
    RangeResponse,
    ResponseHeader,
    ResponseOp,
    TxnResponse,
)
from txvbcast.api.etcd.proto.services import unary
from txvbcast.api.etcd.ranges import range_chunks
from txvbcast.api.etcd.validation import (
    check_delete,
    check_put,
    check_range,
    check_txn,
    put_command,
    txn_command,
)
from txvbcast.api.grpc.calls import ChunkedResponse, Method
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.kv.reader import KvReader
from txvbcast.kv.service import checked
from txvbcast.runtime.clock import Clock
from txvbcast.wire.kv_operations import CommandResult, Compact, DeleteRangeOp, OpResponse


class KvService:
    """etcd's KV service on one node."""

    def __init__(self, node: Backend, clock: Clock) -> None:
        self._node = node
        self._clock = clock

    def methods(self) -> Sequence[Method]:
        """Return the service's gRPC methods."""
        service = "/etcdserverpb.KV"
        return (
            unary(f"{service}/Range", self.range),
            unary(f"{service}/Put", self.put),
            unary(f"{service}/DeleteRange", self.delete),
            unary(f"{service}/Txn", self.transact),
            unary(f"{service}/Compact", self.compact),
        )

    # --- calls --------------------------------------------------------------------------------

    async def range(self, request: Any, caller: CallInfo) -> Any:
        """Read a key range. The result is a :class:`ChunkedResponse` if it takes several steps to build."""
        check_range(request)
        with etcd_errors():
            reader = await self._node.kv.read(is_local=request.serializable, is_range=bool(request.range_end))
            found = reader.range(request.key, end_of(request), request.revision)
        chunks = range_chunks(request, found, self._node.header())
        first, second = next(chunks), next(chunks, None)
        return first if second is None else ChunkedResponse(chain((first, second), chunks), self._clock)

    async def put(self, request: Any, caller: CallInfo) -> Any:
        """Write a key."""
        check_put(request)
        result = await self._node.submit(put_command(request))
        if not request.prev_kv:
            return PutResponse(header=self._node.header(result.revision))
        return self._response(_put_response, await self._node.kv.reader(), request, result)

    async def delete(self, request: Any, caller: CallInfo) -> Any:
        """Delete a key range."""
        check_delete(request)
        result = await self._node.submit(DeleteRangeOp(request.key, end_of(request)))
        return self._response(_delete_response, await self._node.kv.reader(), request, result)

    async def transact(self, request: Any, caller: CallInfo) -> Any:
        """Handle Txn: evaluate the comparisons, then run the success or the failure operations."""
        check_txn(request)
        command, ranges = txn_command(request), tuple(_ranges(request))
        is_range = any(each.range_end for each in ranges)
        if command.changes_nothing:
            reader = await self._node.read(is_local=all(each.serializable for each in ranges), is_range=is_range)
            result = reader.evaluate(command)
        else:
            result = await self._node.submit(command)
            reader = await self._node.kv.reader(is_range)
        return self._response(_outer_txn_response, reader, request, result)

    async def compact(self, request: Any, caller: CallInfo) -> Any:
        """Discard the key history before a revision."""
        result = await self._node.submit(Compact(request.revision))
        return CompactionResponse(header=self._node.header(result.revision))

    def _response(
        self, build: Callable[[KvReader, Any, OpResponse], Any], reader: KvReader, request: Any, result: CommandResult
    ) -> Any:
        """Build a command's response from its result and the key history."""
        with etcd_errors():
            response = build(reader, request, checked(result).done or OpResponse(0, 0))
        response.header.CopyFrom(self._node.header(result.revision))
        return response


def _put_response(reader: KvReader, request: Any, step: OpResponse) -> Any:
    change = next(reader.events(step.place, 1), None) if request.prev_kv else None
    if change is None or change.before is None:
        return PutResponse()
    return PutResponse(prev_kv=key_value(change.name, change.before))


def _delete_response(reader: KvReader, request: Any, step: OpResponse) -> Any:
    changes = reader.events(step.place, step.count) if request.prev_kv and step.count else ()
    previous = [key_value(change.name, change.before) for change in changes if change.before is not None]
    return DeleteRangeResponse(deleted=step.count, prev_kvs=previous)


def _outer_txn_response(reader: KvReader, request: Any, command: OpResponse) -> Any:
    return _txn_response(reader, request, command.steps[0])


def _txn_response(reader: KvReader, request: Any, step: OpResponse) -> Any:
    """Build a TxnResponse, including the responses of all operations in the branch that ran."""
    operations = request.success if step.succeeded else request.failure
    responses = [_op_response(reader, each, result) for each, result in zip(operations, step.steps, strict=True)]
    return TxnResponse(succeeded=step.succeeded, responses=responses)


def _op_response(reader: KvReader, operation: Any, step: OpResponse) -> Any:
    kind = operation.WhichOneof("request")
    request = getattr(operation, kind)
    revision = ResponseHeader(revision=step.revision)
    if kind == "request_range":
        found = reader.range_at(request.key, end_of(request), step.place, request.revision)
        response = RangeResponse()
        for chunk in range_chunks(request, found, revision):
            response.MergeFrom(chunk)
        return ResponseOp(response_range=response)
    if kind == "request_put":
        response = _put_response(reader, request, step)
        response.header.CopyFrom(revision)
        return ResponseOp(response_put=response)
    if kind == "request_delete_range":
        response = _delete_response(reader, request, step)
        response.header.CopyFrom(revision)
        return ResponseOp(response_delete_range=response)
    response = _txn_response(reader, request, step)
    response.header.SetInParent()
    return ResponseOp(response_txn=response)


def _ranges(request: Any) -> Iterable[Any]:
    """Yield all range requests in a transaction, including those in nested transactions."""
    for operation in (*request.success, *request.failure):
        kind = operation.WhichOneof("request")
        if kind == "request_range":
            yield operation.request_range
        elif kind == "request_txn":
            yield from _ranges(operation.request_txn)
