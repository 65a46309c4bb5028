"""Remember that the members' data in memory differs, and that no majority shows whose is correct."""

from typing import Final

from txvbcast.core.replication.check_report import CheckReport, Verdict, list_nodes
from txvbcast.data_node import DataNode
from txvbcast.errors import SubmissionError
from txvbcast.events import Event
from txvbcast.node.databases.doubt_record import DoubtRecord
from txvbcast.wire.labels import CHECK_MARKER
from txvbcast.wire.messages import Mode

#: The timeout for committing the log entry that starts a check.
SUBMIT_S: Final = 5.0


class MemoryDoubt:
    """The latest undecided corruption check, until a later one has compared the same disks or found a majority.

    The check is repeated when a member becomes normal, because that member may decide it, and after a restart, which
    may have undone the damage. Only the master sees snapshot checksums that have no majority, so it runs a check to
    tell the others.
    """

    def __init__(self, host: DataNode, record: DoubtRecord) -> None:
        self._host = host
        self._record = record
        self._is_from_earlier_process = bool(record.saved.memory)
        host.events.subscribe(self._on_event)

    def poll(self) -> None:
        """Repeat the check after a restart, once that is possible."""
        if self._is_from_earlier_process and self._host.view.master and self._host.view.is_normal:
            self._is_from_earlier_process = False
            if self.reason():
                self._check()

    def reason(self) -> str:
        """Return why this node's data is in doubt, or an empty string. A witness may hold any member's snapshot."""
        self._update()
        view, checksums = self._host.view, self._remaining()
        if len(set(checksums.values())) < 2 or not (view.node_id in checksums or view.config.witness):
            return ""
        return (
            f"the corruption check at seq {self._record.saved.memory_seq} found different data in memory on "
            f"{list_nodes(sorted(checksums))}, and no majority; give the wrong member a new disk, or remove it "
            "(see docs/operations/repair.md)"
        )

    def _remaining(self) -> dict[int, int | None]:
        """Return the checksums of the compared members that have neither left nor got a new disk."""
        has_disk = self._host.view.database_results.has_disk
        return {node: checksum for node, (disk, checksum) in self._record.saved.memory.items() if has_disk(node, disk)}

    def _update(self) -> None:
        view, saved = self._host.view, self._record.saved
        if (report := view.last_check) is None or report.seq < saved.memory_seq:
            return
        if Verdict.UNDECIDED in report.enforced:
            earlier = saved.memory if report.seq == saved.memory_seq else {}
            sent = (each for each in report.members if each.checksum is not None)
            found = {each.node_id: (view.database_results.disk_of(each.node_id), each.checksum) for each in sent}
            self._record.update(memory_seq=report.seq, memory=found | earlier)
        elif saved.memory and self._is_decided_by(report):
            self._record.update(memory_seq=0, memory={})

    def _is_decided_by(self, report: CheckReport) -> bool:
        left_out = (Verdict.MISSING, Verdict.NOT_COMPARABLE)
        compared = {each.node_id for each in report.members if each.verdict not in left_out}
        return compared >= self._remaining().keys() or 2 * len(compared) > len(report.members)

    def _on_event(self, event: Event) -> None:
        if event["kind"] not in ("state_differs", "node_normal"):
            return
        self._update()
        is_due = "members" not in event if event["kind"] == "state_differs" else bool(self._record.saved.memory)
        if is_due:
            self._check()

    def _check(self) -> None:
        if not self._host.config.witness:
            started = self._host.submit(CHECK_MARKER, b"", Mode.BROADCAST, SUBMIT_S)
            started.addErrback(lambda failure: failure.trap(SubmissionError))
