"""An application's side of the example: submit a payload, and prepare a linearizable read of a node's database."""

import ssl
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

from txvbcast import Aborted
from txvbcast.client import blocking
from txvbcast.sql import Veto, read_result


def submit(client: blocking.Client, payload: str) -> str:
    """Submit a payload, and describe its outcome."""
    try:
        committed = client.submit("seats", payload.encode(), "2pc", timeout=30)
        return f"committed ({read_result(committed.result).decode()})"
    except Aborted as aborted:
        return f"aborted ({aborted.reason})"
    except Veto as veto:
        return f"failed ({veto})"


def tls_context(certs: Path) -> ssl.SSLContext:
    """Load the administrator's credentials from the directory that ``vbcast init`` wrote."""
    tls = ssl.create_default_context(cafile=certs / "ca.pem")
    tls.load_cert_chain(certs / "admin.pem", certs / "admin-key.pem")
    return tls


def read_barrier(address: str, tls: ssl.SSLContext) -> None:
    """Wait until the node with this HTTP address has applied all that is committed, or raise an error."""
    with closing(HTTPSConnection(address, context=tls, timeout=30)) as connection:
        connection.request("GET", "/v1/kv?prefix=barrier/")
        response = connection.getresponse()
        body = response.read().decode()
    if response.status != 200:
        raise ConnectionError(f"the database of {address} may be stale: {body}")
