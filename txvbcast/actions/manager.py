"""The built-in resource manager for actions. Every node has it, regardless of configuration.

All client-facing ports and ``Service.submit`` reject transactions for this resource manager, so only nodes create them.
These transactions, and those that manage login sessions, are the only ones that a witness submits.

A run on n hosts takes 2n + 2 transactions, and a change of a host's ``missed`` policies takes one. A cluster without
actions writes no entries and sets no timers for them, and its snapshots and checksums omit the resource manager.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec
from zope.interface import implementer

from txvbcast.actions.lost_runs import new_results
from txvbcast.actions.state import ActionState
from txvbcast.interfaces import IIncrementalResourceManager, IRevisionedResourceManager, IScannableRows, Tx
from txvbcast.wire.actions import ACTIONS_MANAGER, HostAlarm, HostReport, HostState, RunRecord, decode_command

_RUN: Final = "run "
_ALARMS: Final = "alarms "
_POLICIES: Final = "policies "
_FORGOTTEN: Final = "forgotten "


class ActionRow(msgspec.Struct, frozen=True, array_like=True):
    """The snapshot row of one run, one host's policies, one chunk of forgotten IDs, or one action's alarms.

    A further field would change the checksums of the rows that earlier versions also have.
    """

    __checksum_fields__ = ("run", "alarms")  # the names by which earlier versions recognize a comparable checksum

    content: RunRecord | dict[str, str] | bytes | None = None
    alarms: tuple[HostAlarm, ...] = ()


@implementer(IIncrementalResourceManager, IRevisionedResourceManager, IScannableRows)
class ActionsManager:
    """The resource manager that applies the commands of actions to :attr:`state`. It never runs a program.

    It does not track the feature level, because no node sends a command before the log has reached its level.

    :ivar on_change: called after each change of the state, while the node is applying the log.
    :ivar before_result: called before the state records that a host has applied a run, with the run's action, the
        host's report, and the seq of the entry or snapshot.
    """

    name = ACTIONS_MANAGER
    row_type = ActionRow
    required_mode = "broadcast"

    def __init__(self) -> None:
        self.applied_seq = 0
        self.state = ActionState()
        self.on_change: Callable[[], None] = lambda: None
        self.before_result: Callable[[str, HostReport, int], None] = lambda action, result, seq: None

    @property
    def is_unused(self) -> bool:
        """Whether there has never been a row. Snapshots and checksums are then those of versions without actions."""
        return not self.state.runs and not self.state.policies

    def prepare(self, tx: Tx) -> bool:
        """Vote yes; the command is validated when it is applied."""
        return True

    def abort(self, tx: Tx) -> None:
        """Do nothing, because :meth:`prepare` reserves nothing."""

    def commit(self, tx: Tx) -> bytes:
        """Apply ``tx``. Return the reason why it was rejected in UTF-8, or empty bytes if it was not."""
        command = decode_command(tx.payload)
        if isinstance(command, HostReport) and command.state is HostState.APPLIED and self.state.accepts(command):
            self.before_result(self.state.runs[command.run].action, command, tx.seq)
        rejection = "the command is malformed" if command is None else self.state.apply(command, tx.seq)
        self.on_change()
        return rejection.encode()

    def jump_revision(self, min_revision: int, seq: int) -> None:
        """Cancel all pending commands after a restore or a recovery, so that no host repeats one by itself."""
        self.state.forget_pending()
        self.on_change()

    def snapshot(self) -> bytes:
        """Raise NotImplementedError: nodes call :meth:`changed_rows` instead."""
        raise NotImplementedError(f"{self.name} does not support snapshot(); use changed_rows()")

    def restore(self, state: bytes, seq: int) -> None:
        """Raise NotImplementedError: nodes call :meth:`restore_rows` instead."""
        raise NotImplementedError(f"{self.name} does not support restore(); use restore_rows()")

    def changed_rows(self) -> dict[str, ActionRow | None]:
        """Return the rows that have changed since the last call."""
        state = self.state
        rows = self._rows(state.changed_runs, state.changed_alarms, state.changed_policies, state.forgotten.changed)
        state.clear_changes()
        return rows

    def all_rows(self) -> Iterator[tuple[str, ActionRow | None]]:
        """Return the whole state as snapshot rows."""
        state = self.state
        return iter(self._rows(state.runs, state.alarms, state.policies, state.forgotten.chunks).items())

    def restore_rows(self, rows: dict[str, ActionRow], seq: int) -> None:
        """Replace the state with ``rows``."""
        contents = [(key.partition(" ")[2], row.content) for key, row in rows.items()]
        runs = sorted((each for _, each in contents if isinstance(each, RunRecord)), key=lambda run: run.seq)
        for run in runs:
            for result in new_results(self.state.runs, run):
                self.before_result(run.action, result, seq)
        self.state.load(
            runs,
            {key.removeprefix(_ALARMS): row.alarms for key, row in rows.items() if row.alarms},
            {int(node_id): each for node_id, each in contents if isinstance(each, dict)},
            {int(number): each for number, each in contents if isinstance(each, bytes)},
        )
        self.applied_seq = seq
        self.on_change()

    def _rows(
        self, run_ids: Iterable[str], actions: Iterable[str], node_ids: Iterable[int], chunks: Iterable[int]
    ) -> dict[str, ActionRow | None]:
        state, alarms = self.state, self.state.alarms
        return {
            **{_RUN + each: _row(state.runs.get(each)) for each in sorted(run_ids)},
            **{_ALARMS + each: ActionRow(None, alarms[each]) if each in alarms else None for each in sorted(actions)},
            **{f"{_POLICIES}{each}": _row(state.policies.get(each)) for each in sorted(node_ids)},
            **{f"{_FORGOTTEN}{each}": _row(state.forgotten.chunks.get(each)) for each in sorted(chunks)},
        }


def _row(content: RunRecord | dict[str, str] | bytes | None) -> ActionRow | None:
    return None if content is None else ActionRow(content)
