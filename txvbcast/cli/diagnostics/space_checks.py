"""The doctor's checks that a node's disk is large enough for its data."""

from __future__ import annotations

from collections.abc import Iterator

from txvbcast.cli.diagnostics.finding import OK, WARNING, Finding
from txvbcast.config.units import format_approximate_size
from txvbcast.wire.status import NodeStatus

_ADVICE = "free up space, enlarge the disk of data_dir, or delete data; see docs/operations/sizing.md"


def of_disk_size(status: NodeStatus) -> Iterator[Finding]:
    """Check that the disk is large enough and that no merge waits for space. Older versions report neither."""
    disk, snapshot = status["disk"], status.get("state_on_disk")
    if disk and (required := disk.get("required_bytes")) and (usable := disk.get("usable_bytes")):
        detail = (
            f"the current data needs up to {format_approximate_size(required)} for snapshots and the log, "
            f"and data_dir can use {format_approximate_size(usable)}"
        )
        yield Finding(OK, "disk size", detail) if required <= usable else Finding(WARNING, "disk size", detail, _ADVICE)
    if snapshot and (reason := snapshot.get("merge_postponed")):
        yield Finding(WARNING, "snapshot merge", f"postponed, so obsolete data stays on disk: {reason}", _ADVICE)
