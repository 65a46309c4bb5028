"""The key-value store for HTTP clients: single keys, lists of them, and what becomes of them."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.web.server import Request

from txvbcast.api.http import parsing
from txvbcast.api.http.kv_commands import PARAMETERS, perform
from txvbcast.api.http.kv_json import done
from txvbcast.api.http.kv_list import ListingProducer, pieces
from txvbcast.api.http.kv_txn import TransactionBody, transaction
from txvbcast.api.http.kv_watch import KeyWatch
from txvbcast.api.http.parsing import read_body, read_query
from txvbcast.api.http.problems import Problem, bad_field
from txvbcast.api.http.site import answer, answer_bytes, auth_of, body_of
from txvbcast.api.http.sse import KIND, last_event_id
from txvbcast.api.http.submit import Submitter
from txvbcast.api.interfaces import ApiHost, HttpLimits
from txvbcast.errors import Committed
from txvbcast.kv.cooperative import run_cooperatively, sort_cooperatively
from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.txn_results import results
from txvbcast.security.access import Access, Action
from txvbcast.security.requirements import check_lease, check_operation
from txvbcast.wire.key_names import range_of
from txvbcast.wire.key_range import KeyRange, with_prefix
from txvbcast.wire.kv import mismatch
from txvbcast.wire.kv_operations import (
    NUMBER_MAX,
    Compare,
    PutOp,
    RangeOp,
    Relation,
    Target,
    Txn,
    TxnCommand,
    not_yet,
)
from txvbcast.wire.messages import U64_MAX, Mode

CONSISTENCIES: Final = ("linearizable", "local")
#: After a step that has read so many keys, the node does its other work first.
KEYS_AT_ONCE: Final = 100
#: Of a node without data.
WITNESS: Final = "this node is a witness, and has no data: use another node"


class KeyRequests:
    """Answers what clients ask of a node's key-value store, which it may not have."""

    def __init__(
        self,
        node: ApiHost,
        kv: KeyValueManager | None,
        submitter: Submitter,
        limits: HttpLimits,
        clock: IReactorTime,
        access: Access,
    ) -> None:
        self._node = node
        self._kv = kv
        self._submitter = submitter
        self._limits = limits
        self._clock = clock
        self._access = access
        self._watches: set[KeyWatch] = set()

    def close(self) -> None:
        """End every watch."""
        for watch in tuple(self._watches):
            watch.close()

    def store(self) -> KeyValueManager:
        """The store.

        :raises Problem: this node has none.
        """
        if self._kv is None:
            is_witness = self._node.status().get("witness")
            lacks = WITNESS if is_witness else "this node has no key-value store among its resource_managers"
            raise Problem("not-found", lacks)
        return self._kv

    def revised_store(self, what: str) -> KeyValueManager:
        """The store, which has revisions and all that rests on them.

        :param what: the client wants.
        :raises Problem: this node has none, or another node may have a program that knows of no revisions.
        """
        kv = self.store()
        if not kv.store.revision:
            raise Problem("aborted", not_yet(what))
        return kv

    def of_lease(self, lease: int) -> Collection[str]:
        """The names of the keys that go with a lease."""
        found: Collection[str] = () if self._kv is None else self._kv.store.held.get(lease, ())
        return found

    async def be_current(self, query: dict[str, str]) -> None:
        """Wait until this node has everything that was committed by now, unless the client does not mind."""
        consistency = parsing.choice("consistency", query.get("consistency", "linearizable"), CONSISTENCIES)
        timeout_s = parsing.timeout_s(query)
        if consistency == "linearizable" or not self._node.serves_local_reads:
            await self._node.read_barrier(timeout_s)

    # --- many keys ---

    async def list_or_watch(self, request: Request) -> bytes | None:
        """Every key that starts with a prefix, or what becomes of them."""
        query = read_query(request.uri, "prefix", "consistency", "timeout_ms", "watch", "from", "follow")
        if parsing.choice("watch", query.pop("watch", "0"), ("0", "1")) == "1":
            return await self._watch(request)
        read_query(request.uri, "prefix", "consistency", "timeout_ms", "watch")
        self._access.check(auth_of(request), Action.READ, with_prefix(query.get("prefix", "").encode()))
        kv = self.store()
        await self.be_current(query)
        await sort_cooperatively(kv)
        listing = ListingProducer(request, pieces(kv.items(query.get("prefix", "")), self._node.applied))
        await listing.done
        return None

    async def _watch(self, request: Request) -> bytes | None:
        query = read_query(request.uri, "watch", "prefix", "from", "follow")
        follow = parsing.choice("follow", query.get("follow", "1"), ("0", "1")) == "1"
        first = parsing.number(query, "from", 0, U64_MAX)
        if first is None:
            last = last_event_id(request)
            first = None if last is None else last + 1
        kv = self.revised_store("watches")
        if len(self._watches) >= self._limits.watches_max:
            raise Problem("overloaded", f"{len(self._watches)} clients watch keys already: ask another node")
        if request.method == b"HEAD":
            request.setHeader(b"Content-Type", KIND)
            return b""
        watch = KeyWatch(
            request, self._node, kv, query.get("prefix", ""), first, self._limits.keep_alive_s, self._clock
        )
        span = with_prefix(query.get("prefix", "").encode())
        let_go = self._access.hold(auth_of(request), Action.READ, span, lambda error: watch.close())
        self._watches.add(watch)
        try:
            watch.start(follow)
            await watch.done
        finally:
            let_go()
            self._watches.discard(watch)
        return None

    async def transact(self, request: Request) -> bytes:
        """Compare, and do one thing or another, as one change."""
        query = read_query(request.uri, *PARAMETERS)
        asked = transaction(read_body(body_of(request), TransactionBody))
        auth = auth_of(request)
        if not auth.may_everything:
            check_operation(self._access, auth, asked, self.of_lease)
        kv = self.revised_store("transactions on several keys")
        if asked.changes_nothing:
            await self._node.read_barrier(parsing.timeout_s(query))
            await sort_cooperatively(kv)
            result, seq = kv.look(asked), self._node.applied
        else:
            committed, result = await perform(self._submitter, kv, asked, query, "then")
            seq = committed.seq
            await sort_cooperatively(kv)
        assert result.done is not None
        (chosen,) = result.done.steps
        found: list[dict[str, Any]] = []

        def read() -> Iterator[None]:
            for each in results(kv.store, asked, chosen):
                found.append(done(each, seq))
                if len(each.keys or ()) >= KEYS_AT_ONCE:
                    yield

        await run_cooperatively(read())
        document = {"succeeded": chosen.succeeded, "seq": seq, "revision": result.revision, "results": found}
        return answer(request, document)

    # --- one key ---

    async def get(self, request: Request, key: str) -> bytes:
        """The value of a key."""
        query = read_query(request.uri, "consistency", "timeout_ms")
        self._access.check(auth_of(request), Action.READ, KeyRange(*range_of(key.encode())))
        kv = self.store()
        check_key(kv, key)
        await self.be_current(query)
        found = kv.get(key)
        if found is None:
            raise _no_such_key(key, self._node.applied)
        value, version = found
        return answer_bytes(request, value, self._versions(version))

    async def put(self, request: Request, key: str) -> bytes:
        """Set a key to the body."""
        query = read_query(request.uri, "lease", "if_version", *PARAMETERS)
        self._access.check(auth_of(request), Action.WRITE, KeyRange(*range_of(key.encode())))
        if "lease" in query:
            return await self._put_with_lease(request, key, query)
        kv = self.store()
        check_key(kv, key)
        payload = kv.put_payload(key, body_of(request), _if_version(query))
        return await self._write(request, kv, key, payload, query)

    async def delete(self, request: Request, key: str) -> bytes:
        """Remove a key; not-found when it was not there."""
        query = read_query(request.uri, "if_version", *PARAMETERS)
        self._access.check(auth_of(request), Action.WRITE, KeyRange(*range_of(key.encode())))
        kv = self.store()
        check_key(kv, key)
        return await self._write(request, kv, key, kv.delete_payload(key, _if_version(query)), query)

    async def _put_with_lease(self, request: Request, key: str, query: dict[str, str]) -> bytes:
        """As without one, but for ``if_version``: that is compared when the entry is performed, in every mode."""
        lease = parsing.number(query, "lease", 1, NUMBER_MAX)
        wanted = parsing.number(query, "if_version", 0, NUMBER_MAX)
        kv = self.revised_store("leases")
        check_lease(self._access, auth_of(request), self.of_lease(lease or 0))
        check_key(kv, key)
        span = range_of(key.encode())
        compares = () if wanted is None else (Compare(*span, Target.SEQ, Relation.EQUAL, wanted),)
        steps = (RangeOp(*span), PutOp(span[0], body_of(request), lease), RangeOp(*span))
        asked = TxnCommand((Txn(compares, 2, 1), *steps))
        committed, result = await perform(self._submitter, kv, asked, query, "value")
        assert result.done is not None
        (chosen,) = result.done.steps
        read, *_ = results(kv.store, asked, chosen)
        found = None if read.keys is None else sum(value.version for _, value in read.keys)
        if not chosen.succeeded:
            raise _refused(key, mismatch(key, wanted, found or 0), found or 0, committed.seq)
        return self._written(request, key, committed.seq, found, committed, query)

    async def _write(
        self, request: Request, kv: KeyValueManager, key: str, payload: bytes, query: dict[str, str]
    ) -> bytes:
        mode, request_id = parsing.mode(query.get("mode", Mode.BROADCAST.value)), parsing.request_id(query)
        timeout_s = parsing.timeout_s(query)
        committed = await self._submitter.submit(kv.name, payload, mode, timeout_s, request_id, "value")
        try:
            result = kv.decode_result(committed.result)
        except ValueError as error:
            raise bad_field("request_id", "it belongs to a transaction that is not about a key") from error
        if not result.ok:
            raise _refused(key, result.reason, result.found_version, committed.seq)
        if request.method == b"DELETE" and not result.found_version:
            raise _no_such_key(key, committed.seq)
        return self._written(request, key, result.version, result.found_version, committed, query)

    def _written(
        self,
        request: Request,
        key: str,
        version: int,
        found_version: int | None,
        committed: Committed,
        query: dict[str, str],
    ) -> bytes:
        document = {"key": key, "version": version, "found_version": found_version}
        document |= {"seq": committed.seq, "index": committed.index, "mode": query.get("mode", Mode.BROADCAST.value)}
        return answer(request, document, headers=self._versions(version))

    def _versions(self, version: int) -> dict[str, int]:
        return {"Vbcast-Version": version, "Vbcast-Applied": self._node.applied}


def check_key(kv: KeyValueManager, key: str) -> None:
    """:raises Problem: ``key`` cannot be one; the rules are the store's own."""
    try:
        kv.delete_payload(key)
    except ValueError as error:
        raise bad_field("key", str(error)) from error


def _if_version(query: dict[str, str]) -> int | None:
    return parsing.number(query, "if_version", 0, U64_MAX)


def _refused(key: str, reason: str, found_version: int, seq: int) -> Problem:
    return Problem("aborted", reason, {"key": key, "found_version": found_version, "seq": seq})


def _no_such_key(key: str, applied: int) -> Problem:
    return Problem("not-found", f"there is no key {key!r}", {"key": key, "applied": applied})
