"""A load on whatever serves etcd's protocol: one kind of call, pipelined over HTTP/2.

The same header fields go with every call, and what comes back is told apart by its frames: a call that was performed is
answered with a message before the trailer, a refused one with a trailer alone.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from itertools import cycle, islice
from typing import Any

from txvbcast.api.etcd.proto.enums import CompareTarget
from txvbcast.api.etcd.proto.messages import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.bench.connections import CONNECTIONS_PER_SERVER, perform_over
from txvbcast.bench.http2 import Http2ClientConnection, grpc_status, header_block
from txvbcast.bench.load import LoadResult, LoadSpec, values_of

#: How many keys there are for each call under way, if nothing is said of that.
KEYS_PER_SLOT = 4
#: What all keys begin with, and the first name behind those.
PREFIX, PREFIX_END = b"bench/", b"bench0"


def keys_of(count: int, length: int = 0) -> list[bytes]:
    """The names of so many keys, which are filled up to ``length`` bytes."""
    return [PREFIX + str(number).encode().zfill(length - len(PREFIX)) for number in range(count)]


def put(key: bytes, value: bytes) -> Any:
    """A request that writes one key."""
    return PutRequest(key=key, value=value)


def _transaction(key: bytes, value: bytes) -> Any:
    """A request that compares a key's value, and writes the key whatever comes of that."""
    compare = Compare(key=key, target=CompareTarget.VALUE, value=value)
    write = RequestOp(request_put=put(key, value))
    return TxnRequest(compare=[compare], success=[write], failure=[write])


def _read(key: bytes, value: bytes) -> Any:
    return RangeRequest(key=key)


def _serializable_read(key: bytes, value: bytes) -> Any:
    return RangeRequest(key=key, serializable=True)


PUT, TRANSACTION, READ, SERIALIZABLE_READ = "put", "transaction", "read", "serializable read"
#: The path of each kind of call, and what makes its request.
CALLS: dict[str, tuple[str, Callable[[bytes, bytes], Any]]] = {
    PUT: ("/etcdserverpb.KV/Put", put),
    TRANSACTION: ("/etcdserverpb.KV/Txn", _transaction),
    READ: ("/etcdserverpb.KV/Range", _read),
    SERIALIZABLE_READ: ("/etcdserverpb.KV/Range", _serializable_read),
}


class EtcdLoad(Http2ClientConnection):
    """Calls of one kind.

    :param messages: sent in turn, again and again.
    """

    def __init__(self, slots: int, headers: bytes, messages: Sequence[bytes]) -> None:
        super().__init__(slots)
        self._headers = headers
        self._messages = cycle(messages)
        self._slot_of: dict[int, int] = {}
        self._performed: set[int] = set()
        self._committed: list[int] = []
        self._failed: list[tuple[int, str, str]] = []

    def write_slots(self, slots: Iterable[int]) -> None:
        """Begin a call in each."""
        slots = tuple(slots)
        streams = self.begin_calls(self._headers, islice(self._messages, len(slots)))
        self._slot_of.update(zip(streams, slots, strict=True))

    def on_data(self, stream: int, body: bytes) -> None:
        """It was performed."""
        self._performed.add(stream)

    def on_end(self, stream: int, block: bytes) -> None:
        """It is done, if there was an answer before."""
        slot = self._slot_of.pop(stream)
        if stream in self._performed:
            self._performed.remove(stream)
            self._committed.append(slot)
        else:
            self._failed.append((slot, "refused", grpc_status(block)[1]))

    def on_broken(self, stream: int) -> None:
        """It has failed."""
        if stream in self._slot_of:
            self._failed.append((self._slot_of.pop(stream), "refused", "the server broke the call off"))

    def on_turn(self) -> None:
        """Count what is done, and begin as many calls."""
        if self._committed or self._failed:
            committed, self._committed = self._committed, []
            failed, self._failed = self._failed, []
            self.answered(committed, failed)


def perform_load(spec: LoadSpec) -> LoadResult:
    """Do what ``spec`` says.

    :raises LoadFailed: it could not be done.
    """
    path, request = CALLS[spec.mode or PUT]
    value = values_of(spec)
    keys = keys_of(spec.keys or KEYS_PER_SLOT * spec.outstanding, spec.key_bytes)
    messages = [with_prefix(request(key, value).SerializeToString()) for key in keys]

    def make(target: str, name: str, slots: int) -> EtcdLoad:
        in_disorder = random.Random(name).sample(messages, len(messages))  # or all would write the same keys at a time
        return EtcdLoad(slots, header_block(target, path), in_disorder)

    return perform_over(spec, CONNECTIONS_PER_SERVER, make)
