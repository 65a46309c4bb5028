"""Number a node's extra snapshots, so that a request can tell which of them began after it."""

from __future__ import annotations

import attrs


@attrs.define(eq=False)
class DumpAttempts:
    """The attempts to take an extra snapshot, which run one at a time. Each field has the latest such number.

    :ivar wanted: the attempt for which a backup or a new member waits.
    :ivar problem: why attempt ``failed`` has failed.
    """

    wanted: int = 0
    begun: int = 0
    saved: int = 0
    failed: int = 0
    problem: str = ""

    @property
    def is_running(self) -> bool:
        """Whether the snapshot in progress is an extra one."""
        return self.begun > max(self.saved, self.failed)

    def on_saved(self) -> None:
        """Record that the snapshot in progress is on disk."""
        if self.is_running:
            self.saved = self.begun

    def on_failed(self, problem: str) -> None:
        """Record that the snapshot in progress has failed."""
        if self.is_running:
            self.failed, self.problem = self.begun, problem

    def on_displaced(self) -> None:
        """Record that the snapshot in progress has given way to other work, so that the next attempt replaces it."""
        self.begun = max(self.saved, self.failed)
