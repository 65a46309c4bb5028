"""Decide whether this node's databases are in doubt, and keep that knowledge across restarts.

A database is in doubt if a corruption check has blamed it, if the members' databases differ without a majority, or if
they began with different rows and no check has compared them all. Its manager then refuses every vote.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

import msgspec
from twisted.logger import Logger

from txvbcast.config.shared import INITIAL_ROWS
from txvbcast.core.replication.check_report import is_undecided, list_nodes
from txvbcast.core.view import ReplicaView
from txvbcast.errors import StoreError
from txvbcast.node.databases.databases import Databases
from txvbcast.wire.messages import DatabaseResult
from txvbcast.wire.status import DOUBT_REMEDY

log = Logger("txvbcast.node.databases")


class ComparisonStore(Protocol):
    """The durable place for the results of comparing databases. Both methods block, and may raise ``StoreError``."""

    def read_comparisons(self) -> bytes:
        """Return the data that was last written, or empty bytes."""

    def write_comparisons(self, data: bytes) -> None:
        """Replace the data atomically."""


class _InitialRows(msgspec.Struct, frozen=True):
    """The digest of another member's initial rows, and the disk that the member had when it reported them."""

    digest: str
    disk: int


class _Saved(msgspec.Struct):
    """The stored form of this node's knowledge.

    :ivar initial_rows: the digests that differed from this node's, by the name of the manager and then by member.
    """

    results: tuple[DatabaseResult, ...] = ()
    initial_rows: dict[str, dict[int, _InitialRows]] = {}


class DatabaseDoubts:
    """One node's reasons to doubt its databases.

    :param peer_settings: returns the value that each linked member reports for a cluster-wide setting.
    """

    def __init__(
        self,
        view: ReplicaView,
        databases: Databases,
        peer_settings: Callable[[str], Mapping[int, str]],
        store: ComparisonStore,
    ) -> None:
        self._view = view
        self._results = view.database_results
        self._calls = databases.calls
        self._peer_settings = peer_settings
        self._store = store
        self._initial_rows: dict[str, dict[int, _InitialRows]] = {}
        if self._calls:
            self._load()

    def doubt(self, name: str) -> str:
        """Return why this node's database of a resource manager is in doubt, or an empty string if it is not."""
        subject, me = f"the database of resource manager {name}", self._view.node_id
        if found := self._results.differences((name,)).get(name):
            if is_undecided(found):
                return f"{subject} differs between {list_nodes(found.differing)}, and no majority shows which is right"
            if me in found.differing:
                return f"{subject} differs on node {me}"
        if others := self._with_other_initial_rows(name):
            return f"{subject} began with other rows on {list_nodes(others)} than on node {me}"
        return ""

    def refusal(self, name: str) -> str:
        """Return why a resource manager refuses transactions on this node, with the remedy, or an empty string."""
        doubt = self.doubt(name)
        return doubt and f"{doubt}, so that manager refuses transactions; {DOUBT_REMEDY}"

    def poll(self) -> None:
        """Note the members' initial rows, which they report only while they are linked."""
        for name in self._calls:
            self._with_other_initial_rows(name)

    def _with_other_initial_rows(self, name: str) -> list[int]:
        """Update and return the members that count as differing because of their initial rows."""
        results, own = self._results, name in self._calls and self._calls[name].initial_rows
        if not own or results.is_compared(name, 1):
            return []
        known = self._initial_rows.get(name, {})
        # The database of a member that is not normal may be about to be replaced by a dump.
        reported = {
            node: _InitialRows(digest, results.disk_of(node))
            for node, digest in self._peer_settings(f"{INITIAL_ROWS}.{name}").items()
            if (digest != own or node in known) and node in self._view.dispatched_table.normal
        }
        others = {node: each for node, each in (known | reported).items() if each.digest != own}
        if others != known:
            self._initial_rows[name] = others
            self.save()
        return sorted(node for node, each in others.items() if results.has_disk(node, each.disk))

    # --- across restarts ---

    def _load(self) -> None:
        try:
            saved = msgspec.json.decode(self._store.read_comparisons() or b"{}", type=_Saved)
        except (StoreError, msgspec.DecodeError, UnicodeDecodeError) as error:
            text = "cannot read the results of earlier comparisons of databases ({error}); run vbcast check-corruption"
            log.warn(text, error=error)
            return
        self._results.restore(saved.results)
        self._initial_rows = {name: each for name, each in saved.initial_rows.items() if name in self._calls}

    def save(self) -> None:
        """Store what this node knows. That blocks, but is needed only if the databases differ, and once if not."""
        saved = _Saved(self._results.take_unsaved(), self._initial_rows)
        try:
            if self._calls:
                self._store.write_comparisons(msgspec.json.encode(saved))
        except StoreError as error:
            log.warn("cannot store the comparison of databases, so a restart may forget it: {error}", error=error)
