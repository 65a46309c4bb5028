"""The calls on keys and the cluster that the clients for event loops have in common: they are awaited."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, TypeVar

from txvbcast.client import recipes, results
from txvbcast.client.async_external import AsyncExternalManager
from txvbcast.client.failures import ClientClosed
from txvbcast.client.keepalive import LeaseKeepAlive, full_time_s
from txvbcast.client.kv_results import ChangedKeys, TxnResult, Watching
from txvbcast.client.query import Question
from txvbcast.client.recipes import Flow, KeyStep, SleepStep, SubmitStep, Wanted
from txvbcast.client.results import KeyValue
from txvbcast.client.session_driver import new_lease_id, this_program
from txvbcast.errors import Aborted, Committed, SubmissionError
from txvbcast.interfaces import IResourceManager
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.kv import KvResult, decode_result, delete_payload, put_payload
from txvbcast.wire.kv_operations import Compare
from txvbcast.wire.messages import Mode

T = TypeVar("T")


class AsyncKvCalls(ABC):
    """A client whose calls are awaited; they fail with one of the :class:`~txvbcast.errors.SubmissionError`."""

    # --- for each event loop --------------------------------------------------------------------

    @abstractmethod
    def submit(
        self,
        rm: str,
        payload: bytes,
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        request_id: str | None = None,
    ) -> Awaitable[Committed]:
        """Have every node perform a transaction, or none."""

    @abstractmethod
    def _ask(self, message: Question, timeout_s: float | None) -> Awaitable[Any]:
        """Ask a node, at once; with the timeout None wait for ever."""

    @abstractmethod
    def _payload_bytes_max(self) -> int:
        """The nodes' limit."""

    @abstractmethod
    def _sleep(self, delay_s: float) -> Awaitable[Any]:
        """Wait so long."""

    @abstractmethod
    def _begin_task(self, task: Coroutine[Any, Any, None]) -> Callable[[], object]:
        """Have it go on by itself, until the answer is called."""

    # --- keys and values -------------------------------------------------------------------------

    async def put(
        self,
        key: str,
        value: bytes | str,
        if_version: int | None = None,
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        rm: str = "kv",
    ) -> KvResult:
        """Set a key; with ``if_version`` only if the key has that version, 0 for "is not there".

        :param value: text is stored as UTF-8.
        :return: whose ``ok`` is False when the version was another one.
        """
        committed = await self.submit(rm, put_payload(key, value, if_version), mode, timeout)
        return decode_result(committed.result)

    async def delete(
        self,
        key: str,
        if_version: int | None = None,
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        rm: str = "kv",
    ) -> KvResult:
        """Remove a key, under the same condition."""
        committed = await self.submit(rm, delete_payload(key, if_version), mode, timeout)
        return decode_result(committed.result)

    async def get(
        self, key: str, consistency: str = "linearizable", timeout: float = 5.0, rm: str = "kv"
    ) -> KeyValue | None:
        """A key's value, None if there is no such key.

        :param consistency: ``linearizable``: it sees every write that was answered before; ``local``: what the node
            in use has performed.
        """
        return results.key_value(await self._ask(results.get_keys(rm, key, consistency), timeout))

    async def items(
        self, prefix: str = "", consistency: str = "linearizable", timeout: float = 5.0, rm: str = "kv"
    ) -> results.Items:
        """Keys, values and versions of all keys that start with ``prefix``, in order.

        A long listing comes in parts, each of its own moment, and ``timeout`` is for each of them.  A watch from behind
        the ``applied`` of the result misses nothing.
        """
        listing = results.ListingCollector(rm, prefix, consistency)
        while not listing.complete:
            listing.add(await self._ask(listing.question, timeout))
        return listing.items

    # --- questions -------------------------------------------------------------------------------

    async def outcome(self, request_id: str, timeout: float = 5.0) -> Committed | None:
        """What became of a transaction, as far as the node in use knows; None is not a No."""
        return results.committed_or_none(await self._ask(results.ask_outcome(request_id), timeout))

    async def status(self, timeout: float = 5.0) -> dict[str, Any]:
        """What the node in use says of itself and of the cluster, as ``GET /v1/status``."""
        return results.status_document(await self._ask(wire.AskStatus(1), timeout))

    # --- several keys, watches, leases and locks -----------------------------------------------------

    async def txn(
        self,
        conditions: Sequence[Compare] = (),
        then: Sequence[KeyStep] = (),
        otherwise: Sequence[KeyStep] = (),
        timeout: float = 5.0,
        request_id: str | None = None,
        rm: str = "kv",
    ) -> TxnResult:
        """Do the steps ``then`` if all conditions hold, else ``otherwise``, as one change.

        :mod:`txvbcast.client.steps` makes conditions and steps.
        """
        return await self._run(recipes.transact(rm, conditions, then, otherwise, timeout, request_id))

    def watch(self, prefix: str = "", since: int | None = None, rm: str = "kv") -> Watch:
        """What becomes of the keys that start with ``prefix``, for ``async for``; to leave the loop ends it.

        :param since: begin with that entry of the log; 0: the first that is known.  By default from now on.
        """
        return Watch(self._ask, Watching(rm, prefix, since))

    async def lease(self, ttl: int = 20, timeout: float = 5.0, rm: str = "kv") -> Lease:
        """Begin a lease that runs out when nobody has kept it for ``ttl`` seconds.

        ``async with`` keeps it until the block is left, and ends it then.
        """
        lease = Lease(self, new_lease_id(), full_time_s(ttl), timeout, rm)
        await self._run(recipes.grant(rm, lease.id, lease.ttl, timeout))
        return lease

    def lock(self, name: str, ttl: int = 20, wait: float | None = None, timeout: float = 5.0, rm: str = "kv") -> Lock:
        """A lock, for ``async with``: nobody else has it in the block.

        A lock alone makes nothing safe, see ``docs/development/key-value-store.md``: send its ``token`` with
        whatever you do.

        :param ttl: it is free so many seconds after its holder has died.
        :param wait: seconds to wait for it, then Aborted; by default for ever.
        """
        return Lock(self, recipes.lock_name(name), full_time_s(ttl), wait, timeout, rm)

    async def serve(self, manager: IResourceManager) -> None:
        """Have ``manager`` vote on the transactions of its name, and perform them in order, until the client is closed.

        The nodes need ``plugin: program`` for it, see ``docs/development/resource-managers.md``.  ``prepare`` may
        give an awaitable.

        :raises BadRequest: the nodes have no such resource manager, or the state of ``manager`` is not theirs.
        """
        serving = AsyncExternalManager(manager, self._run, self._ask, self._begin_task)
        await serving.serve(self._payload_bytes_max)

    async def _run(self, flow: Flow[T]) -> T:
        """Carry out what a flow wants, until it is done."""
        answer: Any = None
        error: SubmissionError | None = None
        while True:
            try:
                wanted = flow.send(answer) if error is None else flow.throw(error)
            except StopIteration as done:
                result: T = done.value
                return result
            answer = error = None
            try:
                answer = await self._give(wanted)
            except SubmissionError as failure:
                error = failure

    def _give(self, wanted: Wanted) -> Awaitable[Any]:
        if isinstance(wanted, SubmitStep):
            return self.submit(wanted.rm, wanted.payload, Mode.BROADCAST, wanted.timeout_s, wanted.request_id)
        if isinstance(wanted, SleepStep):
            return self._sleep(wanted.delay_s)
        return self._ask(wanted.question, wanted.timeout_s)


class Watch:
    """What becomes of keys, entry by entry of the log; :meth:`AwaitedCalls.watch` makes it.

    Nothing waits in the client: what a slow program has not read yet, the nodes keep in the history of the store.
    Goes on by itself when the client changes over.  Ends when the client is closed.
    """

    def __init__(self, ask: Callable[[Question, float | None], Awaitable[Any]], watching: Watching) -> None:
        self._ask = ask
        self._watching = watching
        is_from_now = watching.question.first is None
        self._asked = ask(watching.question, None) if is_from_now else None  # now, not when somebody reads

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> ChangedKeys:
        """The next entry.

        :raises HistoryCompacted: the history does not go back to it.
        """
        while True:
            entry = self._watching.take()
            if entry is not None:
                return entry
            asked, self._asked = self._asked, None
            try:
                self._watching.add(await (asked or self._ask(self._watching.question, None)))
            except ClientClosed:
                raise StopAsyncIteration from None


class Lease:
    """A lease; :meth:`AwaitedCalls.lease` makes it.

    :ivar id: for the keys that go with it; ttl: its full time in seconds.
    """

    def __init__(self, client: AsyncKvCalls, lease: int, ttl_s: int, timeout_s: float, rm: str) -> None:
        self.id = lease
        self.ttl = ttl_s
        self._client = client
        self._timeout_s = timeout_s
        self._rm = rm
        self._keeping = LeaseKeepAlive(ttl_s, time.monotonic())
        self._end: Callable[[], object] = lambda: None

    @property
    def lost(self) -> str:
        """Why it has ended, or may have, while it was kept; empty: it is there."""
        return self._keeping.lost

    async def keep(self) -> None:
        """Give it its full time anew.

        :raises Aborted: it has ended.
        """
        await self._client._run(recipes.keep(self._rm, self.id, self._timeout_s))

    async def revoke(self) -> None:
        """End it, and delete its keys.

        :raises Aborted: it has ended.
        """
        await self._client._run(recipes.revoke(self._rm, self.id, self._timeout_s))

    async def __aenter__(self) -> Lease:
        self._end = self._client._begin_task(self._keep())
        return self

    async def __aexit__(self, *raised: object) -> None:
        self._end()
        try:
            await self.revoke()
        except SubmissionError:
            return  # it is over, or runs out by itself

    async def _keep(self) -> None:
        keeping = self._keeping
        while not keeping.lost:
            await self._client._sleep(keeping.pause_s(time.monotonic()))
            asked_s = time.monotonic()
            try:
                await self._client._run(recipes.keep(self._rm, self.id, keeping.timeout_s))
            except (Aborted, ClientClosed) as error:
                keeping.on_gone(error.reason)
            except SubmissionError as error:
                keeping.on_failed(asked_s, error.reason)
            else:
                keeping.on_kept(asked_s)


class Lock:
    """A lock; :meth:`AwaitedCalls.lock` makes it.

    :ivar key: the one that stands for it in the store while it is held.
    :ivar token: higher for each holder: the revision at which that key was created.
    """

    def __init__(
        self, client: AsyncKvCalls, name: str, ttl_s: int, wait_s: float | None, timeout_s: float, rm: str
    ) -> None:
        self.name = name
        self.key = ""
        self.token = 0
        self._client = client
        self._ttl_s = ttl_s
        self._wait_s = None if wait_s is None else arguments.wait("wait", wait_s)
        self._timeout_s = timeout_s
        self._rm = rm
        self._lease: Lease | None = None

    @property
    def lost(self) -> str:
        """Why somebody else may have it by now; empty: nobody has."""
        return "" if self._lease is None else self._lease.lost

    async def __aenter__(self) -> Lock:
        """:raises Aborted: it is not free in time."""
        until_s = None if self._wait_s is None else time.monotonic() + self._wait_s
        lease = self._lease = await self._client.lease(self._ttl_s, self._timeout_s, self._rm)
        await lease.__aenter__()
        claim = recipes.LockClaim(self._rm, self.name, lease.id, lease.ttl, this_program())
        try:
            left_s = (lambda: None) if until_s is None else (lambda: until_s - time.monotonic())
            self.token = await self._client._run(recipes.take(claim, self._timeout_s, left_s))
        except BaseException:
            await lease.__aexit__()
            raise
        self.key = claim.key
        return self

    async def __aexit__(self, *raised: object) -> None:
        if self._lease is not None:
            await self._lease.__aexit__()
