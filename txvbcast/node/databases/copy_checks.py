"""Compare the members' databases before a backup or a new member gets a dump.

The check is an ordinary one on demand, which members of all versions take part in. This module only decides how long a
copy waits for it. A difference then stops the source or puts it in doubt, as after any check; see :mod:`.doubts`.
"""

from collections.abc import Callable, Collection
from typing import Final

from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.core.base.membership_table import is_same_disk
from txvbcast.core.replication.database_results import database_id
from txvbcast.data_node import DataNode
from txvbcast.errors import SubmissionError
from txvbcast.node.databases.source_health import SourceHealth
from txvbcast.runtime.clock import Clock
from txvbcast.wire.labels import CHECK_DATABASES, CHECK_MARKER
from txvbcast.wire.messages import Mode, Role

log = Logger("txvbcast.node.dump_waits")

#: A copy waits this long for its check to begin, and as long again for the scans of small databases. The value is a
#: rough choice. A smaller one would skip the comparison on a busy cluster, and a larger one delays each copy while a
#: member's database hangs.
PATIENCE_S: Final = 30.0
#: The scans get further time to read the size of the last dump at this rate, which is far below the usual one. The
#: source's own scan is no measure, because an emptied database takes no time.
SCAN_BYTES_PER_S: Final = 1 << 20


class CopyChecks:
    """Starts the checks for one node's copies, and tells when a check has ended.

    :param latest: returns the seq of the latest check on demand that this node has applied, and the time at which it
        did so. Any member may have started it.
    :param dump_bytes: returns the size of the largest dump in this node's snapshot.
    """

    def __init__(
        self,
        host: DataNode,
        health: SourceHealth,
        latest: Callable[[], tuple[int, float]],
        dump_bytes: Callable[[], int],
        clock: Clock,
    ) -> None:
        self.latest = latest
        self.clock = clock
        self._host = host
        self._health = health
        self._view = health.view
        self._results = health.view.database_results
        self._dump_bytes = dump_bytes
        self._is_submitting = False

    @property
    def scan_limit_s(self) -> float:
        """The time after which a copy no longer waits for a check that has begun."""
        return PATIENCE_S + self._dump_bytes() / SCAN_BYTES_PER_S

    @property
    def names(self) -> set[str]:
        """The managers whose databases have other copies to compare with. A witness learns them from the members."""
        members = self._view.dispatched_table.members
        if sum(row.role is not Role.WITNESS and row.has_joined for row in members) < 2:
            return set()
        if self._view.config.witness:
            health, known = self._health, self._results.results
            return {k for k in health.run_by_members() if database_id(k) in known or health.reports_initial_rows(k)}
        calls = self._health.managers.databases.calls
        return {name for name, each in calls.items() if each.manager.has_compared_database}

    @property
    def is_possible(self) -> bool:
        """Whether checks are on and can commit, and another normal member has a database to compare with."""
        view, databases = self._view, self._health.managers.databases
        if not view.config.check_interval_s or view.no_quorum_reason or view.level_wait or databases.outage:
            return False
        if view.config.witness:
            return False
        names = self.names
        table, reported = view.dispatched_table, self._health.peer_managers()
        others = (k for k in table.normal if k != view.node_id and table[k].role is not Role.WITNESS)
        return any(names.intersection(reported.get(k, names)) for k in others)

    @property
    def is_running(self) -> bool:
        """Whether the latest check is still worth waiting for. A new one would cancel its scans."""
        seq, began_s = self.latest()
        return bool(seq) and self.clock.seconds() < began_s + self.scan_limit_s and not self.has_ended(seq)

    def start(self) -> None:
        """Put a check into the log, unless one is on its way."""
        if not self._is_submitting:
            self._is_submitting = True
            self._host.submit(CHECK_MARKER, CHECK_DATABASES, Mode.BROADCAST, PATIENCE_S).addBoth(self._on_submitted)

    def _on_submitted(self, result: object) -> None:
        self._is_submitting = False
        if isinstance(result, Failure):
            result.trap(SubmissionError)  # the copy asks again

    def has_ended(self, seq: int) -> bool:
        """Return whether the check at ``seq``, or a later one, has nothing more to say about this node's databases."""
        results, me = self._results, self._view.node_id
        if any(me in (each.outvoted or ()) for each in results.differences(results.own, seq).values()):
            return True
        if results.own and all(results.is_compared(name, seq) for name in results.own):
            return True
        report = self._view.check_report(seq)
        checksums = {each.node_id: each.checksum for each in report.members}
        if checksums.get(me) is None or results.rest_until_s is None:  # this node is still scanning
            return False
        # The master judges only after the slowest scan. But the one checksum of a check on demand covers the databases.
        is_in_majority = 2 * list(checksums.values()).count(checksums[me]) > len(checksums)
        is_unopposed = report.pending and all(
            each == checksums[me] or (each is None and not self._can_scan(k)) for k, each in checksums.items()
        )
        if not results.own or ((is_in_majority or is_unopposed) and report.seq == self.latest()[0]):
            return True
        return not report.pending and self._is_judged(results.own, seq)

    def compared(self, seq: int) -> set[str]:
        """Return the managers whose database the check at ``seq``, or a later one, has compared with another copy."""
        results, me, report = self._results, self._view.node_id, self._view.check_report(seq)
        scanned = {name for name, each in results.own.items() if each.seq >= seq}
        checksums = {each.node_id: each.checksum for each in report.members}
        own = checksums.pop(me, None)
        if report.seq == self.latest()[0] and own is not None and own in checksums.values():
            return scanned  # the one checksum of a check on demand covers the databases

        def is_in_majority(name: str) -> bool:
            result = results.results.get(database_id(name))
            return bool(result and result.incomplete and result.incomplete.seq >= seq) and (
                me in results.equal_majority(name)
            )

        return {name for name in scanned if results.is_compared(name, seq) or is_in_majority(name)}

    def _can_scan(self, node_id: int) -> bool:
        """Return whether a member takes part in checks. One with a new disk may still be normal, but awaits a copy."""
        table, link = self._view.dispatched_table, self._view.links.get(node_id)
        return node_id in table.normal and (link is None or is_same_disk(table[node_id].disk_id, link.disk_id))

    def _is_judged(self, names: Collection[str], seq: int) -> bool:
        """Return whether the master has compared this node's checksums with all others that it is going to get."""
        for name in names:
            result = self._results.results.get(database_id(name))
            if result is None or result.complete_seq >= seq:
                continue
            scan = result.incomplete
            if not scan or scan.seq < seq or self._view.node_id in scan.absent + scan.unscanned:
                return False
        return True


class CheckWait:
    """The wait of one copy for a check whose scan begins after its request. It needs no cancelling.

    :ivar compared: the managers whose databases had been compared when the wait ended.
    """

    def __init__(self, checks: CopyChecks) -> None:
        self.compared: set[str] = set()
        self._checks = checks
        self._earlier_seq = checks.latest()[0]
        self._seq = 0  # of the check that serves this copy
        self._deadline_s = checks.clock.seconds() + PATIENCE_S
        self._is_over = False

    def is_over(self) -> bool:
        """Return whether the dump may begin. If not, start the check when that is due."""
        if not self._is_over and (not self._checks.is_possible or self._advance()):
            self._is_over = True
            self.compared = self._checks.compared(self._seq) if self._seq else set()
        return self._is_over

    def _advance(self) -> bool:
        checks, now_s = self._checks, self._checks.clock.seconds()
        seq, began_s = checks.latest()
        if not self._seq and seq > self._earlier_seq:
            self._seq, self._deadline_s = seq, began_s + checks.scan_limit_s
        if self._seq and checks.has_ended(self._seq):
            return True
        if not self._seq and checks.is_running:
            self._deadline_s = now_s + PATIENCE_S
        elif now_s >= self._deadline_s:
            log.warn("making a copy without comparing the databases: the corruption check has not ended in time")
            return True
        elif not self._seq:
            checks.start()
        return False
