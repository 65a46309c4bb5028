"""A load generator for the etcd API: one kind of call, pipelined over HTTP/2.

Every call sends the same headers. Responses are classified by their frames alone: a successful call has a message
before its trailers, and a rejected call has only trailers.
"""

import random
from collections.abc import Callable, Iterable, Sequence
from itertools import cycle, islice
from typing import Any

from txvbcast.api.etcd.proto.messages import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.bench.connections import CONNECTIONS_PER_SERVER, run_over_connections
from txvbcast.bench.http2 import Http2ClientConnection, grpc_status, header_block
from txvbcast.bench.load import LoadResult, LoadSpec, values_of

#: Default number of keys per outstanding call.
KEYS_PER_SLOT = 4
#: The common prefix of all keys, and the exclusive end of that key range.
PREFIX, PREFIX_END = b"bench/", b"bench0"


def keys_of(count: int, length: int = 0) -> list[bytes]:
    """Return ``count`` keys, zero-padded to at least ``length`` bytes."""
    return [PREFIX + str(number).encode().zfill(length - len(PREFIX)) for number in range(count)]


def put(key: bytes, value: bytes) -> Any:
    """Return a request that writes one key."""
    return PutRequest(key=key, value=value)


def _transaction(key: bytes, value: bytes) -> Any:
    """Return an etcd transaction that compares a key's value, and writes the key whatever the result."""
    compare = Compare(key=key, target=Compare.VALUE, value=value)
    write = RequestOp(request_put=put(key, value))
    return TxnRequest(compare=[compare], success=[write], failure=[write])


def _read(key: bytes, value: bytes) -> Any:
    return RangeRequest(key=key)


def _serializable_read(key: bytes, value: bytes) -> Any:
    return RangeRequest(key=key, serializable=True)


PUT, TRANSACTION, READ, SERIALIZABLE_READ = "put", "transaction", "read", "serializable read"
#: The gRPC path and the request factory of each kind of call.
CALLS: dict[str, tuple[str, Callable[[bytes, bytes], Any]]] = {
    PUT: ("/etcdserverpb.KV/Put", put),
    TRANSACTION: ("/etcdserverpb.KV/Txn", _transaction),
    READ: ("/etcdserverpb.KV/Range", _read),
    SERIALIZABLE_READ: ("/etcdserverpb.KV/Range", _serializable_read),
}


class EtcdLoad(Http2ClientConnection):
    """A connection that repeats one kind of etcd call.

    :param messages: the request messages to cycle through.
    """

    def __init__(self, slots: int, headers: bytes, messages: Sequence[bytes]) -> None:
        super().__init__(slots)
        self._headers = headers
        self._messages = cycle(messages)
        self._slot_of: dict[int, int] = {}
        self._succeeded: set[int] = set()
        self._committed: list[int] = []
        self._failed: list[tuple[int, str, str]] = []

    def write_slots(self, slots: Iterable[int]) -> None:
        """Start one gRPC call for each slot number in ``slots``, and record which stream belongs to which slot."""
        slots = tuple(slots)
        streams = self.begin_calls(self._headers, islice(self._messages, len(slots)))
        self._slot_of.update(zip(streams, slots, strict=True))

    def on_data(self, stream: int, body: bytes) -> None:
        """Mark the call as successful, since a response message has arrived."""
        self._succeeded.add(stream)

    def on_end(self, stream: int, block: bytes) -> None:
        """Record the call as committed if a response message preceded its trailers, and as failed otherwise."""
        slot = self._slot_of.pop(stream)
        if stream in self._succeeded:
            self._succeeded.remove(stream)
            self._committed.append(slot)
        else:
            self._failed.append((slot, "refused", grpc_status(block)[1]))

    def on_reset(self, stream: int) -> None:
        """Record the call as failed."""
        if stream in self._slot_of:
            self._failed.append((self._slot_of.pop(stream), "refused", "the server reset the stream"))

    def on_read_done(self) -> None:
        """Count the calls that finished in this socket read, and start new calls to replace them."""
        if self._committed or self._failed:
            committed, self._committed = self._committed, []
            failed, self._failed = self._failed, []
            self.answered(committed, failed)


def run_load(spec: LoadSpec) -> LoadResult:
    """Run the etcd load that ``spec`` describes.

    :raises LoadFailed: if the load cannot be generated.
    """
    path, request = CALLS[spec.mode or PUT]
    value = values_of(spec)
    keys = keys_of(spec.keys or KEYS_PER_SLOT * spec.outstanding, spec.key_bytes)
    messages = [with_prefix(request(key, value).SerializeToString()) for key in keys]

    def make(target: str, name: str, slots: int) -> EtcdLoad:
        shuffled = random.Random(name).sample(messages, len(messages))  # so that connections write different keys
        return EtcdLoad(slots, header_block(target, path), shuffled)

    return run_over_connections(spec, CONNECTIONS_PER_SERVER, make)
