"""A light load that goes to fixed nodes, so that no failover hides a node that has stopped serving."""

import hashlib
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.errors import VbcastError
from txvbcast.sql import read_result

#: Each sender begins a request at this interval, unless its previous one takes longer.
INTERVAL_S = 0.2

#: The SQL for :func:`holder_of`.
HOLDER_SQL = "repeat(md5(seat::text), 6)"


def holder_of(seat: int) -> str:
    """Return a seat's initial holder. With the two integers, its 192 characters make a row of 200 bytes."""
    return 6 * hashlib.md5(b"%d" % seat, usedforsecurity=False).hexdigest()


class Sender:
    """Sends one kind of request to one node, one request at a time.

    :param request: sends the request with the given number.
    :ivar successes: the times at which requests have succeeded.
    :ivar failures: the times at which requests have failed, with the errors.
    """

    def __init__(self, request: Callable[[int], object]) -> None:
        self.successes: list[float] = []
        self.failures: list[tuple[float, str]] = []
        self._request = request

    def run(self, stop: threading.Event) -> None:
        """Send requests until ``stop`` is set."""
        while not stop.is_set():
            began_s = time.monotonic()
            try:
                self._request(len(self.successes) + len(self.failures))
                self.successes.append(time.monotonic())
            except (CommandError, VbcastError) as error:
                self.failures.append((time.monotonic(), str(error)))
            stop.wait(began_s + INTERVAL_S - time.monotonic())

    def has_succeeded_since(self, since_s: float) -> bool:
        return bool(self.successes) and self.successes[-1] > since_s

    def longest_gap_s(self, began_s: float, ended_s: float) -> float:
        """Return the longest time between two successes. A gap that overlaps the period counts in full."""
        pairs = pairwise(tuple(self.successes))
        return max((after - before for before, after in pairs if after > began_s and before < ended_s), default=0.0)


class Load:
    """SQL transactions and key-value puts, with one sender of each kind for each of the given nodes.

    :param seats: the number of seats that the load may cancel and book again, counted from 1.
    """

    def __init__(self, apis: list[Api], seats: int, timeout_s: float) -> None:
        share, self._timeout_s = seats // len(apis), timeout_s
        self.bookings = [
            Sender(partial(self._toggle, api, range(1 + k * share, 1 + (k + 1) * share))) for k, api in enumerate(apis)
        ]
        self.puts = [Sender(partial(self._put, api, f"load/{k}")) for k, api in enumerate(apis)]
        self.senders = self.bookings + self.puts

    def _toggle(self, api: Api, seats: range, number: int) -> None:
        rounds, index = divmod(number, len(seats))
        payload = f"{'book' if rounds % 2 else 'cancel'} {holder_of(seats[index])} {seats[index]}"
        body = {"rm": "seats", "payload": payload, "timeout_ms": round(1000 * self._timeout_s)}
        read_result(api.send("POST", "/v1/tx", body=body, wait_s=self._timeout_s).field("result", str).encode())

    def _put(self, api: Api, key: str, number: int) -> None:
        query = {"timeout_ms": round(1000 * self._timeout_s)}
        api.send("PUT", f"/v1/kv/{key}", query, b"%d" % number, wait_s=self._timeout_s)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Send requests for the duration of the block."""
        stop = threading.Event()
        threads = [threading.Thread(target=sender.run, args=(stop,), daemon=True) for sender in self.senders]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
        for thread in threads:  # an interrupted run does not wait for its requests
            thread.join()

    def failures_since(self, since_s: float) -> Counter[str]:
        """Count the errors of the requests that have failed after ``since_s``."""
        return Counter(error for sender in self.senders for at_s, error in tuple(sender.failures) if at_s > since_s)
