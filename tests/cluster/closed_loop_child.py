"""A client process that keeps a fixed number of puts outstanding, each to a different key.

Usage: ``closed_loop_child.py OUTSTANDING MODE ENDPOINT...``

Each line on stdin is a command: ``count N`` submits N transactions, and ``seconds S`` submits for S seconds. After each
command, the process prints the numbers of committed and failed transactions.
"""

import itertools
import sys
import time
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import react
from twisted.internet.threads import deferToThread

from txvbcast.cli.connection.credentials import given_credentials
from txvbcast.client import Client, Outcomes, connect
from txvbcast.wire.kv import put_payload

VALUE = b"v" * 128
#: The number of initial batches. Later, all transactions that finish in one reactor turn are replaced by one batch.
BATCHES = 8
#: In 2PC and 3PC, a key stays locked until the node has applied the transaction, which may be after the response.
KEYS_PER_SLOT = 16


class ClosedLoop:
    """A load that replaces each finished transaction with a new one."""

    def __init__(self, reactor: Any, client: Client, mode: str, outstanding: int) -> None:
        keys = range(KEYS_PER_SLOT * outstanding)
        self._payloads = itertools.cycle([put_payload(f"key {key}", VALUE) for key in keys])
        self._reactor, self._client, self._mode, self._outstanding = reactor, client, mode, outstanding

    async def run(self, wanted: Callable[[int], int]) -> tuple[int, int]:
        """Submit until ``wanted`` returns 0, and return the numbers of committed and failed transactions.

        :param wanted: takes the number of free slots, and returns the number of transactions to submit.
        """
        self._wanted, self._free, self._in_progress = wanted, 0, 0
        self._committed = self._failed = 0
        self._done: Deferred[None] = Deferred()
        for _ in range(BATCHES):
            self._submit(self._outstanding // BATCHES)
        await self._done
        return self._committed, self._failed

    def _submit(self, slots: int) -> None:
        count = self._wanted(slots)
        if count:
            self._in_progress += count
            payloads = list(itertools.islice(self._payloads, count))
            self._client.submit_many("kv", payloads, mode=self._mode, timeout=10.0).addCallback(self._answered)
        elif not self._in_progress and not self._done.called:
            self._done.callback(None)

    def _answered(self, outcomes: Outcomes) -> None:
        self._committed += outcomes.committed
        self._failed += len(outcomes) - outcomes.committed
        self._in_progress -= len(outcomes)
        if not self._free:
            self._reactor.callLater(0, self._replace)
        self._free += len(outcomes)

    def _replace(self) -> None:
        count, self._free = self._free, 0
        self._submit(count)


def limit_for(kind: str, value: str) -> Callable[[int], int]:
    """Return the ``wanted`` function for a command."""
    if kind == "count":
        left = [int(value)]

        def counted(slots: int) -> int:
            count = min(slots, left[0])
            left[0] -= count
            return count

        return counted
    assert kind == "seconds", kind
    until_s = time.monotonic() + float(value)
    return lambda slots: slots if time.monotonic() < until_s else 0


async def main(reactor: Any, outstanding: str, mode: str, *endpoints: str) -> None:
    """Connect, and run the commands from stdin."""
    client = await connect(*endpoints, tls=given_credentials())
    loop = ClosedLoop(reactor, client, mode, int(outstanding))
    while words := (await deferToThread(sys.stdin.readline)).split():
        committed, failed = await loop.run(limit_for(*words))
        sys.stdout.write(f"{committed} {failed}\n")
        sys.stdout.flush()
    await client.close()


if __name__ == "__main__":
    react(main, sys.argv[1:])
