"""Detect a slow disk, late timers and slow links, for the log, ``vbcast doctor`` and a starved master's handover.

Slowness is a condition that lasts or recurs. A single pause or stall, however long, is reported elsewhere.
"""

import itertools
import math
import statistics
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import attrs
from twisted.logger import Logger

from txvbcast.core.base.inputs import Slowness
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.runtime.histogram import Histogram
from txvbcast.runtime.sleeper import Sleeper, Wakeup
from txvbcast.wire.status import LinkSlowness, SlownessStatus

if TYPE_CHECKING:  # the doctor does not load the replica
    from txvbcast.core.view import ReplicaView
    from txvbcast.node.link_monitor import LinkSample

log = Logger()

#: The mean interval between samples. It varies, because a fixed one can fall into step with a CPU throttle.
SAMPLE_INTERVAL_S: Final = 0.25
#: Samples are kept for the window. If there are few, as on an idle disk, the latest are kept for longer.
WINDOW_S: Final = 10.0
KEPT_SAMPLES, KEPT_S = 12, 60.0
#: Slowness needs this many samples above a limit. Without the longest, they must cover this part of the sampled time.
SLOW_SAMPLES_MIN, SLOW_FRACTION_MIN = 3, 0.25

#: The limits for a synced write, and for the lateness of a timer.
SYNC_S_MAX, LATE_S_MAX = 0.05, 0.015
#: The limit for a round trip is a part of the heartbeat timeout, but allows for TCP's delayed acknowledgements.
ROUND_TRIP_TIMEOUTS, ROUND_TRIP_S_MIN = 0.25, 0.1
#: The limit for the fraction of packets that are lost, and the size by which their number is estimated.
LOSS_FRACTION_MAX, PACKET_BYTES = 0.01, 1448
#: A single retransmission counts only among fewer packets than this. TCP also sends one if a peer is slow to read.
QUIET_PACKETS: Final = 4
#: If the process seems to have computed for this part of an interval, its own work may have delayed the timer. A
#: guest's CPU clock also counts the time that its hypervisor withholds, so the sleeper is sampled instead.
COMPUTING_FRACTION: Final = 0.35
#: The time after a pause in which a node catches up, and takes no samples. A pause is a timer that is this late.
RECOVERY_S: Final = 2.0

#: A node is starved once half of its timers are later than this. The limit is twice ``LATE_S_MAX``, so that followers
#: under the same throttle report their shortage before the master counts as starved. All three values are rough
#: choices, and describe the machine, so they do not depend on the heartbeat preset.
STARVED_LATE_S = 0.03
#: The shortage must last this long, which is about 20 samples. A shorter burst is not worth a handover, but clients are
#: slow for the whole time.
STARVED_AFTER_S = 5.0
#: A shortage ends after this long without a late timer. That is about six samples, because some timers fire between the
#: stops of a throttle and are punctual.
STARVED_GAP_S = 1.5
#: A timer that is later than this counts towards severe starvation; see :mod:`txvbcast.node.absence.shedding`.
SEVERE_LATE_S = 0.1
#: After a start or a pause, a node samples for this long before it reports to the protocol.
REPORT_AFTER_S: Final = 2.0

#: A symptom is logged once it has lasted this long, and again after the interval at the earliest.
LOG_AFTER_S, LOG_INTERVAL_S = 2.0, 300.0

_GOLDEN_RATIO: Final = (1 + math.sqrt(5)) / 2

SymptomKind = Literal["disk", "cpu", "round_trips", "retransmissions"]


class Symptom(NamedTuple):
    """One sign of slowness.

    :ivar peer: the other end of the link, or None for the disk and the CPU.
    """

    kind: SymptomKind
    peer: int | None
    text: str


def symptoms(status: SlownessStatus) -> Iterator[Symptom]:
    """Describe each measurement that a node reports as slow."""
    if sync_ms := status["sync_ms"]:
        yield Symptom("disk", None, f"the disk is slow: recent synced writes took about {sync_ms} ms")
    if late_ms := status["late_ms"]:
        yield Symptom("cpu", None, f"this node is short of CPU: recent timer ticks were about {late_ms} ms late")
    for link in status["links"]:
        peer = link["node_id"]
        if round_trip_ms := link["round_trip_ms"]:
            text = f"the link to node {peer} is slow: recent round trips took about {round_trip_ms} ms"
            yield Symptom("round_trips", peer, text)
        if count := link["retransmissions"]:
            text = f"the link to node {peer} is losing packets: about {count} recent retransmissions"
            yield Symptom("retransmissions", peer, text)


def _sample_delays_s() -> Iterator[float]:
    return (SAMPLE_INTERVAL_S * (0.5 + ticks * _GOLDEN_RATIO % 1) for ticks in itertools.count(1))


class _Sample(NamedTuple):
    at_s: float
    covered_s: float
    value: float


class _Series:
    """The recent samples of one measurement."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque()

    def add(self, now_s: float, covered_s: float, value: float) -> None:
        self._samples.append(_Sample(now_s, covered_s, value))

    def excesses(self, now_s: float, limit: float) -> list[float]:
        """Forget old samples, and return the values above ``limit`` if they amount to slowness."""
        samples = self._samples
        while samples and now_s - samples[0].at_s > (WINDOW_S if len(samples) > KEPT_SAMPLES else KEPT_S):
            samples.popleft()
        slow = [each for each in samples if each.value > limit]
        if len(slow) < SLOW_SAMPLES_MIN:
            return []
        slow_s = sum(each.covered_s for each in slow) - max(each.covered_s for each in slow)
        is_slow = slow_s >= SLOW_FRACTION_MIN * sum(each.covered_s for each in samples)
        return [each.value for each in slow] if is_slow else []

    def slow_ms(self, now_s: float, limit_s: float) -> int:
        """Return the median of the :meth:`excesses` in milliseconds, or 0 if there are none."""
        return round(1000 * statistics.median(self.excesses(now_s, limit_s) or [0]))


class _Shortage:
    """The latest period in which timers were severely late again and again. A long delay counts only as one timer."""

    def __init__(self) -> None:
        self._samples: deque[Wakeup] = deque()
        self._began_s = self._late_at_s = -math.inf

    def add(self, wakeup: Wakeup) -> None:
        is_late = wakeup.late_s > STARVED_LATE_S
        if wakeup.at_s - wakeup.overdue_s - self._late_at_s > STARVED_GAP_S or wakeup.overdue_s > RECOVERY_S:
            self._began_s = wakeup.at_s
            if not is_late:
                self._samples.clear()
                return
        self._samples.append(wakeup)
        while wakeup.at_s - self._samples[0].at_s > STARVED_AFTER_S:
            self._samples.popleft()
        if is_late:
            self._late_at_s = wakeup.at_s

    def is_throttle(self, now_s: float) -> bool:
        """Return whether the latest samples show a throttle, however recently it began."""
        return _shows_throttle([each for each in self._samples if each.at_s > self._began_s], now_s)

    def starved_ms(self, now_s: float) -> int:
        """Return the median delay in milliseconds if the node is starved, or else 0."""
        if now_s - self._late_at_s > STARVED_GAP_S or self._late_at_s - self._began_s < STARVED_AFTER_S:
            return 0
        median_s = statistics.median_low(each.late_s for each in self._samples)
        return round(1000 * median_s) if min(median_s, self._samples[-1].late_s) > STARVED_LATE_S else 0


def _shows_throttle(sleeps: Sequence[Wakeup], now_s: float) -> bool:
    """Return whether the sleeper has seen severe stops of the machine up to ``now_s``, but no pause."""
    if not sleeps or max(now_s - sleeps[-1].at_s, *(each.overdue_s for each in sleeps)) > RECOVERY_S:
        return False
    return statistics.median_low(each.late_s for each in sleeps) > STARVED_LATE_S


@attrs.define
class _LinkSeries:
    """The recent samples of one link, and its counters at the latest."""

    counters: LinkSample
    sampled_s: float
    round_trips: _Series = attrs.field(factory=_Series)
    losses: _Series = attrs.field(factory=_Series)

    def add(self, now_s: float, counters: LinkSample) -> None:
        before, covered_s = self.counters, now_s - self.sampled_s
        if counters.received == before.received:
            return  # the whole pause of a peer becomes one sample
        self.counters, self.sampled_s = counters, now_s
        moved_bytes = counters.received - before.received + counters.acknowledged - before.acknowledged
        packets, lost = counters.sent - before.sent + moved_bytes / PACKET_BYTES, counters.losses - before.losses
        self.round_trips.add(now_s, covered_s, counters.round_trip_s)
        is_lossy = lost > LOSS_FRACTION_MAX * packets and (lost > 1 or packets < QUIET_PACKETS)
        self.losses.add(now_s, covered_s, lost if is_lossy else 0)


class SlownessMonitor:
    """A timer that samples its own lateness, the store's writes and the links, and warns of slowness.

    :param writes: the durations of the store's writes.
    :param sample_link: returns the counters of the link to a peer, or None if there is no link.
    :param cpu_s: returns the CPU time of the whole process, because any of its threads can hold the GIL.
    :param sleeper: runs only while timers are late, so that it costs an idle node nothing.
    :param report: passes the measurements to the protocol, or None while there are too few.
    """

    def __init__(
        self,
        view: ReplicaView,
        writes: Histogram,
        sample_link: Callable[[int], LinkSample | None],
        clock: Clock,
        cpu_s: Callable[[], float],
        sleeper: Sleeper,
        report: Callable[[Slowness | None], None] = lambda measured: None,
    ) -> None:
        self._view = view
        self._writes = writes
        self._sample_link = sample_link
        self._clock = clock
        self._cpu_s = cpu_s
        self._sleeper, self._sleep_until_s = sleeper, -math.inf
        self._report = report
        self._shortage, self._starved_ms = _Shortage(), 0
        self._timer: Timer | None = None
        self._delays_s = _sample_delays_s()
        self._recovered_s = -math.inf
        self._write_count, self._write_sum_s = 0, 0.0
        self._syncs, self._lateness = _Series(), _Series()
        self._links: dict[int, _LinkSeries] = {}
        self._checked_s = 0.0
        self._present: set[tuple[SymptomKind, int | None]] = set()
        self._logged_s: dict[tuple[SymptomKind, int | None], float] = {}
        #: Called with each timer's delay for lack of CPU, and with whether the node is starved.
        self.on_sample: Callable[[float, bool], None] = lambda late_s, is_starved: None

    def start(self) -> None:
        """Start sampling, after the same delay as after a pause."""
        self._recovered_s = self._checked_s = self._clock.seconds() + RECOVERY_S
        self._schedule()

    def stop(self) -> None:
        """Stop sampling, and withdraw the last report."""
        self._report(None)
        self._sleeper.stop()
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def to_json(self) -> SlownessStatus:
        """Return the ``slowness`` object of the node's status."""
        now_s = self._clock.seconds()
        late_ms = self._lateness.slow_ms(now_s, LATE_S_MAX)
        # A stop of this node also lengthens a write or round trip. On average, a timer waits for half of a stop.
        stop_s = 2 * late_ms / 1000
        round_trip_s = max(ROUND_TRIP_S_MIN, ROUND_TRIP_TIMEOUTS * self._view.config.heartbeat.timeout_s)
        return {
            "sync_ms": self._syncs.slow_ms(now_s, SYNC_S_MAX + stop_s),
            "late_ms": late_ms,
            "links": [self._link_to_json(peer, now_s, round_trip_s + stop_s) for peer in self._peers()],
        }

    def _link_to_json(self, peer: int, now_s: float, round_trip_s_max: float) -> LinkSlowness:
        link = self._links.get(peer)
        return {
            "node_id": peer,
            "round_trip_ms": link.round_trips.slow_ms(now_s, round_trip_s_max) if link else 0,
            "retransmissions": round(sum(link.losses.excesses(now_s, 0))) if link else 0,
        }

    def _peers(self) -> list[int]:
        return [each for each in self._view.member_ids if each != self._view.node_id]

    def _schedule(self) -> None:
        delay_s = next(self._delays_s)
        self._timer = self._clock.callLater(delay_s, self._on_tick, self._clock.seconds(), delay_s, self._cpu_s())

    def _on_tick(self, set_s: float, delay_s: float, cpu_when_set_s: float) -> None:
        now_s = self._clock.seconds()
        elapsed_s = now_s - set_s
        was_busy = self._cpu_s() - cpu_when_set_s >= COMPUTING_FRACTION * elapsed_s
        self._schedule()
        sync_s = self._take_mean_sync_s()
        overdue_s = elapsed_s - delay_s
        tick = Wakeup(now_s, elapsed_s, overdue_s, 0.0 if was_busy else overdue_s)
        wakeups = self._take_wakeups(tick, was_busy)
        if now_s < self._recovered_s:
            return
        for each in wakeups:
            if each.overdue_s > RECOVERY_S:
                self._recovered_s = each.at_s + RECOVERY_S
            self._lateness.add(each.at_s, each.elapsed_s, each.late_s)
            self._shortage.add(each)
        was_starved, self._starved_ms = self._starved_ms > 0, self._shortage.starved_ms(now_s)
        if sync_s is not None:
            self._syncs.add(now_s, max(elapsed_s, sync_s), sync_s)
        self._sample_links(now_s)
        for late_s in self._timer_delays_s(tick, wakeups):
            self.on_sample(late_s, self._starved_ms > 0)
        is_due = now_s - self._checked_s >= LOG_AFTER_S
        # If all nodes are throttled at once, the followers must report that before the master counts as starved.
        if is_due or was_starved or any(each.late_s > LATE_S_MAX for each in wakeups):
            status = self.to_json()
            self._report(self._summary(status) if now_s >= self._recovered_s + REPORT_AFTER_S else None)
            if is_due:
                self._warn(now_s, status)

    def _take_wakeups(self, tick: Wakeup, was_busy: bool) -> Sequence[Wakeup]:
        """Return the samples up to ``tick``: itself, or the sleeper's if the reactor's work may have delayed it."""
        sleeps = [self._sleeper.wakeups.popleft() for _ in range(len(self._sleeper.wakeups))]
        was_sleeping = tick.at_s - tick.elapsed_s < self._sleep_until_s
        if tick.overdue_s > LATE_S_MAX:
            self._sleep_until_s = tick.at_s + WINDOW_S
            self._sleeper.start(_sample_delays_s())
        elif tick.at_s >= self._sleep_until_s:
            self._sleeper.stop()
        if tick.overdue_s > RECOVERY_S:  # a throttle can stretch one reactor turn to the length of a pause
            return sleeps if _shows_throttle(sleeps, tick.at_s) else [tick]
        return sleeps if was_busy and was_sleeping else [tick]

    def _timer_delays_s(self, tick: Wakeup, wakeups: Sequence[Wakeup]) -> list[float]:
        """Return the delays of the timers up to ``tick`` that a lack of CPU has caused.

        The sleeper waits for one stop of a throttle, but a timer waits for all the stops in a reactor turn. That delay
        counts once for each long stop. If it is as long as a pause, it counts for each timer that was missed.
        """
        if not (_shows_throttle(wakeups, tick.at_s) or self._shortage.is_throttle(tick.at_s)):
            return [each.late_s for each in wakeups]
        count = sum(each.late_s > SEVERE_LATE_S or tick.overdue_s > RECOVERY_S for each in wakeups)
        return [tick.overdue_s] * max(1, count)

    def _summary(self, status: SlownessStatus) -> Slowness:
        return Slowness(
            cpu=status["late_ms"] > 0,
            disk=status["sync_ms"] > 0,
            slow_links=frozenset(link["node_id"] for link in status["links"] if link["round_trip_ms"]),
            lossy_links=frozenset(link["node_id"] for link in status["links"] if link["retransmissions"]),
            starved_ms=self._starved_ms,
        )

    def _take_mean_sync_s(self) -> float | None:
        """Return the mean duration of the writes since the previous call, or None if there were none."""
        count, sum_s = self._writes.count - self._write_count, self._writes.sum_s - self._write_sum_s
        self._write_count += count
        self._write_sum_s += sum_s
        return sum_s / count if count else None

    def _sample_links(self, now_s: float) -> None:
        before, self._links = self._links, {}
        for peer in self._peers():
            link, counters = before.get(peer), self._sample_link(peer)
            if counters is None:
                continue
            if link is None or counters.received < link.counters.received:  # a new connection
                link = _LinkSeries(counters, now_s)
            link.add(now_s, counters)
            self._links[peer] = link

    def _warn(self, now_s: float, status: SlownessStatus) -> None:
        found = {(each.kind, each.peer): each.text for each in symptoms(status)}
        self._logged_s = {key: at_s for key, at_s in self._logged_s.items() if now_s - at_s < LOG_INTERVAL_S}
        for key, text in found.items():
            if key in self._present and key not in self._logged_s:
                self._logged_s[key] = now_s
                log.warn("{symptom}; see vbcast doctor", symptom=text)
        self._present, self._checked_s = set(found), now_s
