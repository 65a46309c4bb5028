"""Run one real etcd, fill a server with awkward data, and read it back.

``python -m tests.api.etcd.dbfile.servers HOST:PORT NAME`` fills an empty server, and records its snapshot and its keys
in ``data/``, for versions that the tests cannot download.
"""

import base64
import contextlib
import gzip
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.api.etcd.over_json import JsonConnection
from tests.net.samples import free_port
from tests.tools import tool
from txvbcast.security.cert_dir import ADMIN, CertDirectory

TIMEOUT_S = 120
LEASES = {7: 3000, (1 << 63) - 1: 4000, 9: 5000}
PASSWORD = "s3crét"


class Server:
    """A client for the etcd API at ``address``.

    :param certs: the certificates of a server with TLS, which then supports only :meth:`etcdctl` and :meth:`wait`.
    """

    def __init__(self, address: str, certs: CertDirectory | None = None) -> None:
        self.address = address
        admin = certs and certs.files(ADMIN)
        self._options = [f"--cacert={admin.ca}", f"--cert={admin.certificate}", f"--key={admin.key}"] if admin else []

    def call(self, path: str, **fields: Any) -> Any:
        """Make a call through the JSON gateway, and raise ConnectionError if it fails."""
        with contextlib.closing(JsonConnection(self.address)) as connection:
            text = json.dumps(fields, default=lambda data: base64.b64encode(data).decode())
            connection.send_verbatim("POST", path, text)
            response = connection.receive()
        if response.is_error:
            raise ConnectionError(f"{path}: {response}")
        return response.document

    def wait(self) -> None:
        """Wait until the server serves linearizable reads."""
        until_s = time.monotonic() + TIMEOUT_S
        while time.monotonic() < until_s:
            with contextlib.suppress(ConnectionError, AssertionError):
                self.etcdctl("get", "k") if self._options else self.revision()
                return
            time.sleep(0.05)
        raise TimeoutError(f"{self.address} does not serve reads")

    def etcdctl(self, *words: object) -> str:
        """Run etcdctl against the server, and return its output."""
        timeouts = ("--dial-timeout=30s", "--command-timeout=60s")
        return run("etcdctl", "--endpoints", self.address, *timeouts, *self._options, *words)

    def revision(self) -> int:
        """Return the current revision."""
        return int(self.call("kv/range", key=b"k")["header"]["revision"])

    def keys(self) -> list[dict[str, str]]:
        """Return all keys with their values and metadata."""
        return list(self.call("kv/range", key=b"\0", range_end=b"\0").get("kvs", ()))

    def leases(self) -> dict[int, tuple[int, list[str]]]:
        """Return the TTL and the keys of each lease."""
        ids = [each["ID"] for each in self.call("lease/leases").get("leases", ())]
        found = [self.call("lease/timetolive", ID=each, keys=True) for each in ids]
        return {int(each["ID"]): (int(each["grantedTTL"]), sorted(each.get("keys", ()))) for each in found}

    def fill(self, count: int) -> None:
        """Write about ``count`` keys, with leases, deletions, a compaction and history after it."""
        for lease, ttl_s in LEASES.items():
            self.call("lease/grant", ID=lease, TTL=ttl_s)
        for first in range(0, count, 100):
            puts = [{"key": b"many/%05d" % n, "value": b"%d," % n * 80} for n in range(first, first + 100)]
            self.call("kv/txn", success=[{"request_put": put} for put in puts])
        for key in (b"\0", b"\0marked", b"\xff\xfe", "größe".encode(), b"long" * 500):
            self.call("kv/put", key=key, value=b"\0\xff" + key)
        self.call("kv/put", key=b"empty")
        self.call("kv/put", key=b"large", value=bytes(range(256)) * 1200)
        for is_last in (False, True):
            self.call("kv/put", key=b"rewritten", value=b"1", lease=9)
            self.call("kv/put", key=b"rewritten", value=b"2")
            self.call("kv/deleterange", key=b"recreated")
            self.call("kv/put", key=b"recreated", value=b"3")
            self.call("kv/put", key=b"leased/%d" % is_last, lease=7 if is_last else (1 << 63) - 1)
            self.call("kv/deleterange", key=b"many/000%d" % is_last, range_end=b"many/000%d5" % is_last)
            if not is_last:
                self.call("kv/compaction", revision=self.revision(), physical=True)

    def add_accounts(self) -> None:
        """Add the users ``root``, ``app`` and ``by-cert``, and the role ``app``."""
        self.call("auth/role/add", name="app")
        for kind, key, end in (("READWRITE", b"many/", b"many0"), ("READ", b"empty", b""), ("WRITE", b"x", b"\0")):
            self.call("auth/role/grant", name="app", perm={"permType": kind, "key": key, "range_end": end})
        self.call("auth/user/add", name="by-cert", options={"no_password": True})
        for name in ("root", "app"):
            self.call("auth/user/add", name=name, password=PASSWORD)
            self.call("auth/user/grant", user=name, role=name)


def run(program: str, *words: object) -> str:
    """Run one of etcd's programs, assert that it succeeds, and return its output."""
    done = subprocess.run([tool(program), *map(str, words)], capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


@contextlib.contextmanager
def etcd(data_dir: Path, certs: CertDirectory | None = None) -> Iterator[Server]:
    """Run a single etcd on ``data_dir``, with its log beside that directory."""
    server = Server(f"127.0.0.1:{free_port()}", certs)
    url, own = f"{'https' if certs else 'http'}://{server.address}", certs and certs.files("node1")
    options = [f"--cert-file={own.certificate}", f"--key-file={own.key}", f"--trusted-ca-file={own.ca}"] if own else []
    command = [
        tool("etcd"), f"--data-dir={data_dir}", "--unsafe-no-fsync", "--bcrypt-cost=4", *options,
        "--heartbeat-interval=10", "--election-timeout=100", "--listen-peer-urls=http://127.0.0.1:0",
        f"--listen-client-urls={url}", f"--advertise-client-urls={url}",
    ]  # fmt: skip
    with open(f"{data_dir}.log", "ab") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            server.wait()
            yield server
        finally:
            process.kill()


def _record(address: str, name: str) -> None:
    server = Server(address)
    server.fill(200)
    server.add_accounts()
    state = json.dumps({"revision": server.revision(), "kvs": server.keys()})
    with tempfile.TemporaryDirectory() as folder:
        server.etcdctl("snapshot", "save", f"{folder}/db")
        for suffix, data in (("db", Path(folder, "db").read_bytes()), ("json", state.encode())):
            (Path(__file__).parent / "data" / f"{name}.{suffix}.gz").write_bytes(gzip.compress(data, mtime=0))


if __name__ == "__main__":
    _record(*sys.argv[1:])
