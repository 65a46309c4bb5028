"""Choose the member from which a follower fetches the entries that it lacks."""

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.inputs import SnapshotChunkStored
from txvbcast.core.base.journal import BOOTSTRAP_SEQ, Journal
from txvbcast.core.queue.catchup import REASON_CHARS_MAX, WINDOW_ENTRIES, Transfer
from txvbcast.errors import StoreError
from txvbcast.wire.messages import Lag

#: A follower that lacks more entries than this fetches them from another follower, to spare the master. A few windows
#: cost the master little, and only the master is certain to have the latest entries.
SPARED_ENTRIES = 4 * WINDOW_ENTRIES
#: A silent follower is awaited for at least this long if another source would cost a snapshot. It may only be paused,
#: and starting over can take far longer than the pause. But writes wait as well if the quorum needs this node. The
#: value is a rough choice: it equals the pauses of the ``repeated`` benchmark, and is in seconds because a hypervisor's
#: pauses do not depend on the heartbeat preset.
SOURCE_PAUSE_S = 2.5
#: The source of a snapshot that has taken longer is awaited for as long again, up to this many heartbeat timeouts. The
#: limit is a rough choice for the longest time that a dead source may delay a catch-up.
SPENT_TIMEOUTS_MAX = 10


@attrs.define(eq=False)
class FetchSources:
    """A follower's knowledge of the members that could serve its fetches.

    :ivar lags: the members' lags from the latest heartbeat that had them.
    :ivar avoided: members that have rejected a request or sent a corrupt snapshot since the last complete transfer.
    :ivar unusable: members that have sent a snapshot that this node cannot use, since the last complete transfer.
    :ivar refusals: why members have no usable data for this node, since it last received any.
    :ivar latest: the member that has served this catch-up so far, and therefore retains the following entries, or 0.
    :ivar was_master: whether that member has served it as master.
    :ivar spent_s: the time that its snapshot has taken, rounded down to heartbeat timeouts.
    """

    context: ReplicaContext
    journal: Journal
    lags: tuple[Lag, ...] | None = None
    avoided: set[int] = attrs.field(factory=set)
    unusable: set[int] = attrs.field(factory=set)
    refusals: dict[int, str] = attrs.field(factory=dict)
    latest: int = 0
    was_master: bool = False
    spent_s: float = 0.0

    @property
    def unsuitable(self) -> set[int]:
        """The members that may be witnesses, if this node may need initial rows, which a witness may lack."""
        if not self.journal.copies_need_snapshot or self.journal.tail > BOOTSTRAP_SEQ:
            return set()
        links = self.context.links
        return {k for k in (*links, *self.context.others) if k not in links or links[k].witness}

    def choose(self, master: int, missing: int) -> int:
        """Return the member from which to fetch ``missing`` entries: for many, a follower that is current.

        Its link may still be opening, as all links are after a long pause.
        """
        if missing <= SPARED_ENTRIES and master not in self.avoided:
            return master
        links, excluded = self.context.links, self.avoided | self.unsuitable | {master}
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
        if self.context.links.keys() - self.unsuitable <= self.avoided:
            self.avoided.clear()
        return bool(self.avoided)

    def on_refused(self, source: int, reason: str) -> None:
        """Record why member ``source`` has the log, but does not send the requested data."""
        self.refusals[source] = reason[:REASON_CHARS_MAX]

    def check_usable(self, source: int, event: SnapshotChunkStored) -> None:
        """Record if member ``source`` has sent an intact snapshot that this node cannot use.

        :raises StoreError: all other members have done so.
        """
        if event.unusable:
            self.unusable.add(source)
            if self.unusable.issuperset(self.context.others):
                raise StoreError(f"{event.unusable}; no other member has a usable snapshot")

    def on_served(self, source: int, master: int, snapshot_s: float | None = None) -> None:
        """Rely on member ``source``, which has delivered entries or a snapshot chunk.

        :param snapshot_s: for a chunk, the time that its snapshot has taken so far.
        """
        self.refusals.clear()
        if source != self.latest:
            self.latest, self.was_master, self.spent_s = source, False, 0.0
        self.was_master |= source == master
        if snapshot_s is not None:
            timeout_s = self.context.config.heartbeat.timeout_s
            self.spent_s = snapshot_s // timeout_s * timeout_s
        elif not self.was_master:
            self.spent_s = 0.0  # the pause that a follower is always allowed suffices for its entries

    def is_awaited(self, transfer: Transfer, timeout_s: float) -> bool:
        """Return whether the source of ``transfer`` is worth a snapshot, and its silence is within the deadline.

        After the first timeout, it may be silent for as long as starting over would take. A silent master or former
        master gets no ``SOURCE_PAUSE_S``, which would delay the next master's commits.
        """
        least_s = timeout_s if self.was_master and not transfer.was_refused else max(timeout_s, SOURCE_PAUSE_S)
        deadline_s = timeout_s + max(least_s, min(self.spent_s, SPENT_TIMEOUTS_MAX * timeout_s))
        return transfer.is_tied and transfer.source == self.latest and transfer.silent_s <= deadline_s

    def on_caught_up(self) -> None:
        """Forget the source and the refusals, because this node lacks no entry, even if no fetch has succeeded."""
        self.latest = 0
        self.refusals.clear()

    def release(self, source: int) -> None:
        """Stop preferring member ``source``, which was sending a snapshot or retaining compacted entries."""
        if source == self.latest:
            self.latest = 0
