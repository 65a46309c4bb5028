"""The guests of one watcher, each with the sink for its adapter."""

from collections.abc import Container, Mapping

from twisted.logger import Logger

from txvbcast.watcher.cluster import WatchedCluster
from txvbcast.watcher.sink import GuestSink

log = Logger("txvbcast.watcher")


class WatchedGuests:
    """The guests of one watcher. Their sinks work at once, even if no node has responded yet.

    :param platform: a key of :data:`txvbcast.watcher.sources.PLATFORM_KINDS`.
    :param host: the host's label in the sources, or an empty string if the platform reports for all of its hosts.
    :param pairs: the name or ID of the member that runs in each guest.
    :ivar sinks: the :class:`txvbcast.interfaces.IChangeSink` of each guest.
    """

    def __init__(self, cluster: WatchedCluster, platform: str, host: str, pairs: Mapping[str, str]) -> None:
        self.cluster = cluster
        self.platform = platform
        self.host = host
        self.sinks = {guest: GuestSink(self, guest, member) for guest, member in pairs.items()}
        self._is_step_due = False
        cluster.subscribe(self.step_soon)

    def paused_members(self) -> Container[int]:
        """Return the IDs of the members whose guests have a VM change in progress."""
        members = (sink.member for sink in self.sinks.values() if sink.may_be_paused)
        return {member["node_id"] for member in members if member}

    def step_soon(self) -> None:
        """Send the requests that are due in the next reactor turn, when the adapters have made all of their reports."""
        if not self._is_step_due:
            self._is_step_due = True
            self.cluster.clock.callLater(0, self._step)

    def _step(self) -> None:
        self._is_step_due = False
        for sink in self.sinks.values():
            sink.step()

    def log_connection(self, reporter: GuestSink) -> None:
        """Log the new state of a guest's connection. Guests that have the same state share one line."""
        alike = sum((sink.where, sink.problem) == (reporter.where, reporter.problem) for sink in self.sinks.values())
        if reporter.problem and alike == 1:
            log.warn("cannot watch {platform}: {problem}", platform=self.platform, problem=reporter.problem)
        elif reporter.where and (not self.host or alike == len(self.sinks)):
            log.info("connected to {platform}: {where}", platform=self.platform, where=reporter.where)
