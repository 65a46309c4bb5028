"""etcd's KV service: reads from what this node has applied, writes through the log."""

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
from txvbcast.api.etcd.ranges import range_parts
from txvbcast.api.etcd.validation import (
    NO_SUCH_KEY,
    check_delete,
    check_put,
    check_range,
    check_txn,
    setting,
    transaction,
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


def done(result: CommandResult) -> OpResponse:
    """What a command has led to.

    :raises CallError: it has changed nothing, and this is why.
    """
    if result.failure:
        raise FAILURES.get(result.failure) or CallError(Code.INTERNAL, f"etcdserver: {result.failure.value}")
    return result.done or OpResponse(0, 0)


class KvService:
    """Answers for one node."""

    def __init__(self, node: Backend, clock: Clock) -> None:
        self._node = node
        self._clock = clock

    def methods(self) -> Sequence[Method]:
        """All calls."""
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
        """Read a span of keys."""
        check_range(request)
        if request.serializable and self._node.driver.serves_local_reads:
            return self._read(request)
        return self._read_current(request)

    async def _read_current(self, request: Any) -> Any:
        await self._node.be_current()
        return self._read(request)

    async def put(self, request: Any, caller: CallInfo) -> Any:
        """Write a key."""
        check_put(request)
        result = await self._node.perform(setting(request))
        return self._header_of(self._put_answer(request, done(result)), result.revision)

    async def delete(self, request: Any, caller: CallInfo) -> Any:
        """Delete a span of keys."""
        check_delete(request)
        result = await self._node.perform(DeleteRangeOp(request.key, end_of(request)))
        return self._header_of(self._delete_answer(request, done(result)), result.revision)

    async def transact(self, request: Any, caller: CallInfo) -> Any:
        """Compare, and do one thing or another."""
        check_txn(request)
        command = transaction(request)
        if command.changes_nothing:
            is_local = all(step.serializable for step in _ranges(request))
            if not (is_local and self._node.driver.serves_local_reads):
                await self._node.be_current()
            result = self._node.kv.look(command)
        else:
            result = await self._node.perform(command)
        answer = self._txn_answer(request, done(result).steps[0])
        return self._header_of(answer, result.revision)

    async def compact(self, request: Any, caller: CallInfo) -> Any:
        """Forget what was before a revision."""
        result = await self._node.perform(Compact(request.revision))
        done(result)
        return self._header_of(CompactionResponse(), result.revision)

    def _header_of(self, answer: Any, revision: int) -> Any:
        header = self._node.header()
        header.revision = revision
        answer.header.CopyFrom(header)
        return answer

    # --- reading --------------------------------------------------------------------------------

    def _read(self, request: Any) -> Any:
        """The answer, or how it is made if that takes long."""
        parts = self._parts(request)
        first, second = next(parts), next(parts, None)
        return first if second is None else ChunkedResponse(chain((first, second), parts), self._clock)

    def _parts(self, request: Any) -> Iterator[Any]:
        if request.range_end:
            for _ in self._node.kv.sort_keys():
                yield RangeResponse()
        found = self._node.store.between(request.key, end_of(request), self._node.position_at(request.revision))
        yield from range_parts(request, found, self._node.header())

    # --- what came of steps -----------------------------------------------------------------------

    def _kept(self, place: int) -> int:
        """Return a history position, or report an unknown outcome if a snapshot or a revision jump has discarded it."""
        if place < self._node.store.history.begin:
            raise TIMED_OUT
        return place

    def _change(self, place: int) -> Any:
        return next(self._node.store.history.since(self._kept(place)), None)

    def _put_answer(self, request: Any, step: OpResponse) -> Any:
        change = self._change(step.place) if request.prev_kv else None
        if change is None or change.before is None:
            return PutResponse()
        return PutResponse(prev_kv=key_value(change.name, change.before))

    def _delete_answer(self, request: Any, step: OpResponse) -> Any:
        count = step.count if request.prev_kv else 0
        changes = islice(self._node.store.history.since(self._kept(step.place)), count) if count else ()
        return DeleteRangeResponse(
            deleted=step.count, prev_kvs=[key_value(change.name, change.before) for change in changes]
        )

    def _txn_answer(self, request: Any, step: OpResponse) -> Any:
        """Of a choice, with the answers to all that was done then."""
        operations = request.success if step.succeeded else request.failure
        answers = [self._answer(each, done) for each, done in zip(operations, step.steps, strict=True)]
        return TxnResponse(succeeded=step.succeeded, responses=answers)

    def _answer(self, operation: Any, step: OpResponse) -> Any:
        kind = operation.WhichOneof("request")
        request = getattr(operation, kind)
        revision = ResponseHeader(revision=step.revision)
        if kind == "request_range":
            place = self._kept(step.place)
            if request.revision > 0:
                place = min(place, self._node.store.history.position_after(request.revision))
            found = self._node.store.between(request.key, end_of(request), place)
            answer = RangeResponse()
            for part in range_parts(request, found, revision):
                answer.MergeFrom(part)
            return ResponseOp(response_range=answer)
        if kind == "request_put":
            answer = self._put_answer(request, step)
            answer.header.CopyFrom(revision)
            return ResponseOp(response_put=answer)
        if kind == "request_delete_range":
            answer = self._delete_answer(request, step)
            answer.header.CopyFrom(revision)
            return ResponseOp(response_delete_range=answer)
        answer = self._txn_answer(request, step)
        answer.header.SetInParent()
        return ResponseOp(response_txn=answer)


def _ranges(request: Any) -> Iterable[Any]:
    """All reads in a transaction."""
    for operation in (*request.success, *request.failure):
        kind = operation.WhichOneof("request")
        if kind == "request_range":
            yield operation.request_range
        elif kind == "request_txn":
            yield from _ranges(operation.request_txn)
