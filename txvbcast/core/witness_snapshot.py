"""A witness keeps the log and performs nothing, so it cannot say what that has led to.

It may drop the log only below a state that it holds: if every other disk with that part were lost, it would be the last
to know it.  So it keeps the latest state of another member, as a file that it never looks into.
"""

from __future__ import annotations

from math import inf

import attrs

from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.effects import ReceiveSnapshotChunk, RetainSnapshot
from txvbcast.core.follower import Follower
from txvbcast.core.inputs import SnapshotChunkStored
from txvbcast.core.journal import Journal
from txvbcast.wire.messages import FetchSnapshot, SnapshotChunk

#: After so many heartbeat timeouts without an answer another member is asked.
PATIENCE_TIMEOUTS = 10


@attrs.define(eq=False)
class WitnessSnapshots:
    """A copy of another member's state, on its way to this node's disk.

    :ivar is_wanted: the log has grown since the last one.
    :ivar source: whose; name, offset: which one, and how much of it is here; asked_s: when a piece was asked for last.
    """

    context: ReplicaContext
    journal: Journal
    following: Follower
    is_wanted: bool = False
    source: int = 0
    name: str = ""
    offset: int = 0
    asked_s: float = -inf

    def want(self) -> None:
        """It is time for another one."""
        self.is_wanted = True

    def on_tick(self) -> None:
        """Ask for one, or for the rest, of another member if the last one does not answer."""
        patience_s = PATIENCE_TIMEOUTS * self.context.config.heartbeat.timeout_s
        if not self.is_wanted or self._is_busy or self.context.now_s - self.asked_s < patience_s:
            return
        links = sorted(self.context.links)
        if links:
            self.source = next((peer for peer in links if peer > self.source), links[0])
            self.name, self.offset = "", 0
            self._ask()

    @property
    def _is_busy(self) -> bool:
        """Whether this node gets the log itself, or has none of a present master."""
        return self.following.transfer is not None or not self.following.adopted

    def _ask(self) -> None:
        self.asked_s = self.context.now_s
        self.context.send(
            self.source, FetchSnapshot(self.journal.promised, self.journal.log_epoch, self.name, self.offset)
        )

    def on_piece(self, peer: int, piece: SnapshotChunk) -> bool:
        """A part of a state has come; False if it was not asked for here."""
        if not self.is_wanted or peer != self.source or self._is_busy:
            return False
        if piece.name != self.name and not piece.offset:
            self.name, self.offset = piece.name, 0
        is_next = (piece.name, piece.offset) == (self.name, self.offset)
        # The log may be dropped up to the present snapshot at any moment, so an older one would leave a gap.
        if is_next and max(self.journal.begin, self.journal.snapshot_seq) <= piece.seq <= self.journal.applied:
            self.offset += len(piece.data)
            self.context.out.append(ReceiveSnapshotChunk(piece))
        return True

    def on_taken(self, event: SnapshotChunkStored) -> bool:
        """A piece is on disk, or all of it; False if it is not from here."""
        if not self.is_wanted or event.name != self.name or self._is_busy:
            return False
        if event.is_corrupt:
            self.name, self.offset = "", 0  # on_tick turns to the next member, as after silence
        elif event.state is None:
            self._ask()
        else:
            self.context.reach(CoverageProbe.STATE_COPIED)
            self.is_wanted, self.name, self.offset = False, "", 0
            self.context.out.append(RetainSnapshot())
        return True
