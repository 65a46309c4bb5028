"""Clients that send random transfers through fixed nodes, and record the outcomes."""

import base64
import json
import math
import random
import threading
import time
import uuid
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPException, HTTPSConnection
from typing import Self

import attrs

from examples.postgres_bank.sandbox.cluster import Node
from examples.postgres_bank.sandbox.waiting import wait_until
from tests.patience import WAIT_S
from tests.torture.banks import EXAMPLE_BANK, Bank, Row
from tests.torture.sql_bank import Variant
from txvbcast.sql import ResultUnavailable, Veto

COMMITTED, ABORTED, UNKNOWN = "committed", "aborted", "outcome-unknown"
#: The outcome of a transfer that passed its vote, and whose result says that it failed.
FAILED = "failed"
#: Likewise, but because of an exception.
CRASHED = "crashed"
MODES = "2pc", "3pc"
TIMEOUT_S = 3
#: Each transfer draws one of these.
VARIANTS = (*Variant, *[Variant.CORRECT] * 6)
CLIENTS_MAX = 96


@attrs.frozen
class Transfer:
    """A transfer and what its client knows of it.

    :ivar outcome: ``COMMITTED``, ``FAILED``, ``CRASHED``, or the kind of the HTTP API's error.
    :ivar result: the result of a committed transfer, or the reason for a failure.
    """

    row: Row
    node_id: int
    mode: str
    outcome: str
    sent_s: float
    ended_s: float
    result: bytes = b""


def _request(connection: HTTPSConnection, payload: bytes, mode: str, timeout_s: int) -> tuple[str, bytes]:
    encoded = base64.b64encode(payload).decode()
    body = {"rm": "bank", "payload_b64": encoded, "mode": mode, "timeout_ms": 1000 * timeout_s}
    try:
        connection.request("POST", "/v1/tx", json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        document = json.loads(response.read())
    except (OSError, HTTPException) as error:
        connection.close()
        return "unreachable" if isinstance(error, ConnectionRefusedError) else UNKNOWN, b""
    if "result" not in document:  # the error for a failed commit has one too
        return document["type"].rpartition(":")[2], document["detail"].encode()
    return COMMITTED, document["result"].encode()


def submit(connection: HTTPSConnection, payload: bytes, mode: str, timeout_s: int = TIMEOUT_S) -> str:
    """Submit a payload to the bank once, and return the outcome."""
    return _request(connection, payload, mode, timeout_s)[0]


class Transfers:
    """One client for each mode and each item of ``nodes``. They run within a ``with`` block.

    :param accounts: the number of accounts to use. With few, transfers conflict and overdraw.
    :ivar ended: the transfers so far.
    """

    def __init__(self, nodes: Sequence[Node], accounts: int, seed: int = 0, bank: Bank = EXAMPLE_BANK) -> None:
        self.ended: list[Transfer] = []
        self._pending: dict[Row, Transfer] = {}
        self._nodes, self._bank = tuple(nodes), bank
        self._accounts = range(1, accounts + 1)
        self._rng = random.Random(seed)
        self._stopping = threading.Event()
        self._pool = ThreadPoolExecutor(CLIENTS_MAX)
        self._running: list[Future[None]] = []

    def __enter__(self) -> Self:
        for node in self._nodes:
            self.add_clients(node)
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopping.set()
        self._pool.shutdown()
        for client in self._running:
            client.result()

    def add_clients(self, node: Node) -> None:
        """Send transfers through one more node."""
        self._running += [self._pool.submit(self._run, node, mode) for mode in MODES]

    def as_of(self, time_s: float) -> list[Transfer]:
        """Return all transfers that have been sent. The outcome is unknown for commits after ``time_s``."""
        return [
            attrs.evolve(each, outcome=UNKNOWN) if each.outcome == COMMITTED and each.ended_s > time_s else each
            for each in (*self._pending.copy().values(), *self.ended)
        ]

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

    def race(
        self, moves: Sequence[tuple[Node, int, int, int]], variant: Variant, timeout_s: int = TIMEOUT_S
    ) -> list[Transfer]:
        """Send transfers at the same moment, and return them with their outcomes.

        :param moves: the node, source, target and amount of each.
        """
        barrier = threading.Barrier(len(moves))

        def send(node: Node, source: int, target: int, amount: int) -> Transfer:
            with closing(node.https()) as connection:
                connection.connect()
                barrier.wait(WAIT_S)
                return self._send(connection, node, MODES[0], (source, target, amount), variant, timeout_s)

        return [each.result() for each in [self._pool.submit(send, *move) for move in moves]]

    def _run(self, node: Node, mode: str) -> None:
        with closing(node.https()) as connection:
            while not self._stopping.wait(0.05):
                move = *self._rng.sample(self._accounts, 2), self._rng.randint(1, 50)
                self._send(connection, node, mode, move, self._rng.choice(VARIANTS), TIMEOUT_S)

    def _send(
        self,
        connection: HTTPSConnection,
        node: Node,
        mode: str,
        move: tuple[int, ...],
        variant: Variant,
        timeout_s: int,
    ) -> Transfer:
        row = uuid.uuid4().hex, *move
        sent = self._pending[row] = Transfer(row, node.id, mode, UNKNOWN, time.monotonic(), math.inf)
        outcome, result = _request(connection, self._bank.payload(row, variant), mode, timeout_s)
        if outcome == COMMITTED:
            try:
                result = self._bank.read_result(result)
            except Veto:
                outcome = CRASHED if result == b"failed:internal error" else FAILED
            except ResultUnavailable:
                outcome = UNKNOWN
        self.ended.append(ended := attrs.evolve(sent, outcome=outcome, ended_s=time.monotonic(), result=result))
        del self._pending[row]
        return ended
