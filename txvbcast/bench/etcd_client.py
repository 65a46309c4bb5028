"""Clients of etcd's protocol for what is no closed loop: single calls, and streams that stay open."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

from txvbcast.api.grpc.framing import PREFIX_BYTES, with_prefix
from txvbcast.bench.connections import LoadConnections
from txvbcast.bench.http2 import Http2ClientConnection, grpc_status, header_block
from txvbcast.bench.load import ANSWER_S, LoadFailed

Hear = Callable[[bytes], None]


class EtcdClient(Http2ClientConnection):
    """A connection of some client programs.

    :param authority: ``host:port`` of the server.
    :ivar fault: why a call failed that nobody waits for; None: none did.
    """

    def __init__(self, authority: str) -> None:
        super().__init__(slots=0)
        self._authority = authority
        self._hears: dict[int, Hear] = {}
        self._parts: dict[int, bytes] = {}
        self._ends: dict[int, asyncio.Future[None]] = {}
        self.fault: str | None = None

    async def call(self, path: str, request: Any) -> bytes:
        """The answer to one request.

        :raises LoadFailed: it is refused, or does not come.
        """
        answers: list[bytes] = []
        (stream,) = self.begin_calls(header_block(self._authority, path), [with_prefix(request.SerializeToString())])
        self._hears[stream] = answers.append
        self._ends[stream] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(ANSWER_S):
                await self._ends[stream]
        except TimeoutError:
            raise LoadFailed(f"{path} at {self._authority}: no answer within {ANSWER_S:.0f} s") from None
        return answers[0]

    def open_stream(self, path: str, request: Any, hear: Hear) -> int:
        """Begin a call that goes on; its stream.

        :param hear: is told every message.
        """
        message = with_prefix(request.SerializeToString())
        (stream,) = self.begin_calls(header_block(self._authority, path), [message], end=0)
        self._hears[stream] = hear
        return stream

    def send_request(self, stream: int, request: Any) -> None:
        """Send more in a stream that :meth:`open_stream` has begun."""
        self.send_more(stream, with_prefix(request.SerializeToString()))

    # --- what comes back ---

    def on_data(self, stream: int, body: bytes) -> None:
        """Tell the messages that are complete."""
        if stream in self._parts:
            body = self._parts.pop(stream) + body
        while len(body) >= PREFIX_BYTES:
            end = PREFIX_BYTES + int.from_bytes(body[1:PREFIX_BYTES])
            if len(body) < end:
                break
            self._hears[stream](body[PREFIX_BYTES:end])
            body = body[end:]
        if body:
            self._parts[stream] = body

    def on_end(self, stream: int, block: bytes) -> None:
        """A call is over, as it should be or not."""
        code, words = grpc_status(block)
        self._end(stream, None if code == "0" and stream in self._ends else words or f"the call ended with code {code}")

    def on_broken(self, stream: int) -> None:
        """So it is."""
        self._end(stream, "the server broke the call off")

    def connection_lost(self, exc: Exception | None) -> None:
        """Every call is over."""
        super().connection_lost(exc)
        for stream in tuple(self._hears):
            self._end(stream, f"the connection was lost: {exc or 'the other side closed it'}")

    def _end(self, stream: int, fault: str | None) -> None:
        del self._hears[stream]
        waiting = self._ends.pop(stream, None)
        if fault is None and waiting is not None:
            waiting.set_result(None)
        elif waiting is not None:
            waiting.set_exception(LoadFailed(f"{self._authority}: {fault}"))
        else:
            self.fault = f"{self._authority}: {fault}"


@asynccontextmanager
async def connected(targets: Sequence[str], count: int) -> AsyncIterator[list[EtcdClient]]:
    """So many clients, spread over the servers, as long as the block lasts.

    :raises LoadFailed: a server cannot be reached.
    """
    places = [targets[number % len(targets)] for number in range(count)]
    clients = [EtcdClient(target) for target in places]
    made = [(target, lambda client=client: client) for target, client in zip(places, clients, strict=True)]
    connections = LoadConnections(made)
    try:
        await connections.connect()
        yield clients
    finally:
        await connections.close()
