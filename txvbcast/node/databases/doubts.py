"""Decide whether this node's databases are in doubt.

A database is in doubt if a corruption check has blamed it, if the members' databases differ without a majority, or if
they began with different rows and no check has confirmed it since. Its manager then refuses every vote.

The master repeats the check when a member returns that could decide a difference, and when a compared member is removed
or has a new disk. It also runs one if the databases began with different rows and have had transactions, as after an
upgrade.

A node that is blamed, but not outvoted in the latest check, refuses its votes on that manager's transactions until the
next one. That happens for a moment after a blamed member's return.
"""

from collections.abc import Callable, Mapping

from txvbcast.config.shared import INITIAL_ROWS
from txvbcast.core.replication.check_report import is_undecided, list_nodes
from txvbcast.core.view import ReplicaView
from txvbcast.node.databases.doubt_record import DoubtRecord, ReportedRows
from txvbcast.node.databases.hosts import NodeManagers
from txvbcast.wire.status import DOUBT_REMEDY


class DatabaseDoubts:
    """One node's reasons to doubt its databases.

    :param peer_settings: returns the value that each linked member reports for a cluster-wide setting.
    """

    def __init__(
        self,
        view: ReplicaView,
        managers: NodeManagers,
        peer_settings: Callable[[str], Mapping[int, str]],
        record: DoubtRecord,
    ) -> None:
        self._view = view
        self._results = view.database_results
        self._managers = managers
        self._calls = managers.databases.calls
        self._peer_settings = peer_settings
        self._record = record
        self._results.restore(record.saved.results if self._calls else ())

    def doubt(self, name: str) -> str:
        """Return why this node's database of a resource manager is in doubt, or an empty string if it is not."""
        subject, me = f"the database of resource manager {name}", self._view.node_id
        if found := self._results.differences((name,)).get(name):
            if is_undecided(found):
                return f"{subject} differs between {list_nodes(found.differing)}, and no majority shows which is right"
            if me in found.differing:
                return f"{subject} differs on node {me}"
        if (others := self._with_other_initial_rows(name)) and not self._is_confirmed(name):
            return f"{subject} began with other rows on {list_nodes(others)} than on node {me}"
        return ""

    def refusal(self, name: str) -> str:
        """Return why a resource manager refuses transactions on this node, with the remedy, or an empty string."""
        doubt = self.doubt(name)
        return doubt and f"{doubt}, so that manager refuses transactions; {DOUBT_REMEDY}"

    def poll(self) -> None:
        """Note the members' initial rows, which they report only while they are linked, and the undecided databases."""
        for name in self._calls:
            self._with_other_initial_rows(name)
        doubted = [name for name in self._calls if self.doubt(name)]
        blamed = {name for name, found in self._results.differences(doubted).items() if not is_undecided(found)}
        self._record.update(undecided=tuple(name for name in doubted if name not in blamed))

    def save_results(self) -> None:
        """Store the results of comparing the databases."""
        results = self._results.take_unsaved()
        if self._calls:
            self._record.update(results=results)

    # --- initial rows ---

    def awaiting_check(self) -> frozenset[tuple[int, int]]:
        """Return each normal member with the seq of its return, if a check may end a doubt about initial rows.

        Before any transaction, the databases still differ as their digests do, and only an operator can tell which is
        right. Afterwards they may have become equal.
        """
        held, table = self._managers.held_at_start, self._view.dispatched_table
        is_useful = any(
            self._with_other_initial_rows(name) and (held[name] or self._is_confirmed(name)) for name in self._calls
        )
        return frozenset((node, table[node].since) for node in table.normal) if is_useful else frozenset()

    def _is_confirmed(self, name: str) -> bool:
        """Return whether a check has found the database equal to a majority's. The others may wait for a copy."""
        confirmed = self._record.saved.confirmed
        if name not in confirmed and self._view.node_id in self._results.equal_majority(name):
            self._record.update(confirmed=confirmed | {name})
        return name in self._record.saved.confirmed

    def _with_other_initial_rows(self, name: str) -> list[int]:
        """Update and return the members that began with other rows, unless a check has compared all members."""
        results, own = self._results, name in self._calls and self._calls[name].initial_rows
        if not own or results.is_compared(name, 1):
            return []
        known = self._record.saved.initial_rows.get(name, {})
        # The database of a member that is not normal may be about to be replaced by a dump.
        reported = {
            node: ReportedRows(digest, results.disk_of(node))
            for node, digest in self._peer_settings(f"{INITIAL_ROWS}.{name}").items()
            if (digest != own or node in known) and node in self._view.dispatched_table.normal
        }
        others = {node: each for node, each in (known | reported).items() if each.digest != own}
        if others != known:
            self._record.update(initial_rows=self._record.saved.initial_rows | {name: others})
        return sorted(node for node, each in others.items() if results.has_disk(node, each.disk))
