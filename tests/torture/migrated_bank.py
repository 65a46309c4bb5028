"""The version of the SQL bank that has one more table, whose columns change."""

from tests.torture.sql_bank import SqlBank
from txvbcast.sql import Cursor


class MigratedBank(SqlBank):
    """A bank with the table ``holders``. The payload ``copy SOURCE TARGET`` fills one of its columns from another."""

    plugin = "migrated-bank"
    tables = (*SqlBank.tables, "holders")

    def keys(self, payload: bytes) -> list[object]:
        return ["holders"] if payload.startswith(b"copy ") else super().keys(payload)

    def apply(self, cursor: Cursor, payload: bytes) -> bytes | None:
        if not payload.startswith(b"copy "):
            return super().apply(cursor, payload)
        _, source, target = payload.decode().split()
        cursor.execute(f"UPDATE holders SET {target} = {source}")
        return None
