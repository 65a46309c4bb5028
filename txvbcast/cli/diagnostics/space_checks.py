"""The doctor's checks that a node's disk is large enough for its data."""

from collections.abc import Iterator

from txvbcast.cli.diagnostics.finding import OK, WARNING, Finding
from txvbcast.config.units import format_approximate_size
from txvbcast.wire.status import NodeStatus

_ADVICE = "free up space, enlarge the disk of data_dir, or delete data; see docs/operations/sizing.md"


def of_disk_size(status: NodeStatus) -> Iterator[Finding]:
    """Check that the disk is large enough and that no merge waits for space."""
    disk = status["disk"]
    if disk and (required := disk["required_bytes"]) and (usable := disk["usable_bytes"]):
        detail = (
            f"the current data needs up to {format_approximate_size(required)} for snapshots and the log, "
            f"and data_dir can use {format_approximate_size(usable)}"
        )
        yield Finding(OK, "disk size", detail) if required <= usable else Finding(WARNING, "disk size", detail, _ADVICE)
    if reason := status["state_on_disk"]["merge_postponed"]:
        yield Finding(WARNING, "snapshot merge", f"postponed, so obsolete data stays on disk: {reason}", _ADVICE)
