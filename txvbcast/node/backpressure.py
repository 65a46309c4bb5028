"""Slow down a node's log while its watches are *congested*: about to lose events that the node has yet to send.

A master holds back the flights of other nodes, so that their writers wait. It keeps applying entries, because reads and
lease renewals wait for that. A follower holds back no writer. It applies entries more slowly, and lags instead.
``docs/design/reads.md`` describes the limits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from txvbcast.core.base.inputs import Input, Received
from txvbcast.core.view import ReplicaView
from txvbcast.node.pacer import PAUSE_S
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.wire.messages import Decide, Order, Propose, Standing

#: The longest wait of one flight or entry that is next in line. A node sends up to a gigabyte in that time, and a write
#: that follows two costly ones still meets the default timeout.
WAIT_S_MAX: Final = 2.0
#: A master admits flights without waiting while the held ones exceed this size. Each also counts ``MESSAGE_BYTES``.
HELD_BYTES_MAX: Final = 64 << 20
MESSAGE_BYTES: Final = 512


class Backpressure:
    """The pace at which a node with congested watches takes log entries.

    A master holds only the messages that make it append a flight. The protocol lets later messages overtake them, as
    they do while the master waits for its disk, and a node's flights keep their order.

    :param step: passes an input to the replica.
    :ivar signals: for each key-value store, a function that returns whether its watches are congested.
    :ivar held: the messages that a master holds, by their sender. The senders take turns.
    """

    def __init__(self, view: ReplicaView, clock: Clock, step: Callable[[Input], None]) -> None:
        self.signals: Sequence[Callable[[], bool]] = ()
        self.held: dict[int, deque[Propose | Decide]] = {}
        self._view = view
        self._clock = clock
        self._step = step
        self._held_bytes = 0
        self._timer: Timer | None = None
        self._admitted_s = 0.0  # or when the first message was held
        self._admitted_seq = 0  # the end of the log after the last admission
        self._window = 1  # the number of flights to admit next
        self._paused_s: float | None = None  # since when the next entry has waited
        self._committed, self._committed_s = 0, 0.0  # the master's watermark, and since when it has held up an entry
        self._change_seq = 0  # of the latest ORDER that changes a standing or the members

    def _is_congested(self) -> bool:
        for is_congested in self.signals:  # noqa: SIM110 - this runs for every entry, and a generator is slower
            if is_congested():
                return True
        return False

    # --- on a follower ---

    @property
    def is_paused(self) -> bool:
        """Whether :meth:`pauses_entry` has last returned True."""
        return self._paused_s is not None

    def pauses_entry(self) -> bool:
        """Return whether the next committed entry has to wait. If not, the caller must apply it now."""
        if self._is_congested() and self._view.master and self._view.term is None:
            now_s = self._clock.seconds()
            if self._paused_s is None:
                self._paused_s = now_s
            waited_s = max(now_s - self._paused_s, self._commit_wait_s(now_s), self._unsent_wait_s())
            if waited_s < WAIT_S_MAX and not self._lacks_change():
                return True
        self._paused_s = None
        return False

    def on_change_ordered(self, order: Order) -> None:
        """Let no entry wait until the log has this change of a standing or of the members."""
        self._change_seq = order.seq

    def _lacks_change(self) -> bool:
        """Return whether this node's log lacks an absence or another change, whose commit may need this node.

        An absence cannot wait for the watches, because its member may be paused at any moment. The master sends no
        ORDERs to a follower that is far behind, so announcements count too.
        """
        view = self._view
        absent = [k for k in view.member_ids if view.standing_of(k) is Standing.INACTIVE]
        if view.is_away:
            absent.append(view.node_id)
        return view.tail < self._change_seq or not all(map(view.is_absence_applied, absent))

    def _commit_wait_s(self, now_s: float) -> float:
        """Return how long the master's entries have not committed, perhaps because this node lags."""
        ordered, committed = self._view.master_watermarks
        if committed != self._committed or committed >= ordered:
            self._committed, self._committed_s = committed, now_s
        return now_s - self._committed_s

    def _unsent_wait_s(self) -> float:
        """Return how long this node has been unable to send small writes, such as the release of a lock.

        Its flights count towards ``limits.flights`` until its own log has them. A queue that exceeds one flight is
        taken for a batch job, which has to wait for the watches.
        """
        view = self._view
        return view.unsent_wait_s if view.unsent_bytes <= view.config.limits.flight_bytes else 0.0

    # --- on the master ---

    def holds(self, peer: int, message: Propose | Decide) -> bool:
        """Return whether a peer's message has to wait. If so, it is passed to the replica later."""
        if not (self.held or self._is_congested() and self._view.term is not None):
            return False
        if type(message) is Propose and message.flight.mode.voted:  # its DECIDE waits instead
            return False
        if self._timer is None:
            self._admitted_s, self._admitted_seq, self._window = self._clock.seconds(), 0, 1
            self._timer = self._clock.callLater(PAUSE_S, self._poll)
        self.held.setdefault(peer, deque()).append(message)
        self._held_bytes += _size(message)
        while self._held_bytes > HELD_BYTES_MAX:
            self._admit(next(iter(self.held)))
        return True

    def release(self, peer: int) -> None:
        """Pass a peer's messages to the replica now. Call this before the replica learns that their link is lost."""
        while peer in self.held:
            self._admit(peer)

    def halt(self) -> None:
        """Discard the held messages."""
        self.held.clear()
        self._held_bytes = 0
        timer, self._timer = self._timer, None
        if timer is not None and timer.active():
            timer.cancel()

    def _poll(self) -> None:
        """Admit flights once the earlier ones are applied, because only that shows what their delivery costs.

        Their number doubles while they cause no congestion, so that steady writers cannot keep the queue in use.
        """
        self._timer = self._clock.callLater(PAUSE_S, self._poll) if self.held else None
        view, now_s = self._view, self._clock.seconds()
        is_congested = self._is_congested()
        if is_congested:
            self._window = 1
        if view.term is None:
            for peer in tuple(self.held):
                self.release(peer)
        elif not (is_congested or view.applied < self._admitted_seq) or now_s >= self._admitted_s + WAIT_S_MAX:
            for _ in range(self._window):
                if not self.held:
                    break
                self._admit(next(iter(self.held)))
            self._admitted_s, self._admitted_seq, self._window = now_s, view.tail, 2 * self._window

    def _admit(self, peer: int) -> None:
        messages = self.held.pop(peer)
        message = messages.popleft()
        if messages:
            self.held[peer] = messages
        self._held_bytes -= _size(message)
        self._step(Received(peer, message))


def _size(message: Propose | Decide) -> int:
    return MESSAGE_BYTES + (sum(map(len, message.flight.items)) if isinstance(message, Propose) else 0)
