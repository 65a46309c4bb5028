"""Generate deterministic request sequences from a seed."""

import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from tests.api.etcd.operations import UNKNOWN_LEASE, Body, Operations
from tests.api.etcd.requests import Ago, Call, LeaderOf, LeaseOf, OpenWatch, Request, SendWatch, Verbatim

#: Client-chosen watch IDs.
_WATCH_IDS: Final = (0, 1, 3, 1 << 40)
#: Lease TTLs, far enough apart that the expiry order does not depend on the servers' speed.
_TTLS_S: Final = (1_000, 2_000, 50_000, 9_000_000_000)
#: Client-chosen lease IDs, and their TTLs. An election may renew its lease at any time, so each TTL must be unique.
_CHOSEN_TTLS_S: Final = {1: 3_000, 7: 4_000, 1 << 62: 5_000, -5: 6_000}
#: TTLs that the server raises to its minimum.
_BRIEF_TTLS_S: Final = (0, 1, 2, -5)
_TOO_LONG_TTLS_S: Final = (9_000_000_001, (1 << 63) - 1)

#: Calls that have no side effects.
_CALLS: Final[Sequence[tuple[str, Body]]] = (
    ("auth/authenticate", {"name": "somebody", "password": "secret"}),
    ("auth/user/get", {"name": "somebody"}),
    ("auth/user/add", {}),
    ("auth/role/get", {"role": "something"}),
    ("maintenance/alarm", {}),
    ("maintenance/defragment", {}),
    ("election/leader", {"name": b"nobody"}),
    ("election/proclaim", {"value": b"1"}),
    ("election/proclaim", {"leader": {"lease": UNKNOWN_LEASE}}),
    ("election/resign", {"leader": {"lease": UNKNOWN_LEASE}}),
    ("lock/unlock", {"key": b"nothing"}),
    ("lock/unlock", {}),
)

#: Unusual but valid range request bodies, and invalid ones whose error text depends on the JSON library.
#: Requests that Debian's build of etcd treats differently from the official one, with its newer gateway, are left out.
_READS: Final = (
    "",
    '{"key": "YQ"}',
    '{"key": "_w==", "limit": 1}',
    '{"key": "YQ==", "unknown": [{}]}',
    '{"key": "YQ=="} and more',
    '{"key": "AA==", "rangeEnd": "AA==", "sortOrder": 2, "sortTarget": "MOD", "limit": 3}',
    '{"key": "AA==", "range_end": "AA==", "keysOnly": true, "limit": "2"}',
)
_INVALID_READS: Final = (
    "{",
    "[]",
    '{"key": 5}',
    '{"key": "YQ==", "limit": "many"}',
)
#: The HTTP method, path and body, and whether the response text is etcd's own and must match.
_RAW_REQUESTS: Final = (
    *(("POST", "kv/range", text, True) for text in _READS),
    *(("POST", "kv/range", text, False) for text in _INVALID_READS),
    ("POST", "kv/put", '{"key": "YQ==", "value": null, "prevKv": true}', True),
)


def sequence(seed: int, length: int, way: str) -> list[Request]:
    """Generate about ``length`` requests.

    :param way: "json" or "grpc". Each protocol can express some requests that the other cannot.
    """
    generator = Generator(seed, way)
    while len(generator.requests) < length:
        generator.add()
    return generator.requests


class Generator:
    """The generator of one request sequence.

    :ivar requests: the requests generated so far.
    """

    def __init__(self, seed: int, way: str) -> None:
        self.requests: list[Request] = []
        self._rng = random.Random(seed)
        self._draw = Operations(self._rng)
        self._streams: list[int] = []
        self._weights: Mapping[Callable[[], None], float] = {
            self._put: 300,
            self._range: 220,
            self._delete_range: 50,
            self._txn: 200,
            self._too_large: 1,
            self._compact: 10,
            self._elect: 20,
            self._fixed: 10,
            self._grant: 50,
            self._grant_unused: 10,
            self._revoke: 15,
            self._keep_alive: 15,
            self._time_to_live: 30,
            self._leases: 10,
            self._open_watch: 25,
            **({self._verbatim: 20} if way == "json" else {self._send_watch: 30}),
        }

    def add(self) -> None:
        """Append one random request, or a group of related ones."""
        self._draw.weighted(self._weights)()

    def _call(self, path: str, body: Body) -> int:
        number = len(self.requests)
        self.requests.append(Call(number, path, body))
        return number

    # --- the store ---

    def _put(self) -> None:
        self._call("kv/put", self._draw.put())

    def _range(self) -> None:
        self._call("kv/range", self._draw.range())

    def _delete_range(self) -> None:
        self._call("kv/deleterange", self._draw.delete_range())

    def _txn(self) -> None:
        self._call("kv/txn", self._draw.txn())

    def _too_large(self) -> None:
        self._call("kv/put", self._draw.too_large())

    def _compact(self) -> None:
        """Compact with ``physical`` set, because a watch may see compacted events until the compaction has finished."""
        self._call("kv/compaction", {"revision": self._draw.revision(), "physical": True})

    # --- leases ---

    def _grant(self) -> None:
        lease: int | LeaseOf
        if self._draw.chance(0.5):
            lease, ttl_s = self._draw.one_of(list(_CHOSEN_TTLS_S.items()))
            self._call("lease/grant", {"TTL": ttl_s, "ID": lease})
        else:
            lease = LeaseOf(self._call("lease/grant", {"TTL": self._draw.one_of(_TTLS_S)}))
        if lease not in self._draw.leases:
            self._draw.leases.append(lease)

    def _grant_unused(self) -> None:
        """Request a lease that is either rejected or revoked before it expires."""
        ttl_s = self._draw.one_of(_BRIEF_TTLS_S + _TOO_LONG_TTLS_S)
        lease = LeaseOf(self._call("lease/grant", {"TTL": ttl_s}))
        self._call("lease/revoke", {"ID": lease})

    def _revoke(self) -> None:
        lease = self._draw.lease()
        self._call("lease/revoke", {"ID": lease})
        if lease in self._draw.leases and self._draw.chance(0.8):
            self._draw.leases.remove(lease)

    def _keep_alive(self) -> None:
        self._call("lease/keepalive", {"ID": self._draw.lease()})

    def _time_to_live(self) -> None:
        self._call("lease/timetolive", {"ID": self._draw.lease()} | self._draw.some(0.7, {"keys": True}))

    def _leases(self) -> None:
        self._call("lease/leases", {})

    # --- locks and elections ---

    def _elect(self) -> None:
        """Acquire a lock or win an election, under a name that only this lease uses, so that the call never blocks."""
        lease = self._draw.one_of([lease for lease in self._draw.leases if lease in _CHOSEN_TTLS_S] or [UNKNOWN_LEASE])
        name = b"of %d" % lease
        if self._draw.chance(0.3):
            self._call("lock/lock", {"name": name, "lease": lease})
            self._call("lock/unlock", {"key": b"%s/%x" % (name, lease)})
            return
        leader = LeaderOf(self._call("election/campaign", {"name": name, "lease": lease, "value": b"1"}))
        after = (
            ("election/leader", {"name": name}),
            ("election/proclaim", {"leader": leader, "value": b"2"}),
            ("election/resign", {"leader": leader}),
        )
        for path, body in self._rng.choices(after, k=2):
            self._call(path, body)

    def _fixed(self) -> None:
        self._call(*self._draw.one_of(_CALLS))

    # --- watches ---

    def _create_watch(self) -> Body:
        start = self._draw.revision()
        start = Ago(1000) if start == -1 else start  # etcd rejects -1 as txvbcast does only since 3.5.24
        body = self._draw.keys() | self._draw.some(0.4, {"start_revision": start, "prev_kv": True})
        filters = self._draw.one_of((["NOPUT"], ["NODELETE"]))
        body |= self._draw.some(0.2, {"filters": filters, "watch_id": self._draw.one_of(_WATCH_IDS)})
        return {"create_request": body | self._draw.some(0.2, {"progress_notify": True, "fragment": True})}

    def _open_watch(self) -> None:
        bodies = [self._create_watch() for _ in range(self._draw.weighted({1: 6, 2: 3, 3: 1}))]
        if self._draw.chance(0.1):
            bodies.append({"progress_request": {}})
        self._streams.append(len(self.requests))
        self.requests.append(OpenWatch(len(self.requests), bodies))

    def _send_watch(self) -> None:
        if not self._streams:
            return
        cancel = {"cancel_request": {"watch_id": self._draw.one_of(_WATCH_IDS)}}
        kinds = {"create": 5, "cancel": 4, "progress": 1}
        bodies = {"create": self._create_watch(), "cancel": cancel, "progress": {"progress_request": {}}}
        stream = self._draw.one_of(self._streams)
        self.requests.append(SendWatch(len(self.requests), stream, bodies[self._draw.weighted(kinds)]))

    # --- raw requests ---

    def _verbatim(self) -> None:
        self.requests.append(Verbatim(len(self.requests), *self._draw.one_of(_RAW_REQUESTS)))
