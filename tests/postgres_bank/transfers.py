"""Clients that send random transfers through fixed nodes, and record the outcomes."""

from __future__ import annotations

import base64
import json
import random
import threading
import time
import uuid
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPException, HTTPSConnection
from typing import Self

import attrs

from examples.postgres_bank.sandbox.cluster import Node
from examples.postgres_bank.sandbox.waiting import wait_until

COMMITTED, ABORTED, UNKNOWN = "committed", "aborted", "outcome-unknown"
MODES = "2pc", "3pc"
TIMEOUT_S = 3


@attrs.frozen
class Transfer:
    """A transfer that has ended.

    :ivar row: its reference, source, target and amount.
    :ivar outcome: ``COMMITTED``, or the kind of the HTTP API's error.
    """

    row: tuple[str, int, int, int]
    node_id: int
    mode: str
    outcome: str
    sent_s: float
    ended_s: float


def submit(connection: HTTPSConnection, payload: bytes, mode: str, timeout_s: int = TIMEOUT_S) -> str:
    """Submit a payload to the bank once, and return the outcome."""
    encoded = base64.b64encode(payload).decode()
    body = {"rm": "bank", "payload_b64": encoded, "mode": mode, "timeout_ms": 1000 * timeout_s}
    try:
        connection.request("POST", "/v1/tx", json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        document = json.loads(response.read())
    except (OSError, HTTPException) as error:
        connection.close()
        return "unreachable" if isinstance(error, ConnectionRefusedError) else UNKNOWN
    return COMMITTED if response.status == 200 else document["type"].rpartition(":")[2]


class Transfers:
    """One client for each mode and each item of ``nodes``. They run within a ``with`` block.

    :param accounts: the number of accounts to use. With few, transfers conflict and overdraw.
    :ivar ended: the transfers so far.
    """

    def __init__(self, nodes: Sequence[Node], accounts: int, seed: int = 0) -> None:
        self.ended: list[Transfer] = []
        self._clients = [(node, mode) for node in nodes for mode in MODES]
        self._accounts = range(1, accounts + 1)
        self._rng = random.Random(seed)
        self._stopping = threading.Event()
        self._pool = ThreadPoolExecutor(len(self._clients))

    def __enter__(self) -> Self:
        self._running = [self._pool.submit(self._run, *client) for client in self._clients]
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopping.set()
        self._pool.shutdown()
        for client in self._running:
            client.result()

    def commits(self, node: Node, since_s: float) -> list[Transfer]:
        """Return the committed transfers that were sent through a node after a time."""
        return [t for t in self.ended if t.sent_s > since_s and t.node_id == node.id and t.outcome == COMMITTED]

    def wait_commits(self, nodes: Iterable[Node]) -> None:
        """Wait until a new transfer has committed through each of these nodes, in each mode."""
        now_s = time.monotonic()
        for node in nodes:
            wait_until(
                f"transfers commit through node {node.id}",
                lambda node=node: {each.mode for each in self.commits(node, now_s)} == set(MODES),
            )

    def _run(self, node: Node, mode: str) -> None:
        with closing(node.https()) as connection:
            while not self._stopping.wait(0.05):
                row = uuid.uuid4().hex, *self._rng.sample(self._accounts, 2), self._rng.randint(1, 50)
                sent_s = time.monotonic()
                outcome = submit(connection, " ".join(map(str, row)).encode(), mode)
                self.ended.append(Transfer(row, node.id, mode, outcome, sent_s, time.monotonic()))
