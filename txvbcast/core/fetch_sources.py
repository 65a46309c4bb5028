"""Choose the member from which a follower fetches the entries that it lacks."""

from __future__ import annotations

import attrs

from txvbcast.core.catchup import WINDOW_ENTRIES, source_retries
from txvbcast.core.context import ReplicaContext
from txvbcast.core.inputs import SnapshotChunkStored
from txvbcast.errors import StoreError
from txvbcast.wire.messages import Lag

#: A follower that lacks more entries than this fetches them from another follower, to spare the master.
SPARED_ENTRIES = 4 * WINDOW_ENTRIES


@attrs.define(eq=False)
class FetchSources:
    """A follower's knowledge of the members that could serve its fetches.

    :ivar lags: the members' lags from the latest heartbeat that had them.
    :ivar avoided: members that have rejected a request or sent a corrupt snapshot since the last complete transfer.
    :ivar unusable: members that have sent a snapshot that this node cannot use, since the last complete transfer.
    :ivar latest: the member that has served this catch-up so far, and therefore retains the following entries, or 0.
    :ivar retries: how many more requests to that member may time out before another member's snapshot is accepted.
    :ivar serving_master: the latest member that has served this catch-up while it was master, or 0.
    :ivar snapshot_retries: the retries that this catch-up's snapshot had at its last chunk, or 0.
    """

    context: ReplicaContext
    lags: tuple[Lag, ...] | None = None
    avoided: set[int] = attrs.field(factory=set)
    unusable: set[int] = attrs.field(factory=set)
    latest: int = 0
    retries: int = 0
    serving_master: int = 0
    snapshot_retries: int = 0

    def choose(self, master: int, missing: int) -> int:
        """Return the member from which to fetch ``missing`` entries: for many, a follower that is current.

        Its link may still be opening, as all links are after a long pause.
        """
        if missing <= SPARED_ENTRIES and master not in self.avoided:
            return master
        links, excluded = self.context.links, self.avoided | {master}
        behind = {lag.node_id for lag in self.lags or () if lag.entries is None or lag.entries > SPARED_ENTRIES}
        if master in self.avoided:
            return max(links.keys() - excluded, key=lambda k: (k not in behind, k), default=master)
        current = {*links, *self.context.others} - excluded - behind
        return max(current, key=lambda k: (k in links, k), default=master)

    def avoid(self, source: int) -> bool:
        """Stop fetching entries from member ``source``.

        If no other member is left, all members become eligible again and False is returned.
        """
        self.avoided.add(source)
        if self.context.links.keys() <= self.avoided:
            self.avoided.clear()
        return bool(self.avoided)

    def check_usable(self, source: int, event: SnapshotChunkStored) -> None:
        """Record if member ``source`` has sent an intact snapshot that this node cannot use.

        :raises StoreError: all other members have done so.
        """
        if event.unusable:
            self.unusable.add(source)
            if self.unusable.issuperset(self.context.others):
                raise StoreError(f"{event.unusable}; no other member has a usable snapshot")

    def on_response(self, source: int, master: int) -> None:
        """Record that member ``source`` has sent entries or a snapshot chunk."""
        if source == master:
            self.serving_master = source

    def on_served(self, source: int) -> None:
        """Record that member ``source`` has delivered entries or a whole snapshot."""
        self.latest = source
        self.retries = max(1, self.snapshot_retries) if source == self.serving_master else source_retries(self.context)

    def release(self, source: int) -> None:
        """Stop relying on member ``source`` for the entries that the others have dropped."""
        if source == self.latest:
            self.latest = self.retries = self.serving_master = self.snapshot_retries = 0
