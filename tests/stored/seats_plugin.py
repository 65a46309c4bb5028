"""The SQL manager of the fixtures. It is copied into a folder ``twisted/plugins``, where the nodes find it."""

from txvbcast.sql import Cursor, SqlManager


class Seats(SqlManager):
    """A table to which the payload "SEAT OWNER" adds a row, and from which "SEAT" deletes one."""

    plugin = "seats"
    tables = ("seats",)

    def keys(self, payload: bytes) -> list[bytes]:
        return payload.split()[:1]

    def apply(self, cursor: Cursor, payload: bytes) -> bytes:
        if b" " not in payload:
            cursor.execute("DELETE FROM seats WHERE seat = %s", (payload.decode(),))
            return b"freed"
        cursor.execute("INSERT INTO seats (seat, owner) VALUES (%s, %s)", tuple(payload.decode().split()))
        return b"sold"
