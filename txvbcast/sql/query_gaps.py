"""Leave gaps between queries, in which SQLite can restart its write-ahead log.

No checkpoint gets past an open reader. Under a stream of queries the log would therefore grow forever, and every
commit would pay for another incomplete checkpoint.
"""

from collections.abc import Callable, Collection
from contextlib import closing, suppress
from typing import Final

from twisted.internet.defer import Deferred

from txvbcast.sql.database import Database
from txvbcast.sql.faults import Fault
from txvbcast.sql.supervisor import Supervisor

#: A gap is due once the log has grown by this much. It is the size from which SQLite runs a checkpoint in each commit.
DUE_PAGES: Final = 1000
#: From this growth on, the other queries wait even for a slow one. With pages of 4 KiB, it is about 64 MiB.
URGENT_PAGES: Final = 16_000
#: A query is slow after this many ticks, and no query waits longer for a checkpoint that is queued behind a commit.
WAIT_TICKS: Final = 2


class QueryGaps:
    """Decides when no query may begin, and then runs a checkpoint. The other databases report no log, so need none.

    :param on_ended: called when queries may begin again.
    """

    def __init__(self, database: Database, supervisor: Supervisor, on_ended: Callable[[], None]) -> None:
        self._database, self._supervisor, self._on_ended = database, supervisor, on_ended
        self._pages = 0
        self._kept_pages = 0  # the size after the last checkpoint, which another reader, such as a dump, has held up
        self._checkpoint: Deferred[int | None] | None = None
        self._ticks = 0

    def note(self, log_pages: int) -> None:
        """Record the log's size after a query."""
        self._pages, self._kept_pages = log_pages, min(log_pages, self._kept_pages)

    def on_tick(self) -> None:
        """Count the duration of a checkpoint."""
        self._ticks += 1

    def admits(self, running_ticks: Collection[int]) -> bool:
        """Return whether a query may begin, given the age of each running one. If a gap has come, begin to use it."""
        if self._checkpoint is not None:
            return self._ticks >= WAIT_TICKS
        if (growth := self._pages - self._kept_pages) < DUE_PAGES:
            return True
        if running_ticks:
            return max(running_ticks) >= WAIT_TICKS and growth < URGENT_PAGES
        # In the thread of the commits, none can get ahead of it. It replaces the checkpoint of the next one.
        self._checkpoint, self._ticks = self._supervisor.run(self._run_checkpoint), 0
        self._checkpoint.addBoth(self._on_checkpoint_ended)
        return False

    def _run_checkpoint(self) -> int | None:
        with closing(self._database.new_session()) as session, suppress(Fault), session.translating():
            session.connect()  # the main connection may be in a transaction
            return session.log_pages(after_checkpoint=True)
        return None

    def _on_checkpoint_ended(self, log_pages: object) -> None:
        self._checkpoint = None
        self._pages = self._kept_pages = log_pages if isinstance(log_pages, int) else self._pages
        self._on_ended()
