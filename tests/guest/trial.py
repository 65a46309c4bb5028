"""Measure what one pause of the guest does to the cluster's clients, to the guest's member and to its lease."""

import http.client
import json
import os
import re
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import pairwise
from typing import Any, Final

import attrs

from tests.cluster.guest_backup import get, is_settled, log, request, wait
from tests.guest.domain import Guest

LEASE: Final = 1
TTL_S: Final = 10
#: The key that the lease's holder writes after each renewal.
RENEWED: Final = "renewed"
#: The time between two writes, and so the shortest possible gap between commits.
WRITE_INTERVAL_S: Final = 0.05

#: The limit for outstanding writes. It is not reached before the first of them times out.
_WRITERS: Final = 200
_OTHER_NODES: Final = (2, 3)


@attrs.frozen
class Result:
    """The results of a trial.

    :ivar duration_s: the duration of the operation, for most of which the guest was paused.
    :ivar lost_writes: the number of acknowledged writes that could not be read afterwards.
    :ivar longest_gap_s: the longest time between two acknowledgements.
    :ivar normal_after_s: the time from the operation's end until the member was normal for good.
    :ivar failover_s: after a fault, the time from the guest's pause until its lease had ended.
    :ivar announced: the kinds of the member's absences.
    :ivar load: the machine's load average.
    :ivar timeline: node 2's events and the longest gap, with their times since the operation began.
    """

    duration_s: float
    writes: int
    failed_writes: int
    lost_writes: int
    longest_gap_s: float
    normal_after_s: float
    was_marked_failed: bool
    was_lease_lost: bool
    failover_s: float | None
    announced: list[str]
    load: float
    timeline: list[str]


class Writes:
    """Writes of distinct keys at a steady rate, through nodes 2 and 3 in turn. None is retried.

    :ivar acknowledged_s: the time of each acknowledgement, by key.
    """

    def __init__(self) -> None:
        self.acknowledged_s: dict[str, float] = {}
        self.sent: list[Future[None]] = []
        self._prefix = f"{uuid.uuid4().hex}/"
        self._ended = threading.Event()
        self._threads = ThreadPoolExecutor(_WRITERS)

    def __enter__(self) -> Writes:
        self._sender = self._threads.submit(self._send_steadily)
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._sender.result()
        self._threads.shutdown()
        for write in self.sent:
            write.result()

    def _send_steadily(self) -> None:
        while not self._ended.wait(WRITE_INTERVAL_S):
            number = len(self.sent)
            self.sent.append(self._threads.submit(self._write, _OTHER_NODES[number % 2], f"{self._prefix}{number}"))

    def _write(self, node: int, key: str) -> None:
        try:
            status, body = request(node, "PUT", f"/v1/kv/{key}", "value")
        except (OSError, http.client.HTTPException) as error:
            status, body = 0, repr(error)
        if status == 200:
            self.acknowledged_s[key] = time.monotonic()
        else:
            log(f"a write through node {node} failed: {status} {body}")

    def count_lost(self) -> int:
        """Return the number of acknowledged keys that the cluster does not have."""
        stored = {item["key"] for item in get(f"/v1/kv?prefix={self._prefix}&keys_only=1")["items"]}
        return len(self.acknowledged_s.keys() - stored)


def _events(node: int, since_s: float) -> list[dict[str, Any]]:
    stream = request(node, "GET", "/v1/events?from=1&follow=0")[1]
    events = map(json.loads, re.findall("(?m)^data: (.*)$", stream))
    return [event for event in events if event.get("time_s", 0) >= since_s]


def _describe(event: dict[str, Any]) -> str:
    return " ".join(str(event[name]) for name in ("kind", "node_id", "reason") if event.get(name))


def _is_lease_gone() -> bool:
    return request(2, "GET", f"/v1/leases/{LEASE}")[0] == 404


def _is_lease_renewed() -> bool:
    """Wait until the guest has renewed its lease, and return True, or until the lease has expired."""
    versions: set[int] = set()

    def is_decided() -> bool:
        versions.update(item["version"] for item in get(f"/v1/kv?prefix={RENEWED}").get("items", []))
        return len(versions) > 2 or _is_lease_gone()  # the first new version can follow an earlier renewal

    wait("the lease is renewed or has expired", is_decided)
    return not _is_lease_gone()


def fill_disk(guest: Guest) -> float:
    """Leave the guest paused with a full disk until its lease has ended, and return how long that took."""
    with guest.full_disk():
        paused_s = time.monotonic()
        wait("the guest's lease has ended", _is_lease_gone)
        return time.monotonic() - paused_s


def measure(operation: Callable[[], float | None]) -> Result:
    """Run an operation while the guest is master under load, and observe until it is master again.

    :param operation: returns the result's ``failover_s``.
    """
    wait("the guest is master", lambda: is_settled(3))
    if _is_lease_gone():
        request(2, "POST", "/v1/leases", json.dumps({"lease": LEASE, "ttl_s": TTL_S}))
    with Writes() as writes:
        assert _is_lease_renewed(), "the guest cannot keep its lease even without a pause"
        wait("the guest is master under load", lambda: is_settled(3) and writes.acknowledged_s)
        first = len(writes.acknowledged_s) - 1
        began_s, began_monotonic_s = time.time(), time.monotonic()  # events have wall-clock times
        failover_s = operation()
        ended_s = time.time()
        wait("the guest is master again", lambda: is_settled(3))
        was_lease_lost = not _is_lease_renewed()
        wait("the guest is still master", lambda: is_settled(3))
    events = {node: _events(node, began_s) for node in _OTHER_NODES}

    def of_member(kind: str) -> list[dict[str, Any]]:
        return [each for seen in events.values() for each in seen if (each["kind"], each["node_id"]) == (kind, 1)]

    commits_s = sorted(writes.acknowledged_s.values())[first:]
    gap_s, gap_began_s = max((later - earlier, earlier) for earlier, later in pairwise(commits_s))
    timeline = [(each["time_s"] - began_s, _describe(each)) for each in events[2]]
    timeline.append((gap_began_s - began_monotonic_s, "the longest gap began"))
    return Result(
        duration_s=ended_s - began_s,
        writes=len(writes.sent),
        failed_writes=len(writes.sent) - len(writes.acknowledged_s),
        lost_writes=writes.count_lost(),
        longest_gap_s=gap_s,
        normal_after_s=max([ended_s, *(each["time_s"] for each in of_member("node_normal"))]) - ended_s,
        was_marked_failed=bool(of_member("node_failed")),
        was_lease_lost=was_lease_lost,
        failover_s=failover_s,
        announced=sorted({each["change_kind"] for each in of_member("node_inactive")}),
        load=os.getloadavg()[0],
        timeline=[f"{at_s:.2f} s: {text}" for at_s, text in sorted(timeline)],
    )
