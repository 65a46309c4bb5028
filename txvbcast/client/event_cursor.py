"""How far a follower of events has come, so that another node can go on from there.

No time of day is asked: an event that all nodes see rests on an entry of the log (``seq``) or on an epoch, and the
others are counted by the node that tells them.
"""

from __future__ import annotations

from typing import Final

import attrs
import msgspec
from msgspec.structs import replace

from txvbcast.client.effects import Event
from txvbcast.wire.client_messages import Following, Place
from txvbcast.wire.messages import Count

#: Nodes of the first release say nothing of the log.  There the clocks decide, which may differ by so much without an
#: event being lost.
CLOCKS_DIFFER_S: Final = 1.0


class EventDetails(msgspec.Struct, frozen=True):
    """What a client understands of an event, whatever else it holds."""

    id: Count
    kind: str
    time_s: float
    node_id: Count = 0
    standing: str = ""
    seq: Count = 0
    epoch: Count = 0


@attrs.define
class EventCursor:
    """That of one follower.

    :ivar place: what was told; its ``life`` is empty until the node that tells has said that it counts.
    :ivar since: where this node has begun.
    :ivar by_clock: the node that tells may tell what was told before, and only its clock says so.
    :ivar told_s: when the last event happened; until then, when the user began to follow.
    """

    place: Place = Place()
    since: Place = Place()
    by_clock: bool = False
    told_by: int = 0
    told_s: float = 0.0

    def move(self) -> Place:
        """Another node will tell, from the returned place on."""
        self.since, self.place = self.place, replace(self.place, life="")
        self.by_clock = True
        return self.since

    def on_following(self, message: Following) -> None:
        """The node goes on from there; if no node has said anything of the log before, the clocks still count."""
        self.by_clock = self.by_clock and not self.place.seq
        self.place = message.place
        if self.place.seq < self.since.seq:  # the cluster has lost the end of its log, and seqs and epochs recur
            self.since = self.place

    def on_event(self, event: Event) -> bool:
        """Whether this is news: no other node has told it."""
        facts = msgspec.convert(event.document, EventDetails)
        if self.place.life:
            self.place = replace(self.place, event=facts.id)
        if self._is_earlier(event) if self.by_clock else self._is_known(facts):
            return False
        self.by_clock = False
        self.told_by, self.told_s = event.told_by, event.time_s
        self._note(facts)
        return True

    def _is_earlier(self, event: Event) -> bool:
        overlap_s = 0.0 if event.told_by == self.told_by else CLOCKS_DIFFER_S
        return event.time_s <= self.told_s - overlap_s

    def _is_known(self, facts: EventDetails) -> bool:
        """Whether this node is behind the one before, and sees now what that one has told."""
        if facts.kind == "master_changed":
            return facts.epoch < self.since.epoch
        return 0 < facts.seq < self.since.seq

    def _note(self, facts: EventDetails) -> None:
        inactive = set(self.place.inactive)
        if facts.standing == "inactive":
            inactive.add(facts.node_id)
        elif facts.standing:
            inactive.discard(facts.node_id)
        self.place = replace(
            self.place,
            seq=max(self.place.seq, facts.seq + 1) if facts.seq else self.place.seq,
            epoch=facts.epoch + 1 if facts.kind == "master_changed" else self.place.epoch,
            inactive=tuple(sorted(inactive)),
        )
