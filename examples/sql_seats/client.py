"""An application's side of the example: submit a payload, and look up a seat."""

from txvbcast import Aborted
from txvbcast.client import blocking
from txvbcast.sql import Veto, read_result


def submit(client: blocking.Client, payload: str) -> str:
    """Submit a payload, and describe its outcome."""
    try:
        committed = client.submit("seats", payload.encode(), "2pc", timeout=30)
        return f"committed ({read_result(committed.result).decode()})"
    except Veto as veto:
        return f"failed ({veto})"
    except Aborted as aborted:
        return f"aborted ({aborted.reason})"


def holder_of(client: blocking.Client, seat: int) -> str:
    """Return who holds a seat, or an empty string if it is free."""
    return client.query("seats", b"%d" % seat, timeout=30).decode()
