"""Intercept SQL statements, so that tests inject faults between them without hooks in the manager."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import psycopg


def intercepted(hook: Callable[[str], None]) -> AbstractContextManager[object]:
    """Call ``hook`` with "before STATEMENT" and "after STATEMENT" for each statement that this process executes."""
    execute = psycopg.Connection.execute

    def execute_with_hook(connection: psycopg.Connection[Any], query: str, *values: Any) -> psycopg.Cursor[Any]:
        hook(f"before {query.strip()}")
        cursor = execute(connection, query, *values)
        hook(f"after {query.strip()}")
        return cursor

    return mock.patch.object(psycopg.Connection, "execute", execute_with_hook)
