"""The requests that a leader makes, and their implementation on the native protocol."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Protocol

from txvbcast.client import lock_recipes, lock_steps, results
from txvbcast.client.async_base import LoopClient
from txvbcast.client.async_kv import Lease, Lock
from txvbcast.client.failures import CLOSED, ClientClosed, ClusterReplaced, HistoryCompacted
from txvbcast.client.kv_results import WatchCursor
from txvbcast.client.lead_rules import RM, TIMEOUT_S, OnEvent
from txvbcast.wire.client_messages import AskStatus
from txvbcast.wire.kv_operations import RevokeLease, encode_command


class LeadRequests(Protocol):
    """A leader's access to the cluster. Each request fails with a :class:`txvbcast.errors.SubmissionError`."""

    def new_lease(self, ttl_s: int) -> Lease:
        """Return a lease that has not been granted yet."""

    async def grant(self, lease: Lease) -> None:
        """Grant a lease, and make sure that its timer is running."""

    async def revoke(self, lease: Lease) -> None:
        """Revoke a lease. It is no error if the lease does not exist."""

    async def join(self, claim: lock_steps.LockClaim, only_if_empty: bool) -> bool:
        """Add a claim's key to its lock's queue, and return whether it was added."""

    async def read_queue(self, name: str) -> lock_steps.LockQueue:
        """List a lock's queue."""

    async def await_change(self, queue: lock_steps.LockQueue, longest_s: float) -> None:
        """Wait until a lock's queue may have changed since its listing, for at most ``longest_s``."""

    async def status(self) -> Mapping[str, Any]:
        """Return a node's status."""

    async def follow_events(self, on_event: OnEvent, on_missed: Callable[[], None]) -> None:
        """Report a node's events, and each gap in them, until the subscription ends."""

    def check_cluster(self, ttl_s: int) -> None:
        """Raise an error if only a successor of the cluster has responded for ``ttl_s``."""

    def watch_closing(self, on_closed: Callable[[], None]) -> Callable[[], None]:
        """Call ``on_closed`` when the application closes the client. Return a function that unsubscribes.

        :raises ClientClosed: it is closed already.
        """


class NativeRequests:
    """The :class:`LeadRequests` of the Twisted and asyncio clients.

    :param cancellation: the exception that a cancelled coroutine receives.
    """

    def __init__(self, client: LoopClient, cancellation: type[BaseException]) -> None:
        self._client = client
        self._cancellation = cancellation

    def with_lock[T](
        self, work: Callable[[Lock], Awaitable[T]], held: lock_steps.HeldLock, lease: Lease
    ) -> Awaitable[T]:
        """Call an application's ``work`` with the :class:`Lock` for a claim that has acquired it."""
        lock = self._client.lock(held.claim.name, lease.ttl)
        lock._adopt(lease, held)
        return work(lock)

    def new_lease(self, ttl_s: int) -> Lease:
        return self._client._new_lease(ttl_s, TIMEOUT_S, RM)

    async def grant(self, lease: Lease) -> None:
        await self._client._run(lock_recipes.grant(RM, lease.id, lease.ttl, TIMEOUT_S))

    async def revoke(self, lease: Lease) -> None:
        await self._client.submit(RM, encode_command(RevokeLease(lease.id)), timeout=TIMEOUT_S)

    async def join(self, claim: lock_steps.LockClaim, only_if_empty: bool) -> bool:
        return (await self._client._run(lock_recipes.join_queue(claim, TIMEOUT_S, only_if_empty))).has_joined

    async def read_queue(self, name: str) -> lock_steps.LockQueue:
        return await self._client._run(lock_recipes.lock_queue(lock_steps.LockQueueStep(RM, name, TIMEOUT_S)))

    async def await_change(self, queue: lock_steps.LockQueue, longest_s: float) -> None:
        cursor, now_s = WatchCursor(RM, f"{queue.name}/", queue.next_seq), self._client._monotonic_s
        until_s = now_s() + longest_s
        with suppress(HistoryCompacted):
            while (left_s := until_s - now_s()) > 0:
                changes = await self._client._run(lock_recipes.await_changes(cursor.question, left_s))
                if changes is None:
                    return
                cursor.add(changes)
                if any(queue.is_changed_by(key) for entry in iter(cursor.take, None) for key in entry.keys):
                    return

    async def status(self) -> Mapping[str, Any]:
        return results.status_document(await self._client._ask(AskStatus(1), TIMEOUT_S))

    async def follow_events(self, on_event: OnEvent, on_missed: Callable[[], None]) -> None:
        events = self._client.events()
        try:
            async for event in events:
                on_event(event.document, self._client._wall_s() - event.time_s)
                if event.missed:
                    on_missed()
        except self._cancellation:
            events.close()
            raise

    def check_cluster(self, ttl_s: int) -> None:
        if successor := self._client._session.successor(self._client._now_s(), ttl_s):
            own = self._client.cluster_id
            raise ClusterReplaced(f"a restore or a forced quorum has replaced cluster {own!r} with {successor!r}")

    def watch_closing(self, on_closed: Callable[[], None]) -> Callable[[], None]:
        if self._client._closed:
            raise ClientClosed(CLOSED)
        self._client._close_listeners.append(on_closed)
        return lambda: self._client._close_listeners.remove(on_closed)
