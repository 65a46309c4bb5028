"""A load generator that fills a key-value store, and then keeps overwriting its keys until it is stopped.

Unlike the load processes, it has no fixed duration and builds each payload on demand, so the store can be of any size.
"""

import threading
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor

from txvbcast.bench.conditions import MOST
from txvbcast.bench.load_native import RM, TIMEOUT_S
from txvbcast.client.blocking import Client
from txvbcast.wire.kv import put_payload

KEY = "bench/{:010d}"
KEY_BYTES = len(KEY.format(0))
#: Number of outstanding batches, each with its own thread.
THREADS = 4
#: Maximum total size of the values in one batch.
BATCH_BYTES_MAX = 1 << 20
#: Interval between two batches at the steady rate, and before failed writes are retried.
INTERVAL_S = 0.01


class StoreWriter:
    """A context manager that writes ``keys`` keys in a cycle: once at full speed, and then at ``rate_per_s``.

    A write that fails is counted and retried, so that the first pass leaves no key missing.
    """

    def __init__(self, client: Client, keys: int, payload_bytes: int, rate_per_s: int) -> None:
        self._client = client
        self._keys = keys
        self._value = b"v" * payload_bytes
        self._rate_per_s = rate_per_s
        self._batch_max = min(MOST // THREADS, BATCH_BYTES_MAX // max(1, payload_bytes))
        self._pool = ThreadPoolExecutor(THREADS)
        self._writers: list[Future[None]] = []
        self._stopped = threading.Event()
        self._lock = threading.Lock()
        self._issued = 0
        self._full_speed_until = keys
        self._due_s = 0.0
        self._committed = 0
        self._failures = Counter[str]()

    def __enter__(self) -> StoreWriter:
        self._writers = [self._pool.submit(self._write) for _ in range(THREADS)]
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Stop writing, and wait for the outcomes of the outstanding writes."""
        self._stopped.set()
        self._pool.shutdown()

    def burst(self, count: int) -> None:
        """Send the next ``count`` writes at full speed."""
        with self._lock:
            self._full_speed_until = self._issued + count

    def check(self) -> None:
        """Check that no thread has ended with an error.

        :raises RuntimeError: if one has.
        """
        for writer in self._writers:
            if writer.done() and (error := writer.exception()):
                raise RuntimeError(f"load generator failed: {error}") from error

    def take_counts(self) -> tuple[int, dict[str, int]]:
        """Return the number of commits since the previous call, and the number of failures by type of error."""
        with self._lock:
            counts = self._committed, dict(self._failures)
            self._committed, self._failures = 0, Counter()
        return counts

    def _next_batch(self) -> tuple[range, float]:
        """Return the numbers of the next writes, and the time to wait before sending them."""
        with self._lock:
            count, wait_s = self._full_speed_until - self._issued, 0.0
            if count > 0:
                count = min(count, self._batch_max)
            else:
                now_s = time.monotonic()
                count = min(max(1, round(self._rate_per_s * INTERVAL_S)), self._batch_max)
                self._due_s = max(now_s, self._due_s + count / self._rate_per_s)
                wait_s = self._due_s - now_s
            self._issued += count
            return range(self._issued - count, self._issued), wait_s

    def _write(self) -> None:
        while not self._stopped.is_set():
            numbers, wait_s = self._next_batch()
            payloads = [put_payload(KEY.format(number % self._keys), self._value) for number in numbers]
            while payloads and not self._stopped.wait(wait_s):
                outcomes = self._client.submit_many(RM, payloads, timeout=TIMEOUT_S)
                failures = outcomes.failures
                with self._lock:
                    self._committed += outcomes.committed
                    self._failures.update(type(error).__name__ for error in failures.values())
                payloads, wait_s = [payloads[index] for index in failures], INTERVAL_S
