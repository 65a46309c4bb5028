"""Read log entries for the protocol core, and report the entries that are corrupt or unreadable."""

from collections.abc import Callable

import attrs
from twisted.logger import Logger

from txvbcast.core.base.effects import ReadLog, StopForRepair
from txvbcast.core.base.inputs import EntriesCorrupt, Input, LogRead
from txvbcast.core.base.journal import Journal
from txvbcast.errors import CorruptStore, StoreError
from txvbcast.events import Event
from txvbcast.wire.messages import Entry

log = Logger()


@attrs.define(eq=False)
class LogReader:
    """Executes the core's log reads. See :mod:`txvbcast.core.replication.log_recovery` for what follows a failed one.

    :ivar read_store: see :meth:`txvbcast.node.local_disk.LogStore.read`.
    :ivar step: passes an input to the replica.
    :ivar emit_event: emits an event about this node.
    :ivar halt: halts the node with an error.
    """

    journal: Journal
    read_store: Callable[[int, int, int, Callable[[tuple[Entry, ...]], None], Callable[[StoreError], None]], None]
    step: Callable[[Input], None]
    emit_event: Callable[[Event], None]
    halt: Callable[[BaseException], None]
    _error: StoreError | None = None

    def read(self, effect: ReadLog) -> None:
        """Read entries from the store, and pass the result to the core."""
        journal, log_epoch = self.journal, self.journal.log_epoch

        def on_error(error: StoreError) -> None:
            self.on_unreadable(error, effect.last, effect.token)

        def done(entries: tuple[Entry, ...]) -> None:
            is_in_log = journal.begin < effect.first <= effect.last <= journal.tail and journal.log_epoch == log_epoch
            if is_in_log and not entries:  # to the store, a corrupt last write looks like the end of the log
                on_error(CorruptStore(f"entry {effect.first} of the log is corrupt or missing"))
            else:
                self.step(LogRead(effect.token, entries))

        self.read_store(effect.first, effect.last, effect.bytes_max, done, on_error)

    def on_unreadable(self, error: StoreError, last: int, token: int = 0) -> None:
        """Start recovering from a failed read of entries up to ``last``. ``token`` identifies a read by the core."""
        before, self._error = self._error, error
        if str(error) != str(before):
            reason = f"{error.problem}; running on from memory until the entries are replaced"
            log.warn("{reason}", reason=reason)
            self.emit_event({"kind": "disk_corrupt", "reason": reason})
        self.step(EntriesCorrupt(token, last))

    def stop_for_repair(self, effect: StopForRepair) -> None:
        """Halt with the error of the failed read, unless it is of a kind that starts no repair."""
        if isinstance(self._error, CorruptStore):
            self.halt(self._error)
