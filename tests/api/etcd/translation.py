"""Fill in a request's placeholders for one server, and normalize its responses for comparison."""

import base64
from typing import Any

from tests.api.etcd.requests import Ago, Document, LeaderOf, LeaseOf

#: Server-specific header fields. Only their presence is compared.
_SERVER_SPECIFIC = ("cluster_id", "member_id", "raft_term")
_REVISIONS = ("revision", "create_revision", "mod_revision", "compact_revision", "rev")
_LEASES = ("ID", "lease")
#: A lease ID that no server chooses, used in place of a lease whose grant failed.
_NO_LEASE = "404"
_NO_LEADER = {"name": "YQ==", "key": "YQ==", "lease": _NO_LEASE}
#: The most TTL that a lease can plausibly lose between its grant or renewal and a query.
_SPENT_MAX_S = 60


class Translator:
    """The revisions, leases and leader keys of one server during one sequence.

    :ivar first: the server's revision when the sequence started.
    :ivar newest: the newest revision that the server has reported.
    :ivar compacted: the revision of its latest compaction.
    """

    def __init__(self, first: int) -> None:
        self.first = self.newest = self.compacted = first
        self._leases: dict[int, str] = {}
        self._leaders: dict[int, Document] = {}

    def lease_granted(self, number: int, response: Document) -> None:
        """Record the lease ID that the server chose for request ``number``."""
        self._leases[number] = response["ID"]

    def elected(self, number: int, response: Document) -> None:
        """Record the leader key that the server returned for request ``number``."""
        self._leaders[number] = response["leader"]

    def revision(self, ago: Ago) -> int:
        """Resolve a relative revision for this server."""
        return max(self.newest - ago.revisions, self.first - 1)

    def to_server(self, value: Any) -> Any:
        """Convert part of a request to JSON, filling in placeholders and encoding bytes."""
        match value:
            case dict():
                return {name: self.to_server(each) for name, each in value.items()}
            case list():
                return [self.to_server(each) for each in value]
            case bytes():
                return base64.b64encode(value).decode()
            case Ago():
                return str(self.revision(value))
            case LeaseOf():
                return self._leases.get(value.number, _NO_LEASE)
            case LeaderOf():
                return self._leaders.get(value.number, _NO_LEADER)
            case bool() | str():
                return value
            case _:
                return str(value)

    def from_server(self, value: Any) -> Any:
        """Normalize part of a response, so that equivalent responses from different servers are equal."""
        match value:
            case dict():
                return {name: self._field(name, each) for name, each in value.items()} | _of_lease(value)
            case list():
                return [self.from_server(each) for each in value]
            case _:
                return value

    def _field(self, name: str, value: Any) -> Any:
        if name == "header" and isinstance(value, dict):
            self.newest = max(self.newest, int(value.get("revision", 0)))
        if name in _SERVER_SPECIFIC:
            return "server-specific"
        if name in _REVISIONS and isinstance(value, str):
            return f"first{int(value) - self.first:+}"
        if name in _LEASES:
            return next((f"of {number}" for number, chosen in self._leases.items() if chosen == value), value)
        return self.from_server(value)


def _of_lease(document: Document) -> dict[str, Any]:
    """Normalize a LeaseTimeToLive response: mask a plausible remaining TTL, and sort the keys, which etcd does not."""
    if "grantedTTL" not in document:
        return {}
    spent_s = int(document["grantedTTL"]) - int(document.get("TTL", 0))
    ttl = {"TTL": "remaining"} if 0 <= spent_s <= _SPENT_MAX_S else {}
    return {**ttl, "keys": sorted(document.get("keys", ()))}
