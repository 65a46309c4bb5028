"""Make the torture's manager available to its nodes."""

from tests.torture.sql_bank import SqlBank

__all__ = ["SqlBank"]
