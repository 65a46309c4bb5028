"""Replicate tables of SQLite, PostgreSQL or MariaDB: subclass :class:`SqlManager`, and write two methods.

A failed result must be equal on all nodes, so it lacks the server's message. The nodes log that if the transaction has
keys.

A node whose tables have lost a column since its start reports an outage at once. A dump, a restore and the first scan
may take any time while the server responds.

If ``apply`` does not end within 1.5 s of the cancellation of its vote, the node has an outage. The cause can be a disk
that hangs, Python code that runs no statement, or MariaDB undoing one large statement.

For a minute after a cancelled vote, a node leaves votes that take about half a second, and those queued behind them, to
their coordinators. It has an outage if such a commit takes much longer than the coordinator's vote, so that one slow
server does not hold up the others.

A restore's comparison with the initial rows ignores columns that were added after the cluster began.
"""

from txvbcast.interfaces import IQueryableSqlManager
from txvbcast.sql.cursor import Cursor
from txvbcast.sql.manager import SqlManager
from txvbcast.sql.results import ResultUnavailable, Veto, read_result

__all__ = ["Cursor", "IQueryableSqlManager", "ResultUnavailable", "SqlManager", "Veto", "read_result"]
