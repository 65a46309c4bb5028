"""Liveness tracking: when each peer was last heard from, whether its link works, and this node's scheduling delay.

If the periodic timer (the tick) fires very late, this node was paused or starved of CPU. The node then restarts every
peer's timeout before it suspects any of them. Smaller delays only extend those timeouts. Safety does not depend on this
module.

Recurring pauses only suspend the silence timers, or a node that runs briefly between them would never notice a failure.

After a pause of 5 s or more, or after its VM was restored from a saved state, the node recovers:

- It discards buffered datagrams.

- It considers itself absent, and goes through the return procedure.

- It abandons any candidacy.

- If it is master, it orders nothing until a QUORUM_CHECK succeeds.

- It reopens all links if the pause exceeded ``heartbeat.timeout``, because TCP retransmissions would be slow. After a
  restore, it reopens them whatever the length of the pause.
"""

from math import inf

import attrs

from txvbcast.config import HeartbeatConfig

#: Ticks per heartbeat interval. All deadlines are checked on each tick. Two is the least that notices a deadline
#: between two heartbeats, and each further tick would cost CPU time on every node.
TICKS_PER_HEARTBEAT = 2
#: A tick that is late by more than this fraction of the heartbeat timeout means that the node was paused. The other
#: members will soon mark it failed, or already have.
STOPPED_AFTER_TIMEOUTS = 0.5
#: After a stop of at least this many seconds, a node checks its standing with the cluster before it acts. A shorter
#: stop starts no recovery, because a throttled node would stop again before that had ended. The value is a rough choice
#: above the stops of a throttle, which do not depend on the heartbeat preset.
LONG_STOP_S = 5.0
#: If a stop follows another within this many heartbeat timeouts, a timer that has run through both is only suspended.
#: If each stop restarted it, a node that runs only briefly between its stops would never notice a failure.
RECURRING_TIMEOUTS = 10
#: Factor by which the remembered lateness decays on each tick. It is slow because noisy neighbours tend to persist. The
#: lateness halves in about 350 ticks, which is 9 s with the ``lan`` preset. A faster decay would forget it between two
#: bursts, and a slower one would keep delaying failovers. The value is a rough choice.
LATENESS_DECAY = 0.998
#: The time for one reopening of a link, in heartbeat timeouts. A peer that lacks a working link for longer is cut off.
#: The value is a rough choice: it must cover a dial and its handshakes, but a cut-off master is replaced only after it.
REOPEN_TIMEOUTS = 1.5


@attrs.define(eq=False)
class Liveness:
    """One node's record of its peers' liveness and its own tick delays.

    :ivar heard_s: when each peer was last heard from.
    :ivar stalled: the peers whose link has stalled, until a new one has carried a full-size packet.
    :ivar working: the peers that have a link and are not in ``stalled``.
    :ivar unlinked_s: for each other peer, when the time for reopening its link began.
    :ivar theirs_s: each peer's configured heartbeat timeout, if it has sent one.
    :ivar leeway_s: the time added to every peer's timeout to allow for this node's own scheduling delay.
    :ivar stopped_after_s: if no tick occurs by this time, the node was paused.
    :ivar is_throttled: whether the last stop was short, was detected by the node itself, and began less than a
        heartbeat timeout after the previous one.
    """

    heartbeat: HeartbeatConfig
    heard_s: dict[int, float] = attrs.field(factory=dict)
    theirs_s: dict[int, float] = attrs.field(factory=dict)
    stalled: set[int] = attrs.field(factory=set)
    working: set[int] = attrs.field(factory=set)
    unlinked_s: dict[int, float] = attrs.field(factory=dict)
    leeway_s: float = 0.0
    stopped_after_s: float = inf
    is_throttled: bool = False
    _expected_s: float = inf
    _resumed_s: float = -inf
    _previous_resumed_s: float = -inf
    _excused_s: float = 0.0

    @property
    def tick_s(self) -> float:
        """The time between two ticks."""
        return self.heartbeat.interval_s / TICKS_PER_HEARTBEAT

    def begin(self, now_s: float, peers: tuple[int, ...]) -> None:
        """Restart the failure timeouts of ``peers``, as if each had just been heard from."""
        self.heard_s = dict.fromkeys(peers, now_s)
        self.unlinked_s = {peer: now_s for peer in peers if peer not in self.working}

    def await_only(self, peers: tuple[int, ...]) -> None:
        """Stop waiting for the links of all other nodes, such as removed members."""
        self.stalled.intersection_update(peers)
        if self.unlinked_s:
            self.unlinked_s = {peer: at_s for peer, at_s in self.unlinked_s.items() if peer in peers}

    def is_late(self, now_s: float) -> bool:
        """Return whether a tick at ``now_s`` comes after the following one was due."""
        return now_s > self._expected_s + self.tick_s

    def on_tick(self, now_s: float) -> float:
        """Record that the periodic timer fired.

        Return the timer's delay in seconds if it indicates that this node was paused, and 0 otherwise.
        """
        late_s, was_stopped = max(0.0, now_s - self._expected_s), now_s > self.stopped_after_s
        self._expected_s = now_s + self.tick_s
        self.stopped_after_s = self._expected_s + STOPPED_AFTER_TIMEOUTS * self.heartbeat.timeout_s
        if was_stopped:
            self.on_stopped(now_s, late_s)
            return late_s
        self.leeway_s = max(late_s, self.leeway_s * LATENESS_DECAY)
        return 0.0

    def on_stopped(self, now_s: float, stop_s: float) -> None:
        """Restart the peers' timers after a stop of this node, but only suspend those that predate a recent stop.

        :param stop_s: the part of the stop that this node's clock has counted, and that no earlier call has covered.
        """
        ran_s = now_s - stop_s - self._resumed_s
        self._previous_resumed_s = self._resumed_s if ran_s < RECURRING_TIMEOUTS * self.heartbeat.timeout_s else -inf
        self._resumed_s, self._excused_s = now_s, max(0.0, stop_s - self.heartbeat.interval_s)
        self.is_throttled = 0 < stop_s < LONG_STOP_S and ran_s < self.heartbeat.timeout_s
        self.heard_s = {peer: self.excused(at_s) for peer, at_s in self.heard_s.items()}
        self.unlinked_s = {peer: self.excused(at_s) for peer, at_s in self.unlinked_s.items()}

    def excused(self, since_s: float) -> float:
        """Return the new start of a timer that ran during the stop that has just ended. ``-inf`` is kept."""
        excused_s = inf if since_s > self._previous_resumed_s else self._excused_s
        return max(since_s, min(since_s + excused_s, self._resumed_s))

    def on_heard(self, peer: int, now_s: float) -> None:
        """Record a frame or datagram from ``peer``."""
        if peer not in self.working and (peer not in self.unlinked_s or self.is_silent(peer, now_s)):
            self.unlinked_s[peer] = now_s  # a paused peer could not reopen its link
        self.heard_s[peer] = now_s

    def on_link_changed(self, peer: int, is_linked: bool, now_s: float) -> None:
        """Record whether there is a link to ``peer``, after that or ``stalled`` has changed."""
        if is_linked and peer not in self.stalled:
            self.working.add(peer)
            self.unlinked_s.pop(peer, None)
        else:
            self.working.discard(peer)
            self.unlinked_s.setdefault(peer, now_s)

    def silence_s(self, peer: int, now_s: float) -> float:
        """Return the time since ``peer`` was last heard from."""
        return now_s - self.heard_s.get(peer, now_s)

    @property
    def timeout_s(self) -> float:
        """The configured heartbeat timeout, extended by this node's scheduling delay."""
        return self.heartbeat.timeout_s + self.leeway_s

    def timeout_of(self, peer: int) -> float:
        """Return how long ``peer`` may be silent before it is considered failed.

        If the peer is configured with a longer timeout than this node, that value is used, because the peer then waits
        longer before it falls back from UDP to TCP.
        """
        ours_s, theirs_s = self.heartbeat.timeout_s, self.theirs_s.get(peer, 0.0)
        return (theirs_s if theirs_s > ours_s else ours_s) + self.leeway_s  # every step calls this, and max() is slow

    def is_silent(self, peer: int, now_s: float) -> bool:
        """Return whether ``peer`` has not been heard from within its timeout."""
        return self.silence_s(peer, now_s) > self.timeout_of(peer)

    def cut_off_s(self, peer: int) -> float:
        """Return when the time for reopening the link to ``peer`` ends, which is never if the link works."""
        return self.unlinked_s.get(peer, inf) + REOPEN_TIMEOUTS * self.timeout_of(peer)

    def is_cut_off(self, peer: int, now_s: float) -> bool:
        """Return whether ``peer`` has had no working link for longer than it takes to reopen one."""
        return peer in self.unlinked_s and now_s > self.cut_off_s(peer)

    def has_link_fault(self, peer: int, now_s: float) -> bool:
        """Return whether ``peer`` is cut off although it is heard from."""
        return self.is_cut_off(peer, now_s) and not self.is_silent(peer, now_s)

    def is_lost(self, peer: int, now_s: float) -> bool:
        """Return whether ``peer`` is silent or cut off."""
        return self.is_silent(peer, now_s) or self.is_cut_off(peer, now_s)

    def is_reachable(self, peer: int, now_s: float) -> bool:
        """Return whether ``peer`` has a working link now, and is not silent."""
        return peer in self.working and not self.is_silent(peer, now_s)
