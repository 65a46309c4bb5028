"""``GET /metrics``: the figures of a node for Prometheus, read from it whenever somebody asks."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain
from typing import Any, Final, Protocol

import attrs
from prometheus_client import CollectorRegistry, GCCollector, Metric, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from txvbcast.config import EVENT_KINDS
from txvbcast.core import epochs
from txvbcast.node.metrics import BOUNDS_S, NodeMetrics
from txvbcast.wire.messages import Standing

#: So many are written in one go: that takes less than half a millisecond.
SAMPLES: Final = 100
#: The last line of a page in the form of OpenMetrics.
_END: Final = b"# EOF\n"

#: A node's own states, as ``docs/design/state-machines.md`` has them.
_STATES: Final = ("normal", "leaving", "inactive", "returning", "catching_up")
_STANDINGS: Final = tuple(standing.value for standing in Standing)
_BOUNDS: Final = (*map(str, BOUNDS_S), "+Inf")


class MetricsSource(Protocol):
    """What is asked: the driver has it."""

    @property
    def figures(self) -> NodeMetrics:
        """What it counts of its work."""

    def status(self) -> dict[str, Any]:
        """The document behind ``GET /v1/status``."""


@attrs.frozen
class MetricsSample:
    """A node at one moment."""

    status: Mapping[str, Any]
    figures: NodeMetrics


#: A value, and those of the labels before it; None: there is none now.
Sample = tuple[Any, ...]


@attrs.frozen
class MetricSpec:
    """A metric.

    :ivar name: as Prometheus has it, with unit and ``_total``; told: what it says, for people.
    :ivar read: its samples: for each the values of the labels, then its own.
    """

    name: str
    told: str
    labels: tuple[str, ...]
    read: Callable[[MetricsSample], Iterable[Sample]]

    @property
    def kind(self) -> str:
        """``counter`` or ``gauge``."""
        return "counter" if self.name.endswith("_total") else "gauge"

    def family(self, reading: MetricsSample) -> Metric:
        """It and its samples."""
        make = CounterMetricFamily if self.kind == "counter" else GaugeMetricFamily
        family = make(self.name, self.told, labels=self.labels)
        for *labels, value in self.read(reading):
            if value is not None:
                family.add_metric([str(label) for label in labels], value)
        return family


@attrs.frozen
class LatencyMetric:
    """The one histogram: how long flights take, by mode."""

    name: str
    told: str
    labels: tuple[str, ...] = ("mode",)
    kind: str = "histogram"

    def family(self, reading: MetricsSample) -> Metric:
        """It and its samples."""
        family = HistogramMetricFamily(self.name, self.told, labels=self.labels)
        for mode, latencies in reading.figures.committed.items():
            buckets = list(zip(_BOUNDS, accumulate(latencies.flights), strict=True))
            family.add_metric([mode.value], buckets, latencies.sum_s)
        return family


# --- how they are read ---------------------------------------------------------------------------


def _status(name: str, told: str, *path: str, per: float = 1) -> MetricSpec:
    """A number of the status: where it is, and how many of its units are one of the metric's."""

    def read(reading: MetricsSample) -> Iterator[Sample]:
        value: Any = reading.status
        for key in path:
            value = None if value is None else value[key]
        yield (None if value is None else value / per,)

    return MetricSpec(name, told, (), read)


def _one(name: str, told: str, read: Callable[[MetricsSample], Any]) -> MetricSpec:
    return MetricSpec(name, told, (), lambda reading: [(read(reading),)])


def _of_members(name: str, told: str, key: str, per: float = 1) -> MetricSpec:
    """A number that the status has for each member, where it is known."""

    def read(reading: MetricsSample) -> Iterator[Sample]:
        for member in reading.status["members"]:
            value = member[key]
            yield member["node_id"], member["name"], None if value is None else value / per

    return MetricSpec(name, told, ("member", "name"), read)


def _of_absences(name: str, told: str, key: str) -> MetricSpec:
    def read(reading: MetricsSample) -> Iterator[Sample]:
        return ((each["kind"], each["source"], each[key]) for each in reading.status["absences"])

    return MetricSpec(name, told, ("kind", "source"), read)


def _one_of(known: Collection[str], present: str) -> Iterator[tuple[str, int]]:
    return ((each, int(each == present)) for each in known)


def _standings(reading: MetricsSample) -> Iterator[Sample]:
    for member in reading.status["members"]:
        for standing, value in _one_of(_STANDINGS, member["standing"]):
            yield member["node_id"], member["name"], standing, value


def _hook_runs(reading: MetricsSample) -> Iterator[Sample]:
    counters = [hook["counters"] for hook in reading.status["hooks"]]
    return ((outcome, sum(each[outcome] for each in counters)) for outcome in ("done", "failed", "dropped"))


_INFO: Final = ("cluster", "cluster_id", "node_id", "name")

METRICS: Final[tuple[MetricSpec | LatencyMetric, ...]] = (
    # the node
    MetricSpec(
        "txvbcast_node_info",
        "Always 1; the labels say which node this is",
        _INFO,
        lambda reading: [(*(reading.status[key] for key in _INFO), 1)],
    ),
    MetricSpec(
        "txvbcast_node_state",
        "1 for the state in which this node is, else 0",
        ("state",),
        lambda reading: _one_of(_STATES, reading.status["state"]),
    ),
    _one("txvbcast_has_quorum", "1 if this node knows of a majority of the voters that has a master, else 0",
         lambda reading: int(reading.status["quorum"]["ok"])),
    _one("txvbcast_has_master", "1 if this node knows a master, else 0",
         lambda reading: int(reading.status["master"] is not None)),
    _one("txvbcast_is_master", "1 if this node is master, else 0",
         lambda reading: int(reading.status["master"] == reading.status["node_id"])),
    _one("txvbcast_voters", "Members that have a vote now", lambda reading: len(reading.status["quorum"]["voters"])),
    _one("txvbcast_epoch", "The number of the epoch whose log this node has; each new master has a higher one",
         lambda reading: epochs.number_of(reading.status["epoch"])),
    _one("txvbcast_master_changes_total", "How often this node has heard of another master",
         lambda reading: reading.figures.events["master_changed"]),
    _one("txvbcast_elections_total", "Elections in which this node wanted to be master",
         lambda reading: reading.figures.elections),
    MetricSpec(
        "txvbcast_events_total",
        "Events of this node, by kind",
        ("kind",),
        lambda reading: ((kind, reading.figures.events[kind]) for kind in EVENT_KINDS),
    ),
    # transactions
    LatencyMetric(
        "txvbcast_commit_seconds",
        "How long flights took that this node has submitted, from their first transaction's coming to its answer",
    ),
    MetricSpec(
        "txvbcast_transactions_committed_total",
        "Transactions that this node has submitted, and that are committed",
        ("mode",),
        lambda reading: ((mode.value, each.transactions) for mode, each in reading.figures.committed.items()),
    ),
    MetricSpec(
        "txvbcast_transactions_failed_total",
        "Transactions of this node's clients that were not committed, or of which nobody knows",
        ("kind",),
        lambda reading: reading.figures.failed.items(),
    ),
    _one("txvbcast_transactions_performed_total", "Transactions that this node has performed, whoever submitted them",
         lambda reading: reading.figures.performed),
    _status("txvbcast_transactions_pending", "Transactions that wait on this node", "pending"),
    # the log
    _status("txvbcast_log_committed_entries_total", "Entries of the log that are committed, as this node knows",
            "committed"),
    _status("txvbcast_log_applied_entries_total", "Entries of the log that this node has performed", "applied"),
    _status("txvbcast_log_everywhere_entries_total", "Entries of the log that every member has", "everywhere"),
    _one("txvbcast_log_entries", "Entries of the log that this node keeps",
         lambda reading: reading.status["committed"] - reading.status["log_begin"]),
    _status("txvbcast_log_bytes", "Payload of the entries that this node keeps", "log_bytes"),
    _status("txvbcast_state_cuts_total", "States that this node has put on disk in place of a part of its log",
            "state_on_disk", "made"),
    _status("txvbcast_state_bytes", "Size of the state on disk", "state_on_disk", "size_bytes"),
    _status("txvbcast_state_longest_step_seconds",
            "Processor time for which work on states has kept this node from everything else at most",
            "state_on_disk", "longest_step_ms", per=1000),
    _one("txvbcast_corruption_check_seq", "Log entry of the latest corruption check; 0 if there was none",
         lambda reading: (reading.status["corruption_check"] or {}).get("seq", 0)),
    _one("txvbcast_corruption_detected", "1 if the latest corruption check found different data on some node, else 0",
         lambda reading: int(bool((reading.status["corruption_check"] or {}).get("reason")))),
    # members
    MetricSpec(
        "txvbcast_member_standing",
        "1 for the standing that a member has in this node's eyes, else 0",
        ("member", "name", "standing"),
        _standings,
    ),
    _of_members("txvbcast_member_voter", "1 if the member has a vote, else 0", "voter"),
    _of_members("txvbcast_member_linked", "1 if this node has a link to the member, or is it, else 0", "linked"),
    _of_members("txvbcast_member_expected_seconds", "How long a member that is away has announced to be", "expected_ms",
                per=1000),
    _of_members("txvbcast_member_remaining_seconds",
                "How much is left of the announced time of a member that is away; 0: it is late", "remaining_ms",
                per=1000),
    _of_members("txvbcast_member_queue_entries", "Entries that the member lacks; only the master knows that",
                "queue_entries"),
    _of_members("txvbcast_member_queue_bytes", "Payload of the entries that the member lacks", "queue_bytes"),
    # absences
    _of_absences("txvbcast_absences_total", "Announced absences that are over", "ended"),
    _of_absences("txvbcast_absences_confirmed_total", "Announced absences that the cluster took note of", "confirmed"),
    _of_absences("txvbcast_absences_unsafe_total", "Announced absences that the cluster could not afford", "unsafe"),
    _of_absences("txvbcast_absences_overdue_total", "Announced absences whose end nobody has told in time", "overdue"),
    _of_absences("txvbcast_absences_announced_seconds_total", "How long absences were announced to take, in sum",
                 "announced_s_total"),
    _of_absences("txvbcast_absences_actual_seconds_total", "How long announced absences took, in sum",
                 "actual_s_total"),
    # clients
    MetricSpec(
        "txvbcast_clients",
        "Connections to this node's ports for programs",
        ("port",),
        lambda reading: reading.status["clients"].items(),
    ),
    _status("txvbcast_leases", "Leases that there are", "leases", "count"),
    _one("txvbcast_leases_held", "Leases that stand still because a member is away; only the master knows that",
         lambda reading: sum(each["leases"] for each in (reading.status["leases"] or {"held": ()})["held"])),
    MetricSpec(
        "txvbcast_programs_connected",
        "Programs that serve a resource manager and are connected to this node",
        ("rm",),
        lambda reading: ((each["name"], each["connected"]) for each in reading.status["programs"]),
    ),
    # what is around
    _status("txvbcast_disk_free_bytes", "Free on the disk of the data directory", "disk", "free_bytes"),
    _status("txvbcast_disk_size_bytes", "Size of the disk of the data directory", "disk", "size_bytes"),
    _status("txvbcast_disk_full_in_seconds",
            "When the disk of the data directory is full, if it goes on filling as it does", "disk", "full_in_ms",
            per=1000),
    _status("txvbcast_disk_standing_seconds", "For how long the disk of the data directory has not answered", "disk",
            "standing_ms", per=1000),
    MetricSpec(
        "txvbcast_adapter_connected",
        "1 if the adapter is connected to its platform, else 0",
        ("adapter",),
        lambda reading: ((each["adapter"], int(each["state"] == "connected")) for each in reading.status["adapters"]),
    ),
    MetricSpec("txvbcast_hook_runs_total", "Runs of hooks, and events that were dropped", ("outcome",), _hook_runs),
    _status("txvbcast_certificate_valid_seconds", "How long this node's certificate is valid yet", "security",
            "valid_ms", per=1000),
)  # fmt: skip


# --- the page ------------------------------------------------------------------------------------


@attrs.frozen
class _Piece(Collector):
    """Those that are written in one go."""

    families: Sequence[Metric]

    def collect(self) -> Sequence[Metric]:
        """Prometheus' client's."""
        return self.families


class Metrics:
    """Those of one node.

    :param clock: has everybody else take a turn while a page is written.
    """

    def __init__(self, node: MetricsSource, clock: IReactorTime) -> None:
        self._node = node
        self._clock = clock
        self._process = CollectorRegistry()
        ProcessCollector(registry=self._process)
        GCCollector(registry=self._process)

    async def page(self, accepted: str) -> tuple[bytes, str]:
        """What a request with that field ``Accept`` is answered, and its content type."""
        encode, kind = choose_encoder(accepted)
        reading = MetricsSample(self._node.status(), self._node.figures)
        text = bytearray()
        for piece in _pieces(chain((figure.family(reading) for figure in METRICS), self._process.collect())):
            await deferLater(self._clock, 0.0)
            text = text.removesuffix(_END) + encode(piece)
        return bytes(text), kind


def _pieces(families: Iterable[Metric]) -> Iterator[_Piece]:
    """Each of at least :data:`SAMPLES` samples, but for the last one."""
    waiting: list[Metric] = []
    for family in families:
        waiting.append(family)
        if sum(len(each.samples) for each in waiting) >= SAMPLES:
            yield _Piece(waiting)
            waiting = []
    yield _Piece(waiting)
