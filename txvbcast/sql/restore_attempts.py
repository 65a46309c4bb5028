"""Run the attempts of one restore, and decide what happens if the rows that it replaces cannot be saved.

The node then has an outage, and keeps its rows. If the quorum may need it, it gives them up instead, and reports that.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.logger import Logger

from txvbcast.interfaces import ISnapshotReader
from txvbcast.sql.database import Database
from txvbcast.sql.dump_format import DumpParser, Header
from txvbcast.sql.faults import Fault, Kind
from txvbcast.sql.replaced_rows import CannotKeep, ReplacedRows, RowsFolder
from txvbcast.sql.restore import Restore
from txvbcast.sql.supervisor import Supervisor

log = Logger("txvbcast.sql")

#: After rows could not be saved, the next attempt waits this many times as long as that one took.
PAUSE_FACTOR: Final = 10
#: The rows are given up once the node has been needed for this many of the supervisor's ticks in a row. With fewer, an
#: election among the others would be enough.
NEEDED_TICKS: Final = 40


class RestoreAttempts:
    """One restore, whose :meth:`attempt` the supervisor repeats.

    :param context: the manager's context. Only a node's has a folder for the rows.
    :param on_loss: called when rows are about to be replaced without being saved.
    """

    def __init__(
        self,
        database: Database,
        supervisor: Supervisor,
        context: Any,
        new_restore: Callable[[Header, ReplacedRows | None], Restore],
        on_loss: Callable[[], None],
    ) -> None:
        self._database, self._supervisor, self._context = database, supervisor, context
        self._new_restore, self._on_loss = new_restore, on_loss
        self._folder: RowsFolder | None = getattr(context, "replaced_rows", None)
        self._obstacle = ""  # why the rows could not be saved
        self._retry_s = 0.0
        self._needed_ticks = 0

    async def attempt(self, reader: ISnapshotReader) -> None:
        """Load the dump.

        :raises Fault: another attempt may succeed.
        :raises StoreError: the dump does not suit the database.
        """
        if self._folder is None:
            await self._load(reader, None)
            return
        if self._obstacle:
            self._needed_ticks = 0 if self._context.is_dispensable() else self._needed_ticks + 1
        is_needed, began_s = self._needed_ticks >= NEEDED_TICKS, time.monotonic()
        if is_needed or began_s >= self._retry_s:
            replaced = ReplacedRows(self._folder)
            try:
                await self._load(reader, replaced)
            except CannotKeep as error:
                self._obstacle = str(error)
                self._retry_s = time.monotonic() + PAUSE_FACTOR * (time.monotonic() - began_s)
            else:
                return
            finally:
                self._supervisor.run(replaced.close)
        if not is_needed:
            raise Fault(
                Kind.SERVER,
                f"a dump must replace its rows, but those that the dump lacks cannot be saved: {self._obstacle}; "
                "remove that cause, because the node gives them up while it is starting or the quorum needs it",
            )
        log.error(
            "resource manager {rm}: loading a dump without saving the rows that it lacks, because the quorum may need "
            "this node: {obstacle}",
            rm=self._database.name, obstacle=self._obstacle,
        )  # fmt: skip
        self._on_loss()
        self._folder = None
        await self._load(reader, None)

    async def _load(self, reader: ISnapshotReader, replaced: ReplacedRows | None) -> None:
        run, (parser, header) = self._supervisor.run, await _open(reader)
        restore = self._new_restore(header, replaced)
        if await run(restore.begin):
            if restore.has_rows_to_compare:
                while block := await parser.block():
                    await run(partial(restore.compare, *block))
                parser, _ = await _open(reader)
            await run(restore.empty)
            while block := await parser.block():
                await run(partial(restore.load, *block))
        await run(restore.commit)


async def _open(reader: ISnapshotReader) -> tuple[DumpParser, Header]:
    reader.rewind()
    parser = DumpParser(reader)
    return parser, await parser.header()
