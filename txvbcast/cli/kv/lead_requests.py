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
from txvbcast.cli.kv.lock_requests import find_contenders, key_info, queue_transaction
from txvbcast.cli.kv.watch import KeyEvents
from txvbcast.cli.session import to_ms
from txvbcast.cli.submit import new_request_id
from txvbcast.client import lock_recipes, lock_steps, recipes
from txvbcast.client.async_kv import Lease
from txvbcast.client.asyncio_loop import AsyncioLoop
from txvbcast.client.failures import BadRequest
from txvbcast.client.kv_results import KeyInfo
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

    :ivar queue_limit_s: that time for a request that joins or lists a lock's queue.
    """

    def __init__(self, nodes: Failover, loop: asyncio.AbstractEventLoop) -> None:
        self.queue_limit_s = TIMEOUT_S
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

    async def join(self, claim: lock_steps.LockClaim, only_if_empty: bool) -> bool:
        return (await self._run(lock_recipes.join_queue(claim, TIMEOUT_S, only_if_empty))).has_joined

    async def read_queue(self, name: str) -> lock_steps.LockQueue:
        return await self._list_queue(lock_steps.LockQueueStep(RM, name, TIMEOUT_S))

    async def read_key(self, claim: lock_steps.LockClaim, timeout_s: float, limit_s: float) -> KeyInfo | None:
        """Read a claim's key linearizably. Return None if it is missing."""
        body = {"then": [{"get": claim.key}]}
        response = await self._send("POST", "/v1/kv", body, timeout_s, changes=False, limit_s=limit_s)
        key = key_info(response.objects("results")[0])
        return key if key.version else None

    async def await_change(self, queue: lock_steps.LockQueue, longest_s: float) -> None:
        await self._await_change(f"{queue.name}/", queue.next_seq, longest_s, queue.is_changed_by)

    async def _await_change(
        self, prefix: str, first: int | None, longest_s: float, matters: Callable[[KeyInfo], bool] = lambda _: True
    ) -> None:
        def watch(api: Api) -> None:
            began_s, open_s = time.monotonic(), min(longest_s, WATCH_S_MAX)
            with suppress(CommandError):
                for event in KeyEvents(api, prefix, first, silence_s=open_s):
                    is_over = event.get("kind") != "change" or time.monotonic() >= began_s + open_s
                    if is_over or any(matters(key_info(change)) for change in event["changes"]):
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
                return self.read_key(step.claim, step.timeout_s, step.timeout_s)
            case recipes.SleepStep():
                return self._sleep(step.delay_s)
        raise TypeError(f"cannot execute {step} over HTTP")

    async def _list_queue(self, step: lock_steps.LockQueueStep) -> lock_steps.LockQueue:
        writes, body = step.joining is not None, queue_transaction(step)
        request_id = new_request_id() if writes else None
        response = await self._send("POST", "/v1/kv", body, step.timeout_s, writes, request_id, self.queue_limit_s)
        listed = response.objects("results")[-1]
        is_complete = not (listed.get("more") or listed.get("forgotten"))
        if is_complete:
            contenders = lock_steps.contenders_among(step.name, map(key_info, listed["items"]))
        else:
            contenders = await self._nodes.call(partial(find_contenders, step.name, step.timeout_s), math.inf)
        seq, revision = response.field("seq", int), response.field("revision", int)
        has_joined = writes and response.field("succeeded", bool)
        return lock_steps.LockQueue(
            step.name, contenders, seq if writes else seq + 1, revision, has_joined, is_complete
        )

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
