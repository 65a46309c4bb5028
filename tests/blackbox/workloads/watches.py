"""Writes and watches on all three ports. Every watch must deliver every write once, in the same order."""

import time
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

import grpc

from tests.blackbox.disks import filler
from tests.blackbox.disturbance import Violation
from tests.blackbox.lab import Lab
from tests.blackbox.ports import CALL_S, PORTS, eventually
from tests.blackbox.workloads.base import Step, Workload
from tests.blackbox.workloads.order import check_order

_PREFIX: Final = "watched/"
_LAST: Final = "last"
#: The time after which a watch moves to another node.
_STAY_S: Final = 3.0


class Watches(Workload):
    """A writer of unique values, and a watch on each port that keeps resuming on random nodes.

    The history that all watches have passed is compacted, and nodes are defragmented.
    """

    required = ("compactions", *(f"{port} {kind}" for kind in ("writes", "events") for port in PORTS))
    pause_s = 0.2

    def __init__(self, lab: Lab, seed: int) -> None:
        super().__init__(lab, seed)
        self._acknowledged: set[str] = set()
        self._seen: dict[str, list[str]] = {port: [] for port in PORTS}
        self._next: dict[str, int] = {}  # a revision on the etcd port, otherwise a seq
        self._revisions: dict[str, int] = {}  # by value
        self._compacted = 0

    def start(self) -> None:
        send = partial(self.ports.http(self.any_node()).send, "POST", "/v1/kv", wait_s=CALL_S)
        now = eventually(self.lab, "a read succeeds", lambda: send(body={"then": [{"get": _PREFIX}]}).to_json())
        self._next = {port: now["revision" if port == "etcd" else "seq"] + 1 for port in PORTS}
        super().start()

    def steps(self) -> Iterable[Step]:
        return [self._write, self._compact, *(partial(self._follow, port) for port in PORTS)]

    def _write(self, tag: str = "value") -> None:
        number, port = next(self.numbers), self.rng.choice(PORTS)
        self.ports.put(port, self.any_node(), f"{_PREFIX}{number % 10}", f"{tag}{number}".encode())
        self._acknowledged.add(f"{tag}{number}")
        self.done[f"{port} writes"] += 1

    def _compact(self) -> None:
        revision = min(self._revisions.get(seen[-1], 0) if seen else 0 for seen in self._seen.values())
        if revision > self._compacted:
            self._compacted = revision
            self.ports.etcd(self.any_node()).call("Compact", revision=revision)
            self.done["compactions" if self._defragment(self.any_node()) else "interrupted"] += 1
            self.stopping.wait(_STAY_S)

    def _defragment(self, node_id: int) -> bool:
        """Defragment a node. Return False if it refuses while a fault fills its disk."""
        path = filler(self.lab[node_id])
        was_filled = path.exists()
        try:
            self.ports.etcd(node_id).call("Defragment")
        except grpc.RpcError as error:
            if "cannot defragment" in error.details() and (was_filled or path.exists()):
                return False
            raise
        return True

    def _follow(self, port: str) -> bool:
        """Watch on one node for a while, and return whether the last write has arrived."""
        until_s = time.monotonic() + _STAY_S
        watch = {"native": self._native, "http": self._http, "etcd": self._etcd}[port]
        for position, values in watch(self.any_node(), self._next[port]):
            self._next[port] = position + 1
            self._seen[port] += values
            self.done[f"{port} events"] += len(values)
            if any(value.startswith(_LAST) and value in self._acknowledged for value in values):
                return True
            if time.monotonic() > until_s:
                break
        return False

    def _native(self, k: int, seq: int) -> Iterator[tuple[int, list[str]]]:
        watch = self.ports.native(k).watch(_PREFIX, since=seq)
        while (entry := watch.wait(_STAY_S)) is not None:
            yield entry.seq, [key.value.decode() for key in entry.keys]

    def _http(self, k: int, seq: int) -> Iterator[tuple[int, list[str]]]:
        for _, event in self.ports.http(k).messages("/v1/kv", {"watch": 1, "prefix": _PREFIX, "from": seq}, _STAY_S):
            if event is not None:
                if event["kind"] != "change":
                    raise Violation(f"an HTTP watch on node {k} got {event}")
                yield event["seq"], [change["value"] for change in event["changes"]]

    def _etcd(self, k: int, revision: int) -> Iterator[tuple[int, list[str]]]:
        request = {"key": _PREFIX.encode(), "range_end": _PREFIX.encode() + b"\xff", "start_revision": revision}
        responses = self.ports.etcd(k).start("Watch", _STAY_S + 1, create_request=request)
        try:
            for response in responses:
                if response.canceled:
                    raise Violation(f"node {k} cancelled an etcd watch from revision {revision}: {response}")
                for event in response.events:
                    self._revisions[event.kv.value.decode()] = event.kv.mod_revision
                    yield event.kv.mod_revision, [event.kv.value.decode()]
        finally:
            responses.cancel()

    def check(self) -> Iterable[str]:
        eventually(self.lab, "the last write commits", partial(self._write, _LAST))
        for port in PORTS:
            eventually(self.lab, f"the {port} watch delivers the last write", partial(self._follow, port))
        return check_order({f"the {port} watch": seen for port, seen in self._seen.items()}, self._acknowledged)
