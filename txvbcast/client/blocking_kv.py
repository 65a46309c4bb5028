"""Watches, leases and locks of the blocking client."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, Final, Protocol, TypeVar

from txvbcast.client import recipes
from txvbcast.client.failures import ClientClosed
from txvbcast.client.keepalive import LeaseKeepAlive
from txvbcast.client.kv_results import ChangedKeys, Watching
from txvbcast.client.query import Question
from txvbcast.client.recipes import Flow
from txvbcast.client.session_driver import this_program
from txvbcast.errors import Aborted, NoQuorum, SubmissionError
from txvbcast.wire import arguments

T = TypeVar("T")

#: So long a node may take to answer whoever has no time to wait.
ANSWER_S: Final = 0.1


class BlockingHost(Protocol):
    """The blocking client, as far as it is used here."""

    def run(self, flow: Flow[T], /) -> T:
        """Carry out what a flow wants."""

    def lease(self, ttl: int, timeout: float, rm: str, /) -> Lease:
        """Begin a lease."""


class Watch:
    """What becomes of keys, entry by entry of the log; the client's ``watch`` makes it.

    Nothing waits in the client: what a slow program has not read yet, the nodes keep in the history of the store.
    Goes on by itself when the client changes over.  Ends when the client is closed.
    """

    def __init__(self, ask: Callable[[Question, float | None], Any], watching: Watching) -> None:
        self._ask = ask
        self._watching = watching

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> ChangedKeys:
        entry = self.wait()
        if entry is None:
            raise StopIteration
        return entry

    def wait(self, timeout: float | None = None) -> ChangedKeys | None:
        """The next entry; None when ``timeout`` seconds are over, or there will be no more.

        :param timeout: less than :data:`ANSWER_S` counts as that much: a node has to be asked.
        :raises HistoryCompacted: the history does not go back to it.
        """
        wait_s = None if timeout is None else max(ANSWER_S, arguments.wait("timeout", timeout))
        until_s = None if wait_s is None else time.monotonic() + wait_s
        while True:
            entry = self._watching.take()
            left_s = None if until_s is None else until_s - time.monotonic()
            if entry is not None or left_s is not None and left_s <= 0:
                return entry
            try:
                self._watching.add(self._ask(self._watching.question, left_s))
            except NoQuorum:  # the time is over, or the client closed
                return None


class Lease:
    """A lease; the client's ``lease`` makes it.

    :ivar id: for the keys that go with it; ttl: its full time in seconds.
    """

    def __init__(self, client: BlockingHost, lease: int, ttl_s: int, timeout_s: float, rm: str) -> None:
        self.id = lease
        self.ttl = ttl_s
        self._client = client
        self._timeout_s = timeout_s
        self._rm = rm
        self._keeping = LeaseKeepAlive(ttl_s, time.monotonic())
        self._ended = threading.Event()

    @property
    def lost(self) -> str:
        """Why it has ended, or may have, while it was kept; empty: it is there."""
        return self._keeping.lost

    def keep(self) -> None:
        """Give it its full time anew.

        :raises Aborted: it has ended.
        """
        self._client.run(recipes.keep(self._rm, self.id, self._timeout_s))

    def revoke(self) -> None:
        """End it, and delete its keys.

        :raises Aborted: it has ended.
        """
        self._client.run(recipes.revoke(self._rm, self.id, self._timeout_s))

    def __enter__(self) -> Lease:
        threading.Thread(target=self._keep, daemon=True).start()
        return self

    def __exit__(self, *raised: object) -> None:
        self._ended.set()
        try:
            self.revoke()
        except SubmissionError:
            return  # it is over, or runs out by itself

    def _keep(self) -> None:
        keeping = self._keeping
        while not keeping.lost and not self._ended.wait(keeping.pause_s(time.monotonic())):
            asked_s = time.monotonic()
            try:
                self._client.run(recipes.keep(self._rm, self.id, keeping.timeout_s))
            except (Aborted, ClientClosed) as error:
                keeping.on_gone(error.reason)
            except SubmissionError as error:
                keeping.on_failed(asked_s, error.reason)
            else:
                keeping.on_kept(asked_s)


class Lock:
    """A lock; the client's ``lock`` makes it.

    :ivar key: the one that stands for it in the store while it is held.
    :ivar token: higher for each holder: the revision at which that key was created.
    """

    def __init__(
        self, client: BlockingHost, name: str, ttl_s: int, wait_s: float | None, timeout_s: float, rm: str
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

    def __enter__(self) -> Lock:
        """:raises Aborted: it is not free in time."""
        until_s = None if self._wait_s is None else time.monotonic() + self._wait_s
        lease = self._lease = self._client.lease(self._ttl_s, self._timeout_s, self._rm)
        lease.__enter__()
        claim = recipes.LockClaim(self._rm, self.name, lease.id, lease.ttl, this_program())
        try:
            left_s = (lambda: None) if until_s is None else (lambda: until_s - time.monotonic())
            self.token = self._client.run(recipes.take(claim, self._timeout_s, left_s))
        except BaseException:
            lease.__exit__()
            raise
        self.key = claim.key
        return self

    def __exit__(self, *raised: object) -> None:
        if self._lease is not None:
            self._lease.__exit__()
