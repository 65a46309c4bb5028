"""Keep out the resource managers whose ``applied_seq`` may stem from another history.

A *recovery* is a bootstrap that may have discarded entries, so its seq and the later ones can have two meanings. The
data directory records the latest recovery through which it has led each manager. A position at or beyond any later
recovery may have been reached in the discarded history, and is refused. A cluster's first entry counts as a recovery
too, so a manager that is new to the directory must be empty.

An SQL database may be a copy of another member's, and an external manager's instance may come from another node. One
directory's record therefore refuses neither.

The length of the node's own log plays no part, because a crash or a repair can leave it shorter than a valid position.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, Protocol, runtime_checkable

import msgspec
from msgspec.structs import replace
from twisted.logger import Logger

from txvbcast.core.base.journal import BOOTSTRAP_SEQ
from txvbcast.errors import StoreError
from txvbcast.node.databases.database_dumps import has_dump
from txvbcast.node.formats.snapshot_format import Loaded
from txvbcast.node.manager_kinds import AdaptedManager
from txvbcast.node.managers.manager_calls import CALLS_PART, CallsRow, jump_seqs
from txvbcast.wire.levels import RESUMPTION_LEVEL
from txvbcast.wire.messages import Entry

log = Logger("txvbcast.node.admissions")

#: The number of refused instances that a directory remembers for each external manager.
REFUSED_MAX: Final = 16


class Admitted(msgspec.Struct, frozen=True):
    """What a data directory knows of its resource managers' histories.

    :ivar managers: for each manager in the node, the seq up to which it has been led through all recoveries.
    :ivar refused: for each external manager, the lowest and highest position at which each refused instance can start.
        Guests have their own list.
    """

    managers: dict[str, int]
    refused: dict[str, tuple[tuple[int, int], ...]] = {}


class OtherHistory(StoreError):
    """The state of resource managers in the node may stem from another history.

    :ivar applied: the position of each of them, by name.
    """

    def __init__(self, applied: Mapping[str, int], why: str) -> None:
        found = " and ".join(f"resource manager {name} has applied_seq {seq}" for name, seq in applied.items())
        super().__init__(
            f"{found}, but {why}, so that state may belong to another cluster or contain discarded entries",
            remedy="move the manager's own database away, keep the data directory, and restart the node, which "
            "rebuilds the manager from an empty state",
        )
        self.applied = applied


class InstanceRefused(Exception):
    """The state of an external manager's instance may stem from another history."""

    def __init__(self, seq: int, why: str) -> None:
        super().__init__(
            f"the application has applied the log up to seq {seq}, but {why}, so its state may belong to another "
            "cluster or contain discarded entries; move its database away and start it with applied_seq 0, which "
            "rebuilds its state"
        )


@runtime_checkable
class HasInstances(Protocol):
    """The node's side of an external manager."""

    def use_admissions(self, admissions: Admissions, /) -> None:
        """Check the manager's instances with ``admissions`` from now on."""


class Admissions:
    """Checks the positions of one node's resource managers against the recoveries in its log.

    :param held_at_start: the ``applied_seq`` of each manager. It is reset for a database that a dump must replace.
    :param jumps: returns the seqs of the applied revision jumps, from the given feature level on.
    :ivar unchecked_seq: the highest position of a database that was kept in doubt, until a corruption check has begun.
    """

    def __init__(
        self,
        managers: Mapping[str, AdaptedManager],
        held_at_start: dict[str, int],
        jumps: Callable[[int], Collection[int]],
    ) -> None:
        self._managers = managers
        self._held = held_at_start
        self._jumps = jumps
        self._positions: dict[str, int] = {}
        self._record = Admitted({})
        self._save: Callable[[Admitted], None] = lambda record: None
        self._is_provisional = False
        self.unchecked_seq = 0

    def start(self, record: Admitted | None, save: Callable[[Admitted], None]) -> None:
        """Admit the managers to a data directory. Call this after their databases have started, before the replay.

        :param record: the directory's record, or None if it was last used by a release that keeps none.
        :param save: stores a changed record durably before it returns.
        :raises OtherHistory: a manager is new to the directory, and is not empty. The record is unchanged then.
        """
        managers, self._save = self._managers, save
        positions = {name: max(self._held[name], each.last_seq or 0) for name, each in managers.items()}
        if record is None:
            wanted = Admitted({name: max(seq, BOOTSTRAP_SEQ) for name, seq in positions.items()})
        else:
            new = {name: seq for name, seq in positions.items() if name not in record.managers}
            if unknown := {name: seq for name, seq in new.items() if seq and name not in self.copyable}:
                raise OtherHistory(unknown, "it has never run with this data directory")
            latest = max(record.managers.values(), default=BOOTSTRAP_SEQ)  # an empty manager predates no recovery
            led = {name: BOOTSTRAP_SEQ if seq else latest for name, seq in new.items()}
            wanted = replace(record, managers=record.managers | led)
        self._positions, self._record = positions, wanted
        self._is_provisional = record is None
        if record is not None and wanted != record:
            save(wanted)
        for each in managers.values():
            if isinstance(each.original, HasInstances):
                each.original.use_admissions(self)

    @property
    def copyable(self) -> list[str]:
        """The managers whose database records its cluster, and so may be a copy of another member's."""
        return [name for name, each in self._managers.items() if each.last_seq is not None]

    def on_started(self) -> None:
        """Store the first record of an earlier release's directory. A start that fails may have omitted a manager."""
        if self._is_provisional:
            self._is_provisional = False
            self._save(self._record)

    def _update(self, record: Admitted) -> None:
        if record != self._record:
            self._record = record
            if not self._is_provisional:
                self._save(record)

    # --- managers in the node ---

    def on_members(self, entry: Entry, disk_id: str) -> None:
        """Examine a membership entry that was just applied.

        A bootstrap without a revision jump counts only on the disks that took part. Other nodes may have skipped it
        with a snapshot, and would refuse their managers if they met it after a repair.

        :raises OtherHistory: the entry is a recovery, and a manager that is no copy has started at or beyond it.
        """
        members = entry.members
        took_part = members and members.founding and any(row.disk_id == disk_id for row in members.rows)
        if entry.seq > BOOTSTRAP_SEQ and (took_part or entry.seq in self._jumps(0)):
            self._lead_through([entry.seq])

    def before_restore(self, loaded: Loaded) -> list[str]:
        """Examine the recoveries that a snapshot covers. Call :meth:`after_restore` once the databases are restored.

        An SQL database may be a valid copy of another member's. It is therefore replaced instead of being refused.

        :returns: the databases that must load the snapshot's dump, whatever their position.
        :raises OtherHistory: any other manager has started at or beyond a recovery that it was not led through.
        """
        recoveries = _recoveries_in(loaded)
        doubtful = self._doubtful(recoveries)
        replaced = [name for name in doubtful if name in self.copyable and has_dump(loaded, name)]
        self._lead_through(recoveries, excepted=replaced)  # a crash may yet leave their rows in place
        for name in replaced:
            log.warn(
                "replacing the rows of resource manager {rm} with the dump at seq {seq}: its position {position} may "
                "stem from before the recovery at seq {recovery}",
                rm=name, seq=loaded.prefix.seq, position=self._positions[name], recovery=doubtful[name],
            )  # fmt: skip
            self._managers[name].distrust_position()
            self._held[name] = self._positions[name] = 0
        if self._is_provisional:  # the earlier release has passed the bootstraps that a snapshot does not list
            led = {name: max(seq, loaded.prefix.seq) for name, seq in self._record.managers.items()}
            self._update(replace(self._record, managers=led))
        return replaced

    def after_restore(self, loaded: Loaded) -> None:
        """Record that the databases have been restored from a snapshot."""
        self._lead_through(_recoveries_in(loaded))

    def _doubtful(self, recoveries: Collection[int]) -> dict[str, int]:
        """Return the first recovery that makes each manager's position doubtful, for the managers that have one."""
        led = self._record.managers
        found = {name: _first_between(recoveries, led[name], seq) for name, seq in self._positions.items()}
        return {name: seq for name, seq in found.items() if seq}

    def _lead_through(self, recoveries: Collection[int], excepted: Collection[str] = ()) -> None:
        doubtful = {name: seq for name, seq in self._doubtful(recoveries).items() if name not in excepted}
        if refused := {name: seq for name, seq in doubtful.items() if name not in self.copyable}:
            why = _recovered(min(refused.values()), "this node has not seen the manager pass that point")
            raise OtherHistory({name: self._positions[name] for name in refused}, why)
        for name, recovery in doubtful.items():
            log.warn(
                "keeping the rows of resource manager {rm}, although its position {position} may stem from before the "
                "recovery at seq {recovery}; starting a corruption check once this node has caught up",
                rm=name, position=self._positions[name], recovery=recovery,
            )  # fmt: skip
            self.unchecked_seq = max(self.unchecked_seq, self._positions[name])
        record, latest = self._record, max(recoveries, default=0)
        led = {name: max(record.managers[name], latest) for name in self._positions if name not in excepted}
        self._update(replace(record, managers=record.managers | led))

    # --- instances of external managers ---

    def first_jump_after(self, seq: int) -> int:
        """Return the first revision jump after ``seq`` that requires a :class:`.Resumption`, or 0."""
        return min((each for each in self._jumps(RESUMPTION_LEVEL) if each > seq), default=0)

    def admit_instance(self, name: str, seq: int, applied: int, history: int, unresumed: int, is_guest: bool) -> int:
        """Check the position of an instance that asks for work.

        :param seq: the instance's position.
        :param applied: the node's position. If it is below ``seq``, it must reflect a linearizable read.
        :param history: the result of the instance's previous check at any node, or 0 if it has just started.
        :param unresumed: the first recovery since which no node has served an instance, as of such a read, or 0.
        :returns: the latest recovery through which the instance is now led.
        :raises InstanceRefused: the position may stem from another history.
        """
        key = f"{name} (guests)" if is_guest else name
        jumps, refused = self._jumps(0), self._record.refused.get(key, ())
        # A running instance starts again at its last transaction, which can be any since the recovery.
        if history and (recovery := _first_between(jumps, history, seq)):
            lowest, why = recovery, _recovered(recovery, "the application has not passed that point")
        elif seq > applied:
            lowest, why = applied + 1 if history else seq, f"the log ends at {applied}"
        elif 0 < unresumed <= seq:
            lowest, why = seq, _recovered(unresumed, "has served no instance since")
        elif not history and any(low <= seq <= high for low, high in refused):
            raise InstanceRefused(seq, "this node has refused that position before")
        else:
            if refused:  # this instance can reach those positions
                self._update(replace(self._record, refused=self._record.refused | {key: ()}))
            return max(history, BOOTSTRAP_SEQ, *jumps)
        if (lowest, seq) not in refused and len(refused) < REFUSED_MAX:
            self._update(replace(self._record, refused=self._record.refused | {key: (*refused, (lowest, seq))}))
        raise InstanceRefused(seq, why)


def _recoveries_in(loaded: Loaded) -> list[int]:
    return jump_seqs(loaded.parts.get(CALLS_PART, {}).get("", CallsRow()).calls)


def _first_between(recoveries: Iterable[int], led: int, position: int) -> int:
    return min((seq for seq in recoveries if led < seq <= position), default=0)


def _recovered(seq: int, since: str) -> str:
    return f"the cluster was recovered at seq {seq}, and {since}"
