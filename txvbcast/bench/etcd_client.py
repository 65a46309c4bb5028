"""A minimal etcd gRPC client for unary calls and long-lived streams, used by the watch and lease benchmarks."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

from txvbcast.api.etcd.proto.messages import PutRequest, RequestOp, TxnRequest, TxnResponse
from txvbcast.api.grpc.framing import PREFIX_BYTES, with_prefix
from txvbcast.bench.connections import LoadConnections
from txvbcast.bench.http2 import Http2ClientConnection, grpc_status, header_block
from txvbcast.bench.load import RESPONSE_TIMEOUT_S, LoadFailed

#: Limits for one transaction that preloads keys. Neither server accepts much more than 1 MiB.
FILLING_BYTES, FILLING_KEYS = 500_000, 100

MessageHandler = Callable[[bytes], None]


class EtcdClient(Http2ClientConnection):
    """A gRPC connection that several simulated clients share.

    :param authority: the server's ``host:port``.
    :ivar stream_error: the reason why a streaming call failed, or None if none has failed.
    """

    def __init__(self, authority: str) -> None:
        super().__init__(slots=0)
        self._authority = authority
        self._handlers: dict[int, MessageHandler] = {}
        self._parts: dict[int, bytearray] = {}
        self._ends: dict[int, asyncio.Future[None]] = {}
        self.stream_error: str | None = None

    async def call(self, path: str, request: Any) -> bytes:
        """Make a unary call, and return the serialized response.

        :raises LoadFailed: if the call fails or times out.
        """
        responses: list[bytes] = []
        (stream,) = self.begin_calls(header_block(self._authority, path), [with_prefix(request.SerializeToString())])
        self._handlers[stream] = responses.append
        self._ends[stream] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await self._ends[stream]
        except TimeoutError:
            raise LoadFailed(f"{path} at {self._authority}: no response within {RESPONSE_TIMEOUT_S:.0f} s") from None
        return responses[0]

    async def put_all(self, keys: Sequence[bytes], value: bytes) -> int:
        """Write keys in large transactions. Return the last revision, or 0 if there are no keys."""
        together = max(1, min(FILLING_KEYS, FILLING_BYTES // (max(map(len, keys), default=1) + len(value))))
        response = b""
        for start in range(0, len(keys), together):
            writes = [RequestOp(request_put=PutRequest(key=key, value=value)) for key in keys[start : start + together]]
            response = await self.call("/etcdserverpb.KV/Txn", TxnRequest(success=writes))
        return TxnResponse.FromString(response).header.revision

    def open_stream(self, path: str, request: Any, on_message: MessageHandler) -> int:
        """Start a streaming call, and return its stream ID.

        :param on_message: called with each response message.
        """
        message = with_prefix(request.SerializeToString())
        (stream,) = self.begin_calls(header_block(self._authority, path), [message], end=0)
        self._handlers[stream] = on_message
        return stream

    def send_request(self, stream: int, request: Any) -> None:
        """Send another request on a stream opened with :meth:`open_stream`."""
        self.send_more(stream, with_prefix(request.SerializeToString()))

    # --- responses ---

    def on_data(self, stream: int, body: bytes) -> None:
        """Pass each complete message to the stream's handler, and buffer the rest."""
        if stream in self._parts:
            part = self._parts[stream]
            part += body
            if len(part) < PREFIX_BYTES + int.from_bytes(part[1:PREFIX_BYTES]):
                return
            body = bytes(self._parts.pop(stream))
        while len(body) >= PREFIX_BYTES:
            end = PREFIX_BYTES + int.from_bytes(body[1:PREFIX_BYTES])
            if len(body) < end:
                break
            self._handlers[stream](body[PREFIX_BYTES:end])
            body = body[end:]
        if body:
            self._parts[stream] = bytearray(body)

    def on_end(self, stream: int, block: bytes) -> None:
        """Finish a call according to the gRPC status in its trailers."""
        code, detail = grpc_status(block)
        self._end(
            stream, None if code == "0" and stream in self._ends else detail or f"the call ended with code {code}"
        )

    def on_reset(self, stream: int) -> None:
        """Fail a call whose stream the server reset."""
        self._end(stream, "the server reset the stream")

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all calls in progress."""
        super().connection_lost(exc)
        for stream in tuple(self._handlers):
            self._end(stream, f"the connection was lost: {exc or 'the other side closed it'}")

    def _end(self, stream: int, error: str | None) -> None:
        del self._handlers[stream]
        waiting = self._ends.pop(stream, None)
        if error is None and waiting is not None:
            waiting.set_result(None)
        elif waiting is not None:
            waiting.set_exception(LoadFailed(f"{self._authority}: {error}"))
        else:
            self.stream_error = f"{self._authority}: {error}"


@asynccontextmanager
async def connected(targets: Sequence[str], count: int) -> AsyncIterator[list[EtcdClient]]:
    """Connect ``count`` clients, spread evenly over ``targets``, for the duration of the ``async with`` block.

    :raises LoadFailed: if a server is unreachable.
    """
    addresses = [targets[number % len(targets)] for number in range(count)]
    clients = [EtcdClient(target) for target in addresses]
    made = [(target, lambda client=client: client) for target, client in zip(addresses, clients, strict=True)]
    connections = LoadConnections(made)
    try:
        await connections.connect()
        yield clients
    finally:
        await connections.close()
