"""Let a manager without a database keep its own state at a restart, until its first transaction.

Otherwise the first snapshot would overwrite the initial data that an operator loads while the node is stopped. A
snapshot therefore names the managers whose state is still the one with which they started. That note holds only for the
disk and the seq for which it was written, so a received or restored snapshot replaces every state, and so does one that
an earlier version has extended.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from twisted.logger import Logger

from txvbcast.errors import StoreError
from txvbcast.node.databases.hosts import NodeManagers
from txvbcast.node.formats.snapshot_format import Loaded
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Entry

log = Logger("txvbcast.node.dump_rules")

#: The snapshot part with that note. Its keys are the managers' names, and each row has a disk ID and a seq.
OWN_STATES_PART: Final = "\0own"


class OwnStates:
    """The application's managers on one node that have neither had a transaction nor been restored.

    :param disk_id: returns the ID of the node's disk.
    """

    def __init__(self, managers: NodeManagers, disk_id: Callable[[], str]) -> None:
        self._managers = managers
        self._disk_id = disk_id
        self._restored: set[str] = set()

    def rows(self, seq: int) -> list[tuple[str, tuple[str, int]]]:
        """Return the rows of :data:`OWN_STATES_PART` for a snapshot at ``seq``."""
        managers = self._managers
        names = (name for name in managers.with_initial_state if not managers.held_at_start[name])
        used = self._restored | managers.addressed
        return [(name, (self._disk_id(), seq)) for name in names if name not in used]

    def plan_start(self, loaded: Loaded, later_entries: Iterable[Entry]) -> None:
        """Choose the managers that keep their state at this start, given the stored log after the snapshot."""
        rows, own = loaded.parts.get(OWN_STATES_PART, {}), (self._disk_id(), loaded.prefix.seq)
        kept = {name for name in self._managers.with_initial_state if rows.get(name) == own}
        try:
            for entry in later_entries if kept else ():
                kept.difference_update(label.rm for label in (labels_of(entry.flight) if entry.flight else ()))
                if not kept:
                    break
        except StoreError:  # the replay reports it
            kept.clear()
        for name in sorted(kept):
            log.info("keeping the state of resource manager {rm}, which has had no transaction", rm=name)
        self._managers.dumps.kept_states = kept

    def on_adopted(self, loaded: Loaded) -> None:
        """Record the managers whose state a loaded or received snapshot replaces."""
        managers = self._managers
        absent = {name for name in managers.whole_in_memory if not loaded.parts.get(name)}
        self._restored |= set(managers.with_initial_state) - absent - managers.dumps.kept_states
