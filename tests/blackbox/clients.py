"""Concurrent HTTP clients that read and write keys on all nodes and record an operation history."""

import asyncio
import base64
import itertools
import json
import random
import ssl
import threading
import time
from collections.abc import Mapping
from types import TracebackType
from typing import Any
from urllib.parse import quote, urlencode

import attrs

from tests.api.http.http_connection import Connection
from tests.simulation.checks.history_check import (
    AFTER_ALL,
    Answer,
    ClientCall,
    Get,
    GetResult,
    Place,
    Request,
    Set,
    SetResult,
)
from tests.simulation.checks.linearizability import NEVER
from txvbcast.admin_client.exit_codes import TYPE_PREFIX
from txvbcast.wire.kv import decode_result, delete_payload, put_payload

#: The timeout that is sent with each request, and the client's own timeouts.
TIMEOUT_S = 2.0
ANSWER_S = TIMEOUT_S + 2.0
CONNECT_S = 1.0
#: The maximum number of attempts for a write that is retried.
ATTEMPTS = 4
#: Cold keys are used throughout the session. Hot keys are heavily contended, and change with each era.
COLD_KEYS = 300
HOT_KEYS = 6
#: The size of a value that needs several full-size packets.
LARGE_BYTES = 4096

#: The probability of switching nodes before a request, so that frozen nodes also receive requests.
_ROAMING = 0.03

#: Kinds of problem documents which guarantee that the request has no effect.
_REFUSALS = frozenset({"aborted", "overloaded", "no-quorum"})


@attrs.frozen
class Outcome:
    """The outcome of one request: a result, a rejection, or unknown.

    :ivar sent: whether a node may have received the request.
    """

    sent: bool = True
    refused: bool = False
    answer: Answer | None = None
    place: Place | None = None


UNREACHABLE = Outcome(sent=False)
UNKNOWN = Outcome()
REFUSED = Outcome(refused=True)


class Unexpected(Exception):
    """A node sent a response that is never allowed."""


class Clients:
    """A group of clients on a background thread. Each client has one request outstanding at a time.

    Use it as a context manager, which waits on exit until every request has finished or timed out.

    :param addresses: the HTTP address of each node.
    :param tls: the operator's TLS context.
    :param pause_s: the mean pause between two requests of a client.
    :param lull: while it is set, the clients refrain from new requests.
    :ivar history: all operations, in the order in which they finished.
    :ivar era: the number that selects the current hot keys.
    :ivar value_bytes: the size to which the value of one unconditional write in 30 is padded.
    """

    def __init__(
        self,
        addresses: Mapping[int, tuple[str, int]],
        tls: ssl.SSLContext,
        count: int,
        seed: int,
        pause_s: float,
        lull: threading.Event,
    ) -> None:
        self.addresses = dict(addresses)
        self.tls = tls
        self.pause_s = pause_s
        self.history: list[ClientCall] = []
        self.era = 0
        self.value_bytes = 0
        self.lull = lull
        self.is_over = False
        self._count = count
        self._seed = seed
        self._extra_numbers = itertools.count(count)
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="clients", daemon=True)

    def __enter__(self) -> Clients:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.is_over = True
        self._thread.join(ATTEMPTS * (CONNECT_S + ANSWER_S) + ANSWER_S)
        if self._thread.is_alive():
            raise TimeoutError("the clients did not stop")
        if self._failure is not None and error is None:
            raise self._failure

    def answered(self) -> int:
        """Return the number of successful requests so far, or raise the error that has stopped the clients."""
        if self._failure is not None:
            raise self._failure
        return sum(asked.answer is not None for asked in self.history)

    def commits_through(self, node_id: int) -> bool:
        """Write a large value through one node from an extra client, and return whether it was acknowledged."""
        number = next(self._extra_numbers)
        return asyncio.run(Client(self, number, random.Random(f"{self._seed}/{number}")).write_large(node_id))

    def _run(self) -> None:
        try:
            asyncio.run(self._work())
        except BaseException as error:  # noqa: BLE001 - the session's thread raises it
            self._failure = error

    async def _work(self) -> None:
        clients = [Client(self, number, random.Random(f"{self._seed}/{number}")) for number in range(self._count)]
        async with asyncio.TaskGroup() as group:
            for client in clients:
                group.create_task(client.run())


class Client:
    """A client that switches nodes after a failed request, and occasionally at random."""

    def __init__(self, clients: Clients, number: int, rng: random.Random) -> None:
        self._clients = clients
        self._name = f"client{number}"
        self._chance = rng
        self._request_count = 0
        self._nodes = list(clients.addresses)
        self._node_id = self._nodes[number % len(self._nodes)]
        self._connections: dict[int, Connection] = {}

    async def run(self) -> None:
        """Send requests until the group is stopped."""
        while not self._clients.is_over:
            await asyncio.sleep(self._chance.uniform(0.0, 2.0 * self._clients.pause_s))
            if not self._clients.lull.is_set():
                await self._one()
        self._close()

    async def write_large(self, node_id: int) -> bool:
        """Do a single write through one node, and return whether it was acknowledged."""
        self._node_id, self._nodes = node_id, [node_id]
        outcome = await self._write(lambda name: Set(f"large/{node_id}", name.encode().ljust(LARGE_BYTES)))
        self._close()
        return outcome.answer is not None

    def _close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    async def _one(self) -> None:
        if self._chance.random() < _ROAMING:
            self._move()
        key = self._key()
        action = self._chance.random()
        if action < 0.5:
            await self._read(key)
        elif 0.7 <= action < 0.8:
            await self._put_twice(key)
        elif action < 0.8:
            size_bytes = self._clients.value_bytes if action < 0.51 else 0
            await self._write(lambda name: Set(key, name.encode().ljust(size_bytes)))
        elif action < 0.85:
            await self._write(lambda name: Set(key, None))
        else:
            found = await self._read(key)
            if found is not None:
                version = found.version
                await self._write(lambda name: Set(key, name.encode(), version))

    async def _put_twice(self, key: str) -> None:
        """Put a key, and put it again on the condition that it has the version that the first put returned."""
        first = await self._write(lambda name: Set(key, name.encode()))
        if first.answer is not None:
            version, value = first.answer.version, f"{self._name}/{self._request_count}".encode()
            await self._write(lambda name: Set(key, name.encode(), version), value)

    def _key(self) -> str:
        if self._chance.random() < 0.5:
            return f"cold/{self._chance.randrange(COLD_KEYS)}"
        return f"hot/{self._clients.era}/{self._chance.randrange(HOT_KEYS)}"

    def _new_name(self) -> str:
        self._request_count += 1
        return f"{self._name}/{self._request_count}"

    def _move(self) -> None:
        self._node_id = self._chance.choice([k for k in self._nodes if k != self._node_id] or self._nodes)

    def _record(
        self, name: str, request: Request, called: float, outcome: Outcome, expected: bytes | None = None
    ) -> None:
        answered = outcome.answer is not None
        returned = time.monotonic() if answered else NEVER
        self._clients.history.append(
            ClientCall(name, request, called, returned, outcome.answer, outcome.place, outcome.refused, expected)
        )

    async def _read(self, key: str) -> GetResult | None:
        """Do a linearizable read, and return its result. A failed read returns None and is not recorded."""
        name, request, called = self._new_name(), Get(key), time.monotonic()
        outcome = await self._send(name, request)
        if outcome.answer is None:
            self._move()
            return None
        self._record(name, request, called, outcome)
        assert isinstance(outcome.answer, GetResult)
        return outcome.answer

    async def _write(self, make: Any, expected: bytes | None = None) -> Outcome:
        """Do a write. About half of all writes are retried, with the same request ID, if the outcome is unknown."""
        name = self._new_name()
        request: Set = make(name)
        attempts = self._chance.choice((1, ATTEMPTS))
        called = time.monotonic()
        may_have_happened = False
        outcome = UNREACHABLE
        for _ in range(attempts):
            outcome = await self._send(name, request)
            if outcome.answer is not None:
                break
            may_have_happened |= outcome.sent and not outcome.refused
            self._move()
            if not may_have_happened:
                break
        if outcome.answer is None:
            outcome = UNKNOWN if may_have_happened else REFUSED
        self._record(name, request, called, outcome, expected)
        return outcome

    async def _send(self, name: str, request: Request) -> Outcome:
        try:
            async with asyncio.timeout(CONNECT_S):
                connection = await self._connection()
        except OSError:  # includes TimeoutError
            return UNREACHABLE
        method, target, body = self._to_http(name, request)
        try:
            async with asyncio.timeout(ANSWER_S):
                status, headers, content = await connection.ask(method, target, body)
        except OSError, EOFError:
            connection.close()
            return UNKNOWN
        self._connections[self._node_id] = connection
        return parse_response(request, method, status, headers, content)

    async def _connection(self) -> Connection:
        connection = self._connections.pop(self._node_id, None)
        if connection is not None and connection.usable:
            return connection
        clients = self._clients
        return Connection(*await asyncio.open_connection(*clients.addresses[self._node_id], ssl=clients.tls))

    def _to_http(self, name: str, request: Request) -> tuple[str, str, bytes]:
        timeout_ms = round(TIMEOUT_S * 1000)
        if isinstance(request, Get):
            return "GET", f"/v1/kv/{quote(request.key)}?timeout_ms={timeout_ms}", b""
        mode = self._chance.choice(("broadcast", "broadcast", "2pc", "3pc"))
        if request.value is not None and request.if_version is None and self._chance.random() < 0.5:
            query = urlencode({"request_id": name, "mode": mode, "timeout_ms": timeout_ms})
            return "PUT", f"/v1/kv/{quote(request.key)}?{query}", request.value
        # Unlike /v1/kv, /v1/tx also returns the log position of a write whose condition failed.
        document = {
            "rm": "kv",
            "payload_b64": base64.b64encode(payload_of(request)).decode(),
            "mode": mode,
            "timeout_ms": timeout_ms,
            "request_id": name,
        }
        return "POST", "/v1/tx", json.dumps(document).encode()


def payload_of(request: Set) -> bytes:
    """Encode a write as a key-value transaction."""
    if request.value is None:
        return delete_payload(request.key, request.if_version)
    return put_payload(request.key, request.value, request.if_version)


def parse_response(request: Request, method: str, status: int, headers: Mapping[str, str], content: bytes) -> Outcome:
    """Convert an HTTP response to an outcome.

    :raises Unexpected: if a node must never send this response.
    """
    if method == "GET" and status == 200:
        found = GetResult(content, int(headers["vbcast-version"]))
        return Outcome(answer=found, place=(int(headers["vbcast-applied"]), AFTER_ALL))
    document: dict[str, Any] = json.loads(content)
    if method == "GET" and status == 404:
        return Outcome(answer=GetResult(None, 0), place=(document["applied"], AFTER_ALL))
    if status == 200:
        return Outcome(answer=_done(document), place=(document["seq"], document["index"]))
    kind = str(document["type"]).removeprefix(TYPE_PREFIX)
    if kind in _REFUSALS:
        return REFUSED
    if kind == "outcome-unknown":
        return UNKNOWN
    raise Unexpected(f"{request} was answered with {status}: {document}")


def _done(document: Mapping[str, Any]) -> SetResult:
    if "version" in document:
        return SetResult(True, document["version"], document["found_version"])
    text = document.get("result")
    result = decode_result(text.encode() if text is not None else base64.b64decode(document["result_b64"]))
    return SetResult(result.ok, result.version, result.found_version)
