"""The lock client of ``vbcast kv lock`` and ``vbcast kv lead``, over the HTTP API."""

import asyncio
import math
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import STREAM_SILENCE_S, Api, ApiResponse
from txvbcast.cli.connection.async_failover import AsyncFailover
from txvbcast.cli.connection.failover import RETRY_S, Failover
from txvbcast.cli.connection.resends import Resender
from txvbcast.cli.kv.watch import KeyEvents
from txvbcast.cli.session import to_ms
from txvbcast.cli.submit import new_request_id
from txvbcast.client import lock_steps, recipes
from txvbcast.client.async_kv import Lease
from txvbcast.client.asyncio_loop import AsyncioLoop
from txvbcast.client.failures import BadRequest
from txvbcast.client.kv_results import FoundKeys, KeyInfo
from txvbcast.client.lead_rules import RM, TIMEOUT_S, OnEvent
from txvbcast.client.recipe_runner import RecipeRunner
from txvbcast.errors import Aborted, NoQuorum
from txvbcast.runtime.randomness import new_lease_id
from txvbcast.wire.client_messages import AskChanges, AskLease, LeaseLeft

#: The longest time for which a waiter keeps one watch open. It is less than the interval of the stream's keep-alives,
#: so that the read timeout ends the watch.
WATCH_S_MAX: Final = 10.0


class HttpRequests(AsyncioLoop, RecipeRunner):
    """An implementation of :class:`txvbcast.client.lead_requests.LeadRequests`, and of the steps of a lock's recipes.

    The HTTP API is not bound to a generation, so a leader continues with a restored cluster that trusts it.

    A method's ``limit_s`` is the time for the attempts on all nodes together.
    """

    def __init__(self, nodes: Failover, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._resender = Resender()
        self._nodes = AsyncFailover(nodes, loop)
        self._node_count = len(nodes.all)
        self._node_ids: dict[Api, int] = {}
        # The absent members from which this client has already moved away. It does so once per absence, because a later
        # failover may have to use them again.
        self._left: set[int] = set()

    def new_lease(self, ttl_s: int) -> Lease:
        return Lease(self, new_lease_id(), ttl_s, TIMEOUT_S, RM)

    async def grant(self, lease: Lease, limit_s: float = TIMEOUT_S) -> None:
        error = Aborted(f"lease {lease.id} has expired or was revoked")
        try:
            await self._send("POST", "/v1/leases", {"ttl_s": lease.ttl, "lease": lease.id}, limit_s=limit_s)
        except Aborted as refused:
            if isinstance(refused.__cause__, CommandError) and refused.__cause__.kind == "not-found":
                raise BadRequest(refused.reason) from refused.__cause__  # the cluster has no key-value store
            error = refused  # unless an earlier attempt has granted the lease
        if not (await self._renew(lease.id, TIMEOUT_S, limit_s)).full_s:
            raise error

    async def revoke(self, lease: Lease) -> None:
        send = partial(self._send, "DELETE", f"/v1/leases/{lease.id}", None, TIMEOUT_S)
        with suppress(Aborted):
            for _ in range(self._node_count - 1):  # a frozen node takes a whole attempt, and an exit does not retry
                with suppress(NoQuorum):
                    await send()
                    return
            await send()

    async def join(self, claim: lock_steps.LockClaim, only_if_empty: bool, limit_s: float = TIMEOUT_S) -> bool:
        body = {
            "if": [{"prefix": f"{claim.name}/", "create_revision": 0}] if only_if_empty else [],
            "then": [{"put": claim.key, "value": claim.holder, "lease": claim.lease}],
        }
        response = await self._send("POST", "/v1/kv", body, request_id=new_request_id(), limit_s=limit_s)
        return response.field("succeeded", bool)

    async def read_queue(self, name: str, limit_s: float = TIMEOUT_S) -> tuple[int, list[KeyInfo]]:
        def read(api: Api) -> tuple[int, list[KeyInfo]]:
            body = {"then": [{"list": f"{name}/"}]}
            response = api.send("POST", "/v1/kv", {"timeout_ms": to_ms(TIMEOUT_S)}, body, TIMEOUT_S, changes=False)
            queue = sorted(_listed_queue(response, name), key=lambda each: each.create_revision)
            return response.field("seq", int), queue

        return await self._nodes.call(read, limit_s)

    async def is_held(self, held: lock_steps.HeldLock, timeout_s: float, limit_s: float) -> bool:
        """Return whether a linearizable read finds a lock's key with its token."""
        body = {"if": [{"key": held.claim.key, "create_revision": held.token}]}
        response = await self._send("POST", "/v1/kv", body, timeout_s, changes=False, limit_s=limit_s)
        return response.field("succeeded", bool)

    async def await_change(self, name: str, seq: int, longest_s: float) -> None:
        await self._await_change(f"{name}/", seq + 1, longest_s)

    async def _await_change(self, prefix: str, first: int | None, longest_s: float) -> None:
        def watch(api: Api) -> None:
            began_s = time.monotonic()
            with suppress(CommandError):
                for _ in KeyEvents(api, prefix, first, silence_s=min(longest_s, WATCH_S_MAX)):
                    return
            time.sleep(max(0.0, began_s + RETRY_S - time.monotonic()))  # the watch has failed: do not ask again at once

        await self._nodes.follow(watch, longest_s)

    async def status(self) -> Mapping[str, Any]:
        def read(api: Api) -> tuple[Api, int, ApiResponse]:
            response = api.get("/v1/status")
            response.objects("members")
            return api, response.field("node_id", int), response

        api, node_id, response = await self._nodes.call(read, TIMEOUT_S)
        self._node_ids[api] = node_id
        absent = {member["node_id"] for member in response.objects("members") if member["standing"] == "inactive"}
        self._left &= absent
        if node_id in absent:
            self._on_absent(node_id)
        return response.to_json()

    def _on_absent(self, node_id: int) -> None:
        """Leave a node that is about to be paused, as the native clients do."""
        if self._node_ids.get(self._nodes.api) == node_id and node_id not in self._left:
            self._left.add(node_id)
            self._nodes.leave()

    async def follow_events(self, on_event: OnEvent, on_missed: Callable[[], None]) -> None:
        def deliver(event: Mapping[str, Any] | None) -> None:
            if event is None or event.get("kind") == "gap":
                on_missed()
                return
            on_event(event, time.time() - event["time_s"])
            if event["kind"] == "node_inactive":
                self._on_absent(event["node_id"])

        def stream(is_over: threading.Event, api: Api) -> None:
            with suppress(CommandError):
                for count, (_, event) in enumerate(api.messages("/v1/events", {}, STREAM_SILENCE_S)):
                    if is_over.is_set():
                        return
                    if event is not None or not count:  # an empty message begins the stream, after a gap
                        self._loop.call_soon_threadsafe(deliver, event)

        has_moved = True
        while has_moved:
            is_over = threading.Event()
            try:
                has_moved = await self._nodes.follow(partial(stream, is_over), None)
            finally:
                is_over.set()

    def check_cluster(self, ttl_s: int) -> None:
        self._nodes.check_trust(ttl_s)

    def watch_closing(self, on_closed: Callable[[], None]) -> Callable[[], None]:
        return lambda: None  # there is no connection to close

    # --- the steps of recipes ---

    def _execute(self, step: recipes.RecipeStep) -> Awaitable[Any]:
        match step:
            case recipes.QueryStep(message=AskLease(lease=lease), timeout_s=float(timeout_s)):
                return self._renew(lease, timeout_s, timeout_s)
            case recipes.QueryStep(message=AskChanges(prefix=prefix, first=first)) if step.timeout_s is not None:
                return self._await_change(prefix, first, step.timeout_s)
            case lock_steps.LockQueueStep():
                return self._list_queue(step)
            case lock_steps.LockCheckStep():
                return self.is_held(step.held, step.timeout_s, step.timeout_s)
            case recipes.SleepStep():
                return self._sleep(step.delay_s)
        raise TypeError(f"cannot execute {step} over HTTP")

    async def _list_queue(self, step: lock_steps.LockQueueStep) -> tuple[int, FoundKeys]:
        if step.joins:
            await self.join(step.claim, only_if_empty=False, limit_s=math.inf)
        seq, queue = await self.read_queue(step.claim.name, math.inf)
        return seq, FoundKeys(tuple(queue), more=False)

    async def _renew(self, lease: int, timeout_s: float, limit_s: float) -> LeaseLeft:
        path = f"/v1/leases/{lease}/keep"
        try:
            response = await self._send("POST", path, b"", timeout_s, changes=False, limit_s=limit_s)
        except Aborted:
            return LeaseLeft(1, 0, 0)
        return LeaseLeft(1, response.field("ttl_s", int), response.field("left_ms", int))

    async def _send(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | bytes | None,
        timeout_s: float = TIMEOUT_S,
        changes: bool = True,
        request_id: str | None = None,
        limit_s: float | None = None,
    ) -> ApiResponse:
        query = {"timeout_ms": to_ms(timeout_s), "request_id": request_id}

        def send(api: Api, since: int) -> ApiResponse:
            return api.send(method, path, query, body, timeout_s, changes, since=since if request_id else None)

        return await self._nodes.call(self._resender.attempts(send), timeout_s if limit_s is None else limit_s)


def _listed_queue(response: ApiResponse, name: str) -> list[KeyInfo]:
    """Return the keys in the response to a transaction that lists the queue of the lock ``name``.

    :raises CommandError: if the listing is incomplete.
    """
    listed = response.objects("results")[-1]
    if listed.get("more"):
        raise CommandError("overloaded", f"too many clients are waiting for the lock {name!r}: try again later")
    return list(map(_key_info, listed["items"]))


def _key_info(item: Mapping[str, Any]) -> KeyInfo:
    key, value = item.get("key", item.get("key_b64")), item.get("value", "").encode()
    return KeyInfo(
        key, value, item["version"], item["revision"], item["create_revision"], item["writes"], item.get("lease", 0)
    )
