import re

from zope.interface import implementer

from txvbcast.sql import Cursor, IQueryableSqlManager, SqlManager, Veto


def parse(payload: bytes) -> tuple[str, str, list[int]]:
    if not (match := re.fullmatch(rb"(book|cancel) (\w{1,200})((?: \d{1,9}){1,20})", payload)):
        raise Veto("expected 'book NAME SEAT...' or 'cancel NAME SEAT...'")
    return match[1].decode(), match[2].decode(), [int(seat) for seat in match[3].split()]


@implementer(IQueryableSqlManager)
class Seats(SqlManager):
    """Books or cancels all seats of a payload, or none of them."""

    plugin = "sql-seats"
    tables = ("seats",)
    group_commit = True

    def keys(self, payload: bytes) -> list[int]:
        return parse(payload)[2]

    def apply(self, cursor: Cursor, payload: bytes) -> bytes:
        action, name, seats = parse(payload)
        before, after = (None, name) if action == "book" else (name, None)
        total = 0
        for seat in seats:
            if not (row := cursor.execute("SELECT price, holder FROM seats WHERE seat = %s", [seat]).fetchone()):
                raise Veto(f"there is no seat {seat}")
            price, holder = row
            if holder != before:
                raise Veto(f"seat {seat} is held by {holder or 'nobody'}")
            cursor.execute("UPDATE seats SET holder = %s WHERE seat = %s", [after, seat])
            total += price
        return b"total %d" % total

    def query(self, cursor: Cursor, payload: bytes) -> bytes:
        if not re.fullmatch(rb"\d{1,9}", payload):
            raise Veto("expected the number of a seat")
        if not (row := cursor.execute("SELECT holder FROM seats WHERE seat = %s", [int(payload)]).fetchone()):
            raise Veto(f"there is no seat {int(payload)}")
        return str(row[0] or "").encode()
