"""Requests in the terms of one server, and its answers free of what is its own."""

from __future__ import annotations

import base64
from typing import Any

from tests.api.etcd.requests import Ago, Document, LeaderOf, LeaseOf

#: What a server calls itself and its term: it only has to be there.
_ITS_OWN = ("cluster_id", "member_id", "raft_term")
_REVISIONS = ("revision", "create_revision", "mod_revision", "compact_revision", "rev")
_LEASES = ("ID", "lease")
#: An id that no server has chosen: for the lease of a request that gave none.
_NO_LEASE = "404"
_NO_LEADER = {"name": "YQ==", "key": "YQ==", "lease": _NO_LEASE}
#: A lease that is looked at has lost less than this since it was granted or kept alive.
_SPENT_MAX_S = 60


class Translator:
    """The terms of one server during one sequence.

    :ivar first: its newest revision when the sequence began.
    :ivar newest: the newest that it has told.
    :ivar compacted: the revision of its latest compaction.
    """

    def __init__(self, first: int) -> None:
        self.first = self.newest = self.compacted = first
        self._leases: dict[int, str] = {}
        self._leaders: dict[int, Document] = {}

    def lease_granted(self, number: int, answer: Document) -> None:
        """The server has chosen an id for the lease of this request."""
        self._leases[number] = answer["ID"]

    def elected(self, number: int, answer: Document) -> None:
        """The server has named a leader."""
        self._leaders[number] = answer["leader"]

    def revision(self, ago: Ago) -> int:
        """What it is here."""
        return max(self.newest - ago.revisions, self.first - 1)

    def to_server(self, value: Any) -> Any:
        """The JSON that says a part of a request."""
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
        """What a part of an answer says, the same from every server that agrees."""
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
        if name in _ITS_OWN:
            return "its own"
        if name in _REVISIONS and isinstance(value, str):
            return f"first{int(value) - self.first:+}"
        if name in _LEASES:
            return next((f"of {number}" for number, chosen in self._leases.items() if chosen == value), value)
        return self.from_server(value)


def _of_lease(document: Document) -> dict[str, Any]:
    """What a document says of a lease that changes from look to look: its time, unless it cannot be right, and etcd
    names the keys in any order."""
    if "grantedTTL" not in document:
        return {}
    spent_s = int(document["grantedTTL"]) - int(document.get("TTL", 0))
    ttl = {"TTL": "remaining"} if 0 <= spent_s <= _SPENT_MAX_S else {}
    return {**ttl, "keys": sorted(document.get("keys", ()))}
