"""The built-in resource manager for actions. Every node has it, regardless of configuration.

All client-facing ports and ``Service.submit`` reject transactions for this resource manager, so only nodes create them.
These transactions, and those that manage login sessions, are the only ones that a witness submits.

A run on n hosts takes 2n + 2 transactions. A cluster without runs writes no entries and sets no timers for actions, and
its snapshots and checksums omit the resource manager.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec
from zope.interface import implementer

from txvbcast.actions.state import ActionState
from txvbcast.interfaces import IIncrementalResourceManager, IRevisionedResourceManager, IScannableRows, Tx
from txvbcast.wire.actions import ACTIONS_MANAGER, HostAlarm, RunRecord, decode_command

_RUN: Final = "run "
_ALARMS: Final = "alarms "


class ActionRow(msgspec.Struct, frozen=True, array_like=True):
    """The snapshot row of one run, or of one action's alarms."""

    run: RunRecord | None = None
    alarms: tuple[HostAlarm, ...] = ()


@implementer(IIncrementalResourceManager, IRevisionedResourceManager, IScannableRows)
class ActionsManager:
    """The resource manager that applies the commands of actions to :attr:`state`. It never runs a program.

    It does not track the feature level, because no log below level 10 holds a run.

    :ivar on_change: called after each change of the state, while the node is applying the log.
    """

    name = ACTIONS_MANAGER
    row_type = ActionRow

    def __init__(self) -> None:
        self.applied_seq = 0
        self.state = ActionState()
        self.on_change: Callable[[], None] = lambda: None

    @property
    def is_unused(self) -> bool:
        """Whether no run was ever proposed. Snapshots and checksums are then those of versions without actions."""
        return not self.state.runs

    def prepare(self, tx: Tx) -> bool:
        """Vote yes; the command is validated when it is applied."""
        return True

    def abort(self, tx: Tx) -> None:
        """Do nothing, because :meth:`prepare` reserves nothing."""

    def commit(self, tx: Tx) -> bytes:
        """Apply ``tx``. Return the reason why it was rejected in UTF-8, or empty bytes if it was not."""
        command = decode_command(tx.payload)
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
        """Return the runs and alarms that have changed since the last call."""
        state = self.state
        rows = self._rows(state.changed_runs, state.changed_alarms)
        state.changed_runs, state.changed_alarms = set(), set()
        return rows

    def all_rows(self) -> Iterator[tuple[str, ActionRow | None]]:
        """Return all runs and alarms as snapshot rows."""
        return iter(self._rows(self.state.runs, self.state.alarms).items())

    def restore_rows(self, rows: dict[str, ActionRow], seq: int) -> None:
        """Replace all runs and alarms with ``rows``."""
        runs = [row.run for row in rows.values() if row.run is not None]
        self.state.load(runs, {key.removeprefix(_ALARMS): row.alarms for key, row in rows.items() if row.alarms})
        self.applied_seq = seq
        self.on_change()

    def _rows(self, run_ids: Iterable[str], actions: Iterable[str]) -> dict[str, ActionRow | None]:
        runs, alarms = self.state.runs, self.state.alarms
        return {
            **{_RUN + each: ActionRow(runs[each]) if each in runs else None for each in sorted(run_ids)},
            **{_ALARMS + each: ActionRow(None, alarms[each]) if each in alarms else None for each in sorted(actions)},
        }
