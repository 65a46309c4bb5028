"""Replicate tables of SQLite, PostgreSQL or MariaDB: subclass :class:`SqlManager`, and write two methods."""

from txvbcast.sql.cursor import Cursor
from txvbcast.sql.manager import SqlManager
from txvbcast.sql.results import ResultUnavailable, Veto, read_result

__all__ = ["Cursor", "ResultUnavailable", "SqlManager", "Veto", "read_result"]
