"""The workloads of ``vbcast bench distance``, which use only the etcd API and signals, and so fit both systems."""

import contextlib
import itertools
import os
import signal
import statistics
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from typing import Any, Final

import attrs
import grpc

from txvbcast.api.etcd.proto.messages import PutRequest, PutResponse, RangeRequest, RangeResponse
from txvbcast.bench import host_info
from txvbcast.bench.grpc_load import open_channel
from txvbcast.security.credentials import CredentialFiles

#: The value sizes of the single and outstanding puts, of the load during a freeze, and of the missed data.
WRITE_BYTES, FREEZE_BYTES, MISSED_BYTES = 2048, 16384, 4096
#: The puts per second during a freeze, which make 4 MB/s.
FREEZE_RATE_PER_S: Final = 250
OUTSTANDING: Final = 256
#: The number of keys that a load overwrites.
KEYS: Final = 1000
#: A member is current once it serves a new write within this time.
CURRENT_S: Final = 0.3
#: The deadline of each put, and the longest wait for a member to become current.
DEADLINE_S, CATCH_UP_S_MAX = 20.0, 200.0
_POLL_S: Final = 0.02
#: Without these options, gRPC would reconnect to a restarted server only after a long backoff.
_RECONNECT: Final = (("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 100))


@attrs.frozen
class Servers:
    """Three servers with the etcd API. The leader is first, and the last one is made to fall behind.

    :ivar pids: the process IDs; ``restart`` updates the last.
    :ivar announced: returns a context in which the last server may be frozen for the given number of seconds.
    :ivar kill: kills the last server.
    :ivar restart: starts the last server again, and returns its process ID.
    """

    addresses: list[str]
    pids: list[int]
    announced: Callable[[float], AbstractContextManager[object]]
    kill: Callable[[], None]
    restart: Callable[[], int]


class Workloads:
    """Runs workloads against one cluster. Each returns its results by name.

    :ivar failed: the number of failed puts so far.
    :ivar terms: the Raft terms or epochs in which puts were answered.
    """

    def __init__(self, servers: Servers, files: CredentialFiles) -> None:
        self.failed = 0
        self.terms: set[int] = set()
        self._servers = servers
        self._channels = [open_channel((address,), files, _RECONNECT) for address in servers.addresses]
        self._put, self._range = (
            [
                channel.unary_unary(f"/etcdserverpb.KV/{name}", request.SerializeToString, response.FromString)
                for channel in self._channels
            ]
            for name, request, response in (("Put", PutRequest, PutResponse), ("Range", RangeRequest, RangeResponse))
        )

    def close(self) -> None:
        """Close the connections."""
        for channel in self._channels:
            channel.close()

    def writes(self, seconds: float) -> dict[str, float]:
        """Measure single puts and gets through the leader and a follower, and then outstanding puts."""
        put, get = PutRequest(key=b"single", value=os.urandom(WRITE_BYTES)), RangeRequest(key=b"single")
        found = {}
        for name, calls, request in (("put", self._put, put), ("get", self._range, get)):
            for via, call in zip(("leader", "follower"), calls, strict=False):
                found[f"{name}_{via}_ms"] = 1000 * statistics.median(_timed(call, request, seconds))
        began_s = time.monotonic()
        count = self._load(_keys(lambda: time.monotonic() < began_s + 2 * seconds), WRITE_BYTES)
        return found | {"puts_per_s": count / (time.monotonic() - began_s)}

    def freeze(self, freeze_s: float) -> dict[str, float | None]:
        """Freeze a follower under a steady load, and measure how it catches up while the load continues."""
        stop, pid = threading.Event(), self._servers.pids[-1]
        with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as undo:
            load = pool.submit(self._load, _keys(lambda: not stop.is_set()), FREEZE_BYTES, FREEZE_RATE_PER_S)
            undo.callback(load.result)
            undo.callback(stop.set)
            time.sleep(1.0)
            with self._servers.announced(freeze_s):
                os.kill(pid, signal.SIGSTOP)
                try:
                    time.sleep(freeze_s)
                    before = self._reset_memory_peaks()
                finally:
                    os.kill(pid, signal.SIGCONT)
                began_s = time.monotonic()
            return {"freeze_s": self._until_current(began_s), "freeze_memory_mib": self._extra_memory_mib(before)}

    def missed(self, size_mib: int) -> dict[str, float | None]:
        """Kill a follower, write ``size_mib`` of new keys, and measure its start and its catch-up."""
        self._servers.kill()
        self._load((b"missed/%08d" % number for number in range((size_mib << 20) // MISSED_BYTES)), MISSED_BYTES)
        time.sleep(2.0)  # for the background work that the writes have caused
        began_s = time.monotonic()
        self._servers.pids[-1] = self._servers.restart()
        before = self._reset_memory_peaks()
        return {"missed_s": self._until_current(began_s), "missed_memory_mib": self._extra_memory_mib(before)}

    def _load(self, keys: Iterable[bytes], value_bytes: int, rate_per_s: float = float("inf")) -> int:
        """Put ``keys`` through the leader, and return the number of puts that succeeded."""
        slots, began_s = threading.Semaphore(OUTSTANDING), time.monotonic()
        succeeded: list[bool] = []

        def on_done(call: Any) -> None:
            succeeded.append(call.code() is grpc.StatusCode.OK)
            if succeeded[-1]:
                self.terms.add(call.result().header.raft_term)
            slots.release()

        for number, key in enumerate(keys):
            if (early_s := began_s + number / rate_per_s - time.monotonic()) > 0:
                time.sleep(early_s)
            slots.acquire()
            request = PutRequest(key=key, value=os.urandom(value_bytes))
            self._put[0].future(request, DEADLINE_S).add_done_callback(on_done)
        for _ in range(OUTSTANDING):
            slots.acquire()
        self.failed += succeeded.count(False)
        return succeeded.count(True)

    def _until_current(self, began_s: float) -> float | None:
        """Return the seconds from ``began_s`` until the last server is current, or None if it is not in time."""
        while time.monotonic() < began_s + CATCH_UP_S_MAX:
            key = b"mark/" + os.urandom(8).hex().encode()
            if not self._load((key,), 1):
                time.sleep(_POLL_S)
                continue
            written_s = time.monotonic()
            while not (is_served := self._serves(key)) and time.monotonic() < began_s + CATCH_UP_S_MAX:
                time.sleep(_POLL_S)
            if is_served and time.monotonic() - written_s <= CURRENT_S:
                return time.monotonic() - began_s
        return None

    def _serves(self, key: bytes) -> bool:
        try:
            return bool(self._range[-1](RangeRequest(key=key, serializable=True), DEADLINE_S).kvs)
        except grpc.RpcError:
            return False  # still starting

    def _reset_memory_peaks(self) -> list[int]:
        """Restart the measurement of each server's peak memory, and return its resident memory."""
        for pid in self._servers.pids:
            host_info.reset_peak_memory(pid)
        return [host_info.memory_bytes(pid) or 0 for pid in self._servers.pids]

    def _extra_memory_mib(self, before: list[int]) -> float:
        """Return the most by which a server's peak exceeded both its memory ``before`` and what the data takes.

        The data takes the memory of the smaller of the two servers that kept running.
        """
        pids = self._servers.pids
        data = min(host_info.memory_bytes(pid) or 0 for pid in pids[:-1])
        peaks = [host_info.peak_memory_bytes(pid) or 0 for pid in pids]
        return max(0, *(peak - max(own, data) for peak, own in zip(peaks, before, strict=True))) / (1 << 20)


def _keys(is_running: Callable[[], bool]) -> Iterator[bytes]:
    return (b"load/%04d" % (number % KEYS) for number in itertools.takewhile(lambda _: is_running(), itertools.count()))


def _timed(call: Any, request: object, seconds: float) -> Iterator[float]:
    """Make one call after another for ``seconds``, and yield the duration of each."""
    call(request, DEADLINE_S, wait_for_ready=True)  # opens the connection
    until_s = (now_s := time.monotonic()) + seconds
    while now_s < until_s:
        call(request, DEADLINE_S)
        before_s, now_s = now_s, time.monotonic()
        yield now_s - before_s
