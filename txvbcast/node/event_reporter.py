"""Pass each event of a node to its metrics, its subscribers and its log."""

from collections.abc import Callable

from twisted.logger import Logger

from txvbcast.core.view import ReplicaView
from txvbcast.events import Event
from txvbcast.node.absence.pause_history import PauseHistory
from txvbcast.node.event_lines import CorrelationIds, EventLevels, describe
from txvbcast.node.event_log import EventLog
from txvbcast.node.metrics import NodeMetrics

log = Logger("txvbcast.node.driver")  # operators filter by this name


class EventReporter:
    """The common outlet for the events of the core and of the node's other parts.

    :param wall_s: returns the wall-clock time in seconds.
    """

    def __init__(
        self,
        view: ReplicaView,
        events: EventLog,
        metrics: NodeMetrics,
        pauses: PauseHistory,
        wall_s: Callable[[], float],
    ) -> None:
        self._view = view
        self._events = events
        self._metrics = metrics
        self._pauses = pauses
        self._wall_s = wall_s
        self._correlation_ids = CorrelationIds()
        self._event_levels = EventLevels(lambda: view.master_heard_s)

    def emit(self, event: Event) -> None:
        """Count, publish and log an event. Unless it has a ``node_id``, it is about this node."""
        event.setdefault("node_id", self._view.node_id)
        self._metrics.note(event)
        event = self._events.add(event, self._wall_s())
        self._pauses.on_event(event)
        if event["kind"] == "master_changed" and self._view.level_wait:
            log.warn("{reason}", reason=self._view.level_wait)  # etcd's clients see only timeouts
        is_absent = self._pauses.is_announced(event["time_s"])
        is_new = event["kind"] == "quorum_lost" and self._view.awaits_bootstrap
        summary, details = describe(event, is_absent, is_new)
        log.emit(
            self._event_levels.level_of(event, is_absent, is_new),
            "{summary}: {reason}{facts} [{kind}]",
            summary=summary,
            reason=event["reason"],
            facts=f" ({details})" if details else "",
            kind=event["kind"],
            event=event,
            **self._correlation_ids.fields_of(event, self._view),
        )

    def log_level(self, level: int, seq: int) -> None:
        """Log that the cluster has reached a feature level."""
        log.info(
            "the cluster reached feature level {feature_level} by seq {seq}; "
            "its nodes cannot be downgraded to a version with a lower level",
            feature_level=level,
            seq=seq,
        )
