"""The load generator of ``vbcast demo``: a steady stream of writes through every node, with their results.

Each node has its own pool of clients. A scheduled write waits for the next free client in its node's pool, so one slow
response does not block the other clients.
"""

import enum
import http.client
import json
import queue
import threading
import time
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Final, Literal, cast
from urllib.parse import quote

import attrs

from txvbcast.admin_client.exit_codes import CommandError, ErrorKind
from txvbcast.admin_client.http_client import Api
from txvbcast.wire.problems import TYPE_PREFIX

#: Prefix of every key that the demo writes.
PREFIX = "demo/"
#: Total write rate over all nodes.
WRITES_PER_S = 200.0
#: Number of clients per node, each with its own connection.
CLIENTS_PER_NODE = 16
#: Maximum number of writes queued for one node's clients. Further writes for that node are skipped.
WAITING_MAX = 4000
#: Timeout that is sent with each write. It is long because a frozen node responds only after it resumes.
NODE_TIMEOUT_S = 40.0
#: How long a client waits for a response, and how long it retries a write whose outcome is unknown.
CLIENT_TIMEOUT_S = 45.0
#: Pause between two rounds of retries.
RETRY_PAUSE_S = 0.1

#: Error types after which a write's outcome is unknown. Any other response except "committed" means that the write
#: failed.
_IN_DOUBT: Final = ("outcome-unknown", "internal-error")


class WriteOutcome(enum.Enum):
    """The final outcome of a write, as its client saw it."""

    COMMITTED = "committed"
    FAILED = "failed"
    UNKNOWN = "unknown"


@attrs.define(eq=False)
class DemoWrite:
    """One write of the demo load. Each write sets a different key.

    :ivar home: the node that the write is sent to first.
    :ivar created_s: the monotonic time at which the write was scheduled.
    :ivar outcome: the final outcome, or None while the write is outstanding.
    :ivar seq: the log position reported to the client.
    :ivar found_version: the key's previous version, as reported to the client. It is 0 unless the write took effect
        twice.
    :ivar retries: how many attempts had an unknown outcome and were retried.
    :ivar reason: why the write failed, or why an attempt had an unknown outcome.
    """

    number: int
    home: int
    created_s: float
    outcome: WriteOutcome | None = None
    seq: int = 0
    found_version: int = 0
    retries: int = 0
    reason: str = ""

    @property
    def key(self) -> str:
        """The key that this write sets."""
        return f"{PREFIX}{self.home}/{self.number:06}"

    @property
    def value(self) -> str:
        """The value that this write stores."""
        return f"value {self.number}"

    @property
    def request_id(self) -> str:
        """The request ID that lets the cluster deduplicate retries of this write."""
        return f"demo-{self.number}"


@attrs.frozen
class Commit:
    """A commit acknowledgement that a client received.

    :ivar received_s: the monotonic time at which it arrived.
    :ivar by: the id of the node that sent it.
    """

    received_s: float
    by: int


@attrs.frozen
class WriteResponse:
    """The result of one attempt to write.

    :ivar kind: ``committed``, ``unreachable`` (the request was never sent), or the error type that the node returned.
    """

    kind: Literal["committed", ErrorKind]
    seq: int = 0
    found_version: int = 0
    reason: str = ""


class DemoClient:
    """A blocking client that sends one write at a time, and keeps a connection to each node that it has used."""

    def __init__(self, nodes: Mapping[int, Api], timeout_s: float = CLIENT_TIMEOUT_S) -> None:
        self._nodes = nodes
        self._timeout_s = timeout_s
        self._connections: dict[int, http.client.HTTPConnection] = {}

    def put(self, node_id: int, write: DemoWrite) -> WriteResponse:
        """Send ``write`` to a node and wait for the response."""
        try:
            connection = self._connected(node_id)
        except CommandError as failed:
            return WriteResponse("unreachable", reason=f"node {node_id}: {failed.message}")
        query = f"request_id={write.request_id}&timeout_ms={NODE_TIMEOUT_S * 1000:.0f}"
        try:
            connection.request("PUT", f"/v1/kv/{quote(write.key)}?{query}", write.value.encode())
            response = connection.getresponse()
            return _parse_response(response.status, json.loads(response.read()))
        except (OSError, http.client.HTTPException, ValueError, LookupError, TypeError) as error:
            self._connections.pop(node_id).close()
            return WriteResponse("outcome-unknown", reason=f"node {node_id}: {error or type(error).__name__}")

    def _connected(self, node_id: int) -> http.client.HTTPConnection:
        connection = self._connections.get(node_id)
        if connection is None or connection.sock is None:
            connection = self._connections[node_id] = self._nodes[node_id].connect(self._timeout_s)
        return connection


def _parse_response(status: int, document: dict[str, object]) -> WriteResponse:
    if status == 200:
        return WriteResponse("committed", int(str(document["seq"])), int(str(document["found_version"])))
    return WriteResponse(
        cast(ErrorKind, str(document["type"]).removeprefix(TYPE_PREFIX)), reason=str(document["detail"])
    )


class DemoLoad:
    """The load generator: a pacing thread, and a pool of client threads for each node.

    :ivar writes: all writes, in the order in which they were scheduled.
    :ivar commits: all commit acknowledgements, in the order in which they arrived.
    """

    def __init__(self, nodes: Mapping[int, Api], timeout_s: float = CLIENT_TIMEOUT_S) -> None:
        self.writes: list[DemoWrite] = []
        self.commits: list[Commit] = []
        self._nodes = dict(nodes)
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._outstanding = dict.fromkeys(nodes, 0)
        self._stopping = threading.Event()
        self._waiting: dict[int, queue.SimpleQueue[DemoWrite | None]] = {k: queue.SimpleQueue() for k in nodes}
        self._threads = [threading.Thread(target=self._pace, name="demo-pace", daemon=True)]
        for home in nodes:
            for _ in range(CLIENTS_PER_NODE):
                self._threads.append(
                    threading.Thread(target=self._serve, args=(home,), name="demo-client", daemon=True)
                )

    # --- lifecycle ---------------------------------------------------------------------

    def start(self) -> None:
        """Start generating writes."""
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop generating writes. The client threads exit once the queued writes have finished."""
        self._stopping.set()

    def join(self) -> None:
        """Wait until every write has a final outcome."""
        for thread in self._threads:
            thread.join()

    # --- results -----------------------------------------------------------------------

    def created(self, begin_s: float, end_s: float) -> list[DemoWrite]:
        """Return the writes scheduled from ``begin_s`` up to, but not including, ``end_s``."""
        first, last = (bisect_left(self.writes, time_s, key=attrgetter("created_s")) for time_s in (begin_s, end_s))
        return self.writes[first:last]

    def commits_of(self, begin_s: float, end_s: float) -> list[Commit]:
        """Return the commit acknowledgements received from ``begin_s`` up to, but not including, ``end_s``."""
        first, last = (bisect_left(self.commits, time_s, key=attrgetter("received_s")) for time_s in (begin_s, end_s))
        return self.commits[first:last]

    def longest_gap_s(self, begin_s: float, end_s: float, absent: int = 0) -> float:
        """Return the longest gap between consecutive commits that overlaps the given interval, in seconds.

        :param absent: a node whose acknowledgements are ignored.
        """
        times_s = [commit.received_s for commit in tuple(self.commits) if commit.by != absent]
        first = max(bisect_right(times_s, begin_s) - 1, 0)
        within = [*times_s[first : bisect_left(times_s, end_s) + 1]]
        if not within or within[-1] < end_s:
            within.append(end_s)
        if within[0] > begin_s:
            within.insert(0, begin_s)
        return max(later - earlier for earlier, later in zip(within, within[1:], strict=False))

    def waiting(self, node_id: int) -> int:
        """Return the number of queued or outstanding writes for a node."""
        return self._outstanding[node_id]

    # --- threads -----------------------------------------------------------------------

    def _pace(self) -> None:
        """Generate writes at a constant rate, assigning them to the nodes round-robin."""
        homes: Sequence[int] = sorted(self._waiting)
        began_s = time.monotonic()
        number = 0
        while not self._stopping.wait(max(0.0, began_s + number / WRITES_PER_S - time.monotonic())):
            number += 1
            home = homes[number % len(homes)]
            if self._waiting[home].qsize() < WAITING_MAX:
                self._create(DemoWrite(number, home, time.monotonic()))
        for waiting in self._waiting.values():
            for _ in range(CLIENTS_PER_NODE):
                waiting.put(None)

    def _serve(self, home: int) -> None:
        """Run one client thread, which sends the writes assigned to the node with id ``home``."""
        client = DemoClient(self._nodes, self._timeout_s)
        while (write := self._waiting[home].get()) is not None:
            self._send_with_retries(client, write)

    def _send_with_retries(self, client: DemoClient, write: DemoWrite) -> None:
        """Retry a write until its outcome is known or it times out, trying its assigned node first and then the other
        nodes.
        """
        others = sorted(set(self._nodes) - {write.home})
        give_up_at_s = time.monotonic() + self._timeout_s
        in_doubt = False
        while True:
            for node_id in (write.home, *others):
                response = client.put(node_id, write)
                if response.kind == "committed":
                    self._commit(write, response, node_id)
                    return
                if response.kind in _IN_DOUBT:
                    in_doubt = True
                    write.retries += 1
                    write.reason = f"{response.kind}: {response.reason}"
                if response.kind not in (*_IN_DOUBT, "unreachable") and not in_doubt:
                    # Once an attempt is in doubt, a later attempt's failure does not prove that the write failed.
                    self._give_up(write, WriteOutcome.FAILED, f"{response.kind}: {response.reason}")
                    return
            if time.monotonic() > give_up_at_s:
                self._give_up(
                    write,
                    WriteOutcome.UNKNOWN if in_doubt else WriteOutcome.FAILED,
                    f"{response.kind}: {response.reason}",
                )
                return
            time.sleep(RETRY_PAUSE_S)

    def _create(self, write: DemoWrite) -> None:
        with self._lock:
            self._outstanding[write.home] += 1
        self.writes.append(write)
        self._waiting[write.home].put(write)

    def _commit(self, write: DemoWrite, response: WriteResponse, by: int) -> None:
        write.seq, write.found_version = response.seq, response.found_version
        with self._lock:
            self.commits.append(Commit(time.monotonic(), by))
            self._outstanding[write.home] -= 1
        write.outcome = WriteOutcome.COMMITTED

    def _give_up(self, write: DemoWrite, outcome: WriteOutcome, reason: str) -> None:
        write.reason = reason
        with self._lock:
            self._outstanding[write.home] -= 1
        write.outcome = outcome
