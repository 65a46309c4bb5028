"""Let a manager without a database keep its own state at a restart, until its first transaction.

Otherwise the first snapshot would overwrite the initial data that an operator loads while the node is stopped.

* A snapshot names the *unused* managers, which have had no transaction. That note holds only for the seq at which it
  was written, because an earlier version may extend the snapshot.
* An unused manager's state is its *own*, unless a received or restored snapshot has changed it. The note says so for
  one disk, and the :class:`.DoubtRecord` does for a snapshot from another.
* If a kept state may differ from the snapshot's, the record calls that part *outdated*, before anything is applied. It
  is then never restored, whatever the log holds.
* A manager that was added since the snapshot keeps its state too. An incremental one cannot do so when a snapshot is
  received, because it reports its rows only once.

Unequal bytes do not prove that an operator has changed a state. A manager that depends on a copy therefore always gets
it again, with a warning.
"""

from collections.abc import Callable, Iterable
from typing import Final

from twisted.logger import Logger

from txvbcast.errors import StoreError
from txvbcast.node.databases.doubt_record import DoubtRecord, InitialStates
from txvbcast.node.databases.hosts import NodeManagers
from txvbcast.node.formats.snapshot_format import Loaded
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Entry

log = Logger("txvbcast.node.dump_rules")

#: The snapshot part with that note. Its keys are the managers' names, and each row has a disk ID or None, and a seq.
OWN_STATES_PART: Final = "\0own"


def unused_in(loaded: Loaded) -> dict[str, str | None]:
    """Return the unused managers of a snapshot, each with the disk on which its state was its own, if any."""
    rows = loaded.parts.get(OWN_STATES_PART, {})
    return {name: disk for name, (disk, seq) in rows.items() if seq == loaded.prefix.seq}


class OwnStates:
    """The application's managers on one node that have had no transaction.

    :param disk_id: returns the ID of the node's disk.
    """

    def __init__(self, managers: NodeManagers, disk_id: Callable[[], str], record: DoubtRecord | None) -> None:
        self._managers = managers
        self._disk_id = disk_id
        self._record = record
        self._unused = set(managers.with_initial_state)  # as of the adopted snapshot
        self._own = set(self._unused)

    def rows(self, seq: int) -> list[tuple[str, tuple[str | None, int]]]:
        """Return the rows of :data:`OWN_STATES_PART` for a snapshot at ``seq``."""
        names = sorted(self._unused - self._managers.addressed)
        return [(name, (self._disk_id() if name in self._own else None, seq)) for name in names]

    def plan_start(self, loaded: Loaded, later_entries: Iterable[Entry]) -> None:
        """Choose the managers that keep their state at this start, given the stored log after the snapshot."""
        managers, seq, unused = self._managers, loaded.prefix.seq, unused_in(loaded)
        saved = self._record.saved.initial_states if self._record else InitialStates()
        equal, outdated = (set(saved.equal), set(saved.outdated)) if saved.seq == seq else (set(), set())
        own = {name for name, disk in unused.items() if disk == self._disk_id()} | equal | outdated
        added = set(managers.added_since(loaded))
        kept = outdated.intersection(managers.with_initial_state) | added
        undecided = set(managers.with_initial_state).intersection(unused) - kept
        for name in sorted(_unaddressed(undecided, later_entries)):
            if name in own:
                kept.add(name)
                if name not in managers.whole_in_memory or not managers.has_state_of(loaded, name):
                    outdated.add(name)
            elif managers.has_state_of(loaded, name):
                equal.add(name)
            elif managers.held_at_start[name] < seq:
                log.warn(
                    "replacing the state of resource manager {rm}, which has had no transaction, with the copy that "
                    "this node has received; if you have changed its initial data, other nodes may have kept that, so "
                    "rebuild this node from one of them",
                    rm=name,
                )
        for name in sorted(kept):
            log.info("keeping the state with which resource manager {rm} has started", rm=name)
        managers.dumps.kept_states, managers.dumps.outdated_states = kept, kept & outdated
        self._adopt(loaded, own | equal, added)
        self._save(seq, equal, outdated)

    def on_received(self, loaded: Loaded, is_first: bool) -> None:
        """Record the managers whose state a received snapshot is about to change.

        :param is_first: whether this process has neither taken nor restored a snapshot.
        """
        managers = self._managers
        comparable = managers.with_initial_state if is_first else managers.whole_in_memory
        names = self._own.intersection(unused_in(loaded), comparable)
        equal = {name for name in sorted(names) if managers.has_state_of(loaded, name)}
        managers.dumps.kept_states, managers.dumps.outdated_states = set(), set()
        self._adopt(loaded, equal, set())
        self._save(loaded.prefix.seq, equal, set())

    def on_saved(self) -> None:
        """Record that a new snapshot of this node is on disk."""
        dumps = self._managers.dumps
        dumps.kept_states, dumps.outdated_states = set(), set()
        self._save(0, set(), set())

    def _adopt(self, loaded: Loaded, own: set[str], added: set[str]) -> None:
        absent = added | {name for name in self._managers.whole_in_memory if not loaded.parts.get(name)}
        self._unused = self._unused & absent | unused_in(loaded).keys()
        self._own = self._own & absent | own

    def _save(self, seq: int, equal: set[str], outdated: set[str]) -> None:
        if self._record:
            states = InitialStates(seq if equal or outdated else 0, frozenset(equal), frozenset(outdated))
            self._record.update(initial_states=states)


def _unaddressed(names: set[str], entries: Iterable[Entry]) -> set[str]:
    """Return those of the managers for which the entries have no transaction."""
    try:
        for entry in entries if names else ():
            names = names.difference(label.rm for label in (labels_of(entry.flight) if entry.flight else ()))
            if not names:
                break
    except StoreError:  # the replay reports it
        return set()
    return names
