"""etcd's KV service. Reads are served from this node's applied state, and writes go through the log."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any, Final

from txvbcast.api.etcd.backend import COMPACTED, IN_FUTURE, TIMED_OUT, Backend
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
    NO_SUCH_KEY,
    check_delete,
    check_put,
    check_range,
    check_txn,
    put_command,
    txn_command,
)
from txvbcast.api.grpc.calls import CallError, ChunkedResponse, Code, Method
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.runtime.clock import Clock
from txvbcast.wire.kv_operations import CommandFailure, CommandResult, Compact, DeleteRangeOp, OpResponse

FAILURES: Final[Mapping[CommandFailure, CallError]] = {
    CommandFailure.NO_SUCH_KEY: NO_SUCH_KEY,
    CommandFailure.NO_SUCH_LEASE: CallError(Code.NOT_FOUND, "etcdserver: requested lease not found"),
    CommandFailure.LEASE_EXISTS: CallError(Code.FAILED_PRECONDITION, "etcdserver: lease already exists"),
    CommandFailure.COMPACTED: COMPACTED,
    CommandFailure.IN_FUTURE: IN_FUTURE,
}


def response_of(result: CommandResult) -> OpResponse:
    """Return the response of a successful command.

    :raises CallError: if the command failed, in which case it changed nothing.
    """
    if result.failure:
        raise FAILURES.get(result.failure) or CallError(Code.INTERNAL, f"etcdserver: {result.failure.value}")
    return result.done or OpResponse(0, 0)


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

    def range(self, request: Any, caller: CallInfo) -> Any:
        """Read a key range."""
        check_range(request)
        if request.serializable and self._node.driver.serves_local_reads:
            return self._read(request)
        return self._read_current(request)

    async def _read_current(self, request: Any) -> Any:
        await self._node.read_barrier()
        return self._read(request)

    async def put(self, request: Any, caller: CallInfo) -> Any:
        """Write a key."""
        check_put(request)
        result = await self._node.submit(put_command(request))
        return self._with_header(self._put_response(request, response_of(result)), result.revision)

    async def delete(self, request: Any, caller: CallInfo) -> Any:
        """Delete a key range."""
        check_delete(request)
        result = await self._node.submit(DeleteRangeOp(request.key, end_of(request)))
        return self._with_header(self._delete_response(request, response_of(result)), result.revision)

    async def transact(self, request: Any, caller: CallInfo) -> Any:
        """Handle Txn: evaluate the comparisons, then run the success or the failure operations."""
        check_txn(request)
        command = txn_command(request)
        if command.changes_nothing:
            is_local = all(step.serializable for step in _ranges(request))
            if not (is_local and self._node.driver.serves_local_reads):
                await self._node.read_barrier()
            result = self._node.kv.evaluate(command)
        else:
            result = await self._node.submit(command)
        response = self._txn_response(request, response_of(result).steps[0])
        return self._with_header(response, result.revision)

    async def compact(self, request: Any, caller: CallInfo) -> Any:
        """Discard the key history before a revision."""
        result = await self._node.submit(Compact(request.revision))
        response_of(result)
        return self._with_header(CompactionResponse(), result.revision)

    def _with_header(self, response: Any, revision: int) -> Any:
        header = self._node.header()
        header.revision = revision
        response.header.CopyFrom(header)
        return response

    # --- reading --------------------------------------------------------------------------------

    def _read(self, request: Any) -> Any:
        """Return the range response, or a :class:`ChunkedResponse` if it takes several steps to build."""
        chunks = self._chunks(request)
        first, second = next(chunks), next(chunks, None)
        return first if second is None else ChunkedResponse(chain((first, second), chunks), self._clock)

    def _chunks(self, request: Any) -> Iterator[Any]:
        if request.range_end:
            for _ in self._node.kv.sort_keys():
                yield RangeResponse()
        found = self._node.store.between(request.key, end_of(request), self._node.position_at(request.revision))
        yield from range_chunks(request, found, self._node.header())

    # --- operation responses ----------------------------------------------------------------------

    def _retained(self, position: int) -> int:
        """Return ``position`` after checking that the key history still contains it.

        :raises CallError: if installing a snapshot or restoring the cluster has discarded that part of the history. The
            response cannot be built then, so the client receives a timeout, which means that the outcome is unknown.
        """
        if position < self._node.store.history.begin:
            raise TIMED_OUT
        return position

    def _change(self, position: int) -> Any:
        return next(self._node.store.history.since(self._retained(position)), None)

    def _put_response(self, request: Any, step: OpResponse) -> Any:
        change = self._change(step.place) if request.prev_kv else None
        if change is None or change.before is None:
            return PutResponse()
        return PutResponse(prev_kv=key_value(change.name, change.before))

    def _delete_response(self, request: Any, step: OpResponse) -> Any:
        count = step.count if request.prev_kv else 0
        changes = islice(self._node.store.history.since(self._retained(step.place)), count) if count else ()
        return DeleteRangeResponse(
            deleted=step.count, prev_kvs=[key_value(change.name, change.before) for change in changes]
        )

    def _txn_response(self, request: Any, step: OpResponse) -> Any:
        """Build a TxnResponse, including the responses of all operations in the branch that ran."""
        operations = request.success if step.succeeded else request.failure
        responses = [self._op_response(each, result) for each, result in zip(operations, step.steps, strict=True)]
        return TxnResponse(succeeded=step.succeeded, responses=responses)

    def _op_response(self, operation: Any, step: OpResponse) -> Any:
        kind = operation.WhichOneof("request")
        request = getattr(operation, kind)
        revision = ResponseHeader(revision=step.revision)
        if kind == "request_range":
            position = self._retained(step.place)
            if request.revision > 0:
                position = min(position, self._node.store.history.position_after(request.revision))
            found = self._node.store.between(request.key, end_of(request), position)
            response = RangeResponse()
            for chunk in range_chunks(request, found, revision):
                response.MergeFrom(chunk)
            return ResponseOp(response_range=response)
        if kind == "request_put":
            response = self._put_response(request, step)
            response.header.CopyFrom(revision)
            return ResponseOp(response_put=response)
        if kind == "request_delete_range":
            response = self._delete_response(request, step)
            response.header.CopyFrom(revision)
            return ResponseOp(response_delete_range=response)
        response = self._txn_response(request, step)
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
