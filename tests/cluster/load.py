"""An HTTP load generator that submits transactions at a fixed rate and records their outcomes."""

import asyncio
import base64
import gc
import itertools
import json
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from types import TracebackType
from typing import Any

import attrs

from tests.api.http.http_connection import Connection
from tests.patience import WAIT_S
from txvbcast.admin_client.exit_codes import TYPE_PREFIX
from txvbcast.wire.kv import put_payload

#: The timeout that is sent with each transaction.
TIMEOUT_S = 5.0
#: How much longer the client waits for a response before it treats the outcome as unknown.
GRACE_S = 10.0
#: The number of connections to a node that are opened concurrently. Without a limit, a slow node would be slowed down
#: further by one TLS handshake for each new transaction.
CONNECTING_MAX = 4
#: The number of outstanding transactions at which a node misses its turn. Without a limit, a node on a busy machine
#: would fall behind until its transactions time out.
OUTSTANDING_MAX = 32

COMMITTED = "committed"
#: The transaction was not submitted, because the connection failed.
UNREACHABLE = "unreachable"
#: The node reported an unknown outcome, or the connection was lost after the transaction was sent.
UNKNOWN = "outcome-unknown"
WAITING = ""

#: Makes request IDs unique within the process.
_numbers = itertools.count(1)


@attrs.define(eq=False)
class Submission:
    """A transaction and its outcome as the client saw it. Times are monotonic.

    :ivar kind: COMMITTED, UNREACHABLE, UNKNOWN, WAITING, or the kind of the problem document.
    :ivar facts: the fields of the response.
    """

    request_id: str
    node_id: int
    rm: str
    payload: bytes
    mode: str
    sent_s: float = 0.0
    answered_s: float = 0.0
    kind: str = WAITING
    facts: Mapping[str, Any] = attrs.field(factory=dict)
    timeout_s: float = TIMEOUT_S

    @property
    def place(self) -> tuple[int, int]:
        """The log position in the response: the seq, and the index within that entry."""
        return self.facts["seq"], self.facts["index"]

    def body(self) -> bytes:
        """Return the body for ``POST /v1/tx``."""
        document = {
            "rm": self.rm,
            "payload_b64": base64.b64encode(self.payload).decode(),
            "mode": self.mode,
            "timeout_ms": round(self.timeout_s * 1000),
            "request_id": self.request_id,
        }
        return json.dumps(document).encode()

    def __str__(self) -> str:
        detail = self.facts.get("detail") or self.facts
        took_ms = 1000 * (self.answered_s - self.sent_s)
        return f"{self.request_id} at node {self.node_id}: {self.kind or 'waiting'} after {took_ms:.0f} ms ({detail})"


def put(node_id: int, name: str = "put") -> Submission:
    """Return a unique transaction that sets the key named after its request ID."""
    request_id = f"{name}-{next(_numbers)}"
    return Submission(request_id, node_id, "kv", put_payload(request_id, request_id.encode()), "broadcast")


class Load:
    """A thread that submits transactions to nodes in round-robin order, at a fixed rate.

    The load is open-loop up to ``OUTSTANDING_MAX``: a slow transaction does not delay others. Use it as a context
    manager, which waits for all outstanding transactions on exit.

    :param addresses: the HTTP address of each target node.
    :param per_s: the total number of transactions per second.
    :param make: returns the next transaction for a node ID.
    :param tls: the operator's TLS context, or None for an insecure cluster.
    :ivar submissions: all transactions, in the order of submission.
    """

    def __init__(
        self,
        addresses: Mapping[int, tuple[str, int]],
        per_s: float,
        make: Callable[[int], Submission] = put,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.submissions: list[Submission] = []
        self._addresses = dict(addresses)
        self._per_s = per_s
        self._make = make
        self._tls = tls
        self._idle: dict[int, list[Connection]] = {node_id: [] for node_id in addresses}
        self._connecting = {node_id: asyncio.Semaphore(CONNECTING_MAX) for node_id in addresses}
        self._stopping = False
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="load", daemon=True)

    def __enter__(self) -> Load:
        # Collect the garbage of earlier tests now, and not while responses are timed. A full collection takes 20 to 50
        # ms even with only the test modules in memory.
        gc.collect()
        gc.freeze()
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stopping = True
        self._thread.join(2 * WAIT_S)
        gc.unfreeze()
        if self._thread.is_alive():
            raise TimeoutError("the load did not stop")
        if self._failure is not None:
            raise self._failure

    # --- results ---

    def committed(self) -> list[Submission]:
        """Return the committed transactions, in the order of their responses."""
        done = [submission for submission in list(self.submissions) if submission.kind == COMMITTED]
        return sorted(done, key=lambda submission: submission.answered_s)

    def failed(self) -> list[Submission]:
        """Return the transactions that finished with any outcome other than a commit."""
        return [each for each in list(self.submissions) if each.kind not in (COMMITTED, WAITING)]

    def longest_gap_s(self, since_s: float, until_s: float) -> float:
        """Return the longest interval without a commit response between ``since_s`` and ``until_s``."""
        times = [each.answered_s for each in self.committed() if since_s <= each.answered_s <= until_s]
        marks = [since_s, *times, until_s]
        return max(later - earlier for earlier, later in itertools.pairwise(marks))

    def wait_committed(self, count: int, timeout_s: float = WAIT_S) -> float:
        """Wait for ``count`` more commits, and return the monotonic time.

        :raises TimeoutError: if that takes longer than ``timeout_s``.
        """
        wanted, until_s = len(self.committed()) + count, time.monotonic() + timeout_s
        while len(self.committed()) < wanted:
            if self._failure is not None:
                raise self._failure
            if time.monotonic() > until_s:
                raise TimeoutError(f"{count} more commits did not come within {timeout_s:.0f} s: {self.failed()[:3]}")
            time.sleep(0.02)
        return time.monotonic()

    # --- the thread ---

    def _run(self) -> None:
        try:
            asyncio.run(self._generate())
        except BaseException as error:  # noqa: BLE001 - the test's thread raises it
            self._failure = error

    async def _generate(self) -> None:
        began_s = time.monotonic()
        targets = itertools.cycle(self._addresses)
        in_progress: dict[int, set[asyncio.Task[None]]] = {node_id: set() for node_id in self._addresses}
        for number in itertools.count():
            await asyncio.sleep(max(0.0, began_s + number / self._per_s - time.monotonic()))
            if self._stopping:
                break
            tasks = in_progress[node_id := next(targets)]
            if len(tasks) >= OUTSTANDING_MAX:
                continue
            submission = self._make(node_id)
            self.submissions.append(submission)
            task = asyncio.create_task(self._submit(submission))
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        await asyncio.gather(*itertools.chain(*in_progress.values()))
        for connections in self._idle.values():
            for connection in connections:
                connection.close()

    async def _submit(self, submission: Submission) -> None:
        submission.sent_s = time.monotonic()
        kind, facts = await self._send(submission)
        submission.answered_s = time.monotonic()
        submission.facts = facts
        submission.kind = kind

    async def _send(self, submission: Submission) -> tuple[str, dict[str, Any]]:
        try:
            connection = await self._connection(submission.node_id)
        except OSError as error:
            return UNREACHABLE, {"detail": str(error)}
        try:
            request = connection.ask("POST", "/v1/tx", submission.body())
            status, _, content = await asyncio.wait_for(request, submission.timeout_s + GRACE_S)
        except (OSError, EOFError, TimeoutError) as error:
            connection.close()
            return UNKNOWN, {"detail": repr(error)}
        self._idle[submission.node_id].append(connection)
        document = json.loads(content)
        return (COMMITTED if status == 200 else str(document["type"]).removeprefix(TYPE_PREFIX)), document

    async def _connection(self, node_id: int) -> Connection:
        if connection := self._take_idle(node_id):
            return connection
        async with self._connecting[node_id]:
            address = self._addresses[node_id]
            return self._take_idle(node_id) or Connection(*await asyncio.open_connection(*address, ssl=self._tls))

    def _take_idle(self, node_id: int) -> Connection | None:
        idle = self._idle[node_id]
        while idle:
            connection = idle.pop()
            if connection.usable:
                return connection
            connection.close()
        return None
