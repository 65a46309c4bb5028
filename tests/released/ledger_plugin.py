"""An SQL manager as the last release's manual describes it. Each payload becomes a row."""

from txvbcast.sql import Cursor, SqlManager


class Ledger(SqlManager):
    plugin = "ledger"
    tables = ("entries",)

    def keys(self, payload: bytes) -> list[bytes]:
        return [payload]

    def apply(self, cursor: Cursor, payload: bytes) -> bytes:
        cursor.execute("INSERT INTO entries (name) VALUES (%s)", (payload.decode(),))
        return b""
