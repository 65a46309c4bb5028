"""Read a cluster's contents over HTTP, in the same way from every release."""

import base64
import contextlib
import json
import shutil
import sqlite3
import ssl
import urllib.error
import urllib.request
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

import attrs

from tests.patience import WAIT_S

#: The folder that holds the fixtures.
DATA: Final = Path(__file__).with_name("data")
NODES: Final = (1, 2, 3)
#: The text that stands for the cluster's directory in stored configuration files.
DIRECTORY_MARK: Final = "@DIRECTORY@"

#: A fixture has each kind of data twice: in its snapshot, and in the log entries after that.
STAGES: Final = ("early", "late")
LEASES: Final = {"early": 4711, "late": 4712}
PASSWORD: Final = "correct horse battery"
#: A request ID that was settled before any attempt was made.
SETTLED_ID: Final = "never-sent"
#: Names of which only hashes are left: the request ID of :func:`named_put`, a settled request ID, and a run's ID.
FORGOTTEN_PUT: Final = "forgotten"
FORGOTTEN_SETTLED_ID: Final = "never-sent-and-forgotten"
FORGOTTEN_RUN: Final = "old-0"
#: A run that node 3 has applied, and then lost with its disk.
LOST_RUN: Final = "lost"
#: The key history is compacted up to this revision.
COMPACTED_REVISION: Final = 10
#: A fixture with rewrites keeps about this many changes. It has trimmed the puts of these keys, but not this revision.
HISTORY_CHANGES: Final = 400
REWRITTEN_KEY, WRITTEN_ONCE_KEY = "trimmed/twice", "trimmed/once"
UNTRIMMED_REVISION: Final = 1000

ACTIONS: Final = 'actions: {greet: {check: ["true"], apply: [echo, applied], args: {name: "[a-z]+"}}}\n'

_WAITING_PATHS: Final = ("/v1/kv", "/v1/users", "/v1/roles", "/v1/runs")


def b64(data: bytes | str) -> str:
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


@attrs.frozen
class Ports:
    """A client for the HTTP and etcd ports of a cluster that ``vbcast init`` has configured in ``directory``.

    :ivar is_patient: whether requests wait for a master for longer than the node's default timeout.
    """

    directory: Path
    base_port: int
    is_patient: bool = False

    def address(self, node_id: int, offset: int = 2) -> str:
        """Return the address of a node's HTTP port, or of the port at another offset."""
        return f"127.0.0.1:{self.base_port + 10 * node_id + offset}"

    def request(
        self,
        node_id: int,
        path: str,
        body: Mapping[str, Any] | bytes | None = None,
        method: str | None = None,
        login: str | None = None,
        etcd: bool = False,
        certificate: str = "admin",
    ) -> tuple[int, Any]:
        """Send a request, and return the status and the body, which is parsed if it is JSON.

        :param login: the Authorization header, in place of the administrator's certificate.
        :param etcd: use the etcd port, as every path below ``/v3/`` does.
        :param certificate: the name of the certificate to present if there is no ``login``.
        :raises OSError: if the node is unreachable.
        """
        with self._open(node_id, path, body, method, login, etcd, certificate) as response:
            content = response.read()
        try:
            return response.status, json.loads(content)
        except ValueError:
            return response.status, content

    def _open(
        self,
        node_id: int,
        path: str,
        body: Mapping[str, Any] | bytes | None,
        method: str | None = None,
        login: str | None = None,
        etcd: bool = False,
        certificate: str = "admin",
    ) -> Any:
        certs, context = self.directory / "certs", None
        if certs.exists():
            context = ssl.create_default_context(cafile=certs / "ca.pem")
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the default differs between versions of Python
            if login is None:
                context.load_cert_chain(certs / f"{certificate}.pem", certs / f"{certificate}-key.pem")
        if self.is_patient and path.startswith(_WAITING_PATHS) and "timeout_ms" not in path:
            path += f"{'&' if '?' in path else '?'}timeout_ms={WAIT_S * 1000:.0f}"
        if self.is_patient and path == "/v1/tx":
            body = {"timeout_ms": round(WAIT_S * 1000), **body}
        address = self.address(node_id, 3 if etcd or path.startswith("/v3/") else 2)
        headers = {"Content-Type": "application/json", **({"Authorization": login} if login else {})}
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        url = f"{'https' if context else 'http'}://{address}{path}"
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        try:
            return opener.open(urllib.request.Request(url, data, headers, method=method), timeout=WAIT_S)
        except urllib.error.HTTPError as error:
            return error

    def resume_watch(self, node_id: int, key: str) -> str:
        """Watch a key from the revision of its last put. Return "cancelled", or the value of the first event."""
        (current,) = self.call(node_id, "/v3/kv/range", {"key": b64(key)})["kvs"]
        request = {"create_request": {"key": b64(key), "start_revision": current["mod_revision"]}}
        with self._open(node_id, "/v3/watch", request) as response:
            for line in response:
                result = json.loads(line)["result"]
                if result.get("canceled"):
                    return "cancelled"
                if "events" in result:
                    return base64.b64decode(result["events"][0]["kv"]["value"]).decode()
        raise AssertionError(f"node {node_id} ended the watch on {key} without an event")

    def call(self, node_id: int, path: str, body: Any = None, method: str | None = None) -> Any:
        """Return the body of the response to a request that must succeed."""
        status, content = self.request(node_id, path, body, method)
        if status >= 300:
            raise AssertionError(f"node {node_id} responded to {path} with {status}: {content}")
        return content


def named_put(stage: str) -> dict[str, str]:
    """Return the body of the transaction that has the request ID of a stage."""
    key = f"order/{stage}".encode()
    payload = b"\x94\xa3put" + bytes([0xA0 + len(key)]) + key + b"\xc4\x04paid\xc0"  # MessagePack
    return {"rm": "kv", "payload_b64": b64(payload), "request_id": f"order-{stage}"}


def numbered_put(name: str) -> dict[str, str]:
    """Return the body of a transaction whose request ID has a number that the caller has chosen."""
    return {**named_put(f"numbered-{name}"), "request_id": f"invoice-{name}#17"}


def certificate_names(stage: str) -> tuple[str, str]:
    """Return the certificates of a stage's two users of one name. The first user was removed."""
    return f"removed-{stage}", f"successor-{stage}"


def overwrite_ids(stage: str) -> list[str]:
    """Return the request IDs of a stage's two puts to one key, which share a log entry."""
    return [f"overwritten-{stage}", f"overwriting-{stage}"]


def run_request(run_id: str) -> dict[str, Any]:
    """Return the body of a request that starts a run without input."""
    return {"id": run_id, "args": {"name": "ann"}}


def all_logins(tokens: Mapping[str, str]) -> dict[str, str]:
    """Return the Authorization header of each token and password, by a description."""
    by_token = {f"token {name}": f"Bearer {token}" for name, token in tokens.items()}
    return by_token | {f"password {stage}": "Basic " + b64(f"{stage}:{PASSWORD}") for stage in STAGES}


def create_seats(directory: Path, node_id: int) -> Path:
    """Create a node's empty database, and return its path."""
    database = directory / f"seats{node_id}.db"
    with contextlib.closing(sqlite3.connect(database)) as connection:
        connection.execute("CREATE TABLE seats (seat TEXT PRIMARY KEY, owner TEXT NOT NULL)")
    return database


def add_sql_manager(directory: Path) -> None:
    """Give each node that is configured in ``directory`` an SQL manager with an empty database."""
    for node_id in NODES:
        database = create_seats(directory, node_id)
        manager = f'{{name: seats, plugin: seats, options: {{url: "sqlite://{database}"}}}}'
        with (directory / f"node{node_id}.yaml").open("a") as config:
            config.write(f"resource_managers: [{{name: kv, plugin: kv}}, {manager}]\n")


def install_plugin(directory: Path) -> None:
    """Make the SQL manager available to nodes that have ``directory`` on their Python path."""
    plugins = directory / "twisted" / "plugins"
    plugins.mkdir(parents=True)
    shutil.copy(Path(__file__).with_name("seats_plugin.py"), plugins)


def read_seats(directory: Path, node_id: int, columns: str = "seat, owner") -> list[list[Any]]:
    """Return the rows in a node's database."""
    with contextlib.closing(sqlite3.connect(directory / f"seats{node_id}.db", timeout=WAIT_S)) as connection:
        return [list(row) for row in connection.execute(f"SELECT {columns} FROM seats ORDER BY seat")]


def _only(document: Mapping[str, Any], *fields: str) -> dict[str, Any]:
    """Select fields, so that a later version may add others."""
    return {field: document[field] for field in fields if field in document}


#: The features that :func:`read_contents` examines by submitting a request, each with its key in the result.
SUBMITTED: Final = {
    "settlements": "settled request",
    "fingerprints": "forgotten requests",
    "numbered IDs": "numbered requests",
    "forgotten runs": "forgotten run",
}


def read_contents(ports: Ports, node_id: int, features: Collection[str], logins: Mapping[str, str]) -> dict[str, Any]:
    """Return the data of a node that must survive a restart, a bootstrap and a restore.

    :param features: the kinds of data that the fixture has.
    :param logins: the credentials whose access is tried, as :func:`all_logins` returns them.
    """

    def get(path: str, body: Any = None) -> Any:
        return ports.call(node_id, path, body)

    contents: dict[str, Any] = {
        "keys": [_only(item, "key", "value", "value_b64", "version") for item in get("/v1/kv?prefix=app/")["items"]],
        "orders": [_only(item, "key", "value", "version") for item in get("/v1/kv?prefix=order/")["items"]],
        "requests": [
            _only(get(f"/v1/tx/order-{stage}"), "request_id", "outcome", "seq", "index", "result_b64")
            for stage in STAGES
        ],
    }
    if "etcd" in features:
        contents["etcd keys"] = get("/v3/kv/range", {"key": b64(b"\0"), "range_end": b64(b"\0")})["kvs"]
        contents["leases"] = [
            _only(get("/v3/lease/timetolive", {"ID": lease, "keys": True}), "ID", "grantedTTL", "keys")
            for lease in LEASES.values()
        ]
    if "users" in features:
        contents["users"] = [
            {**_only(user, "name", "roles", "has_password"), "tokens": [_only(each, "id") for each in user["tokens"]]}
            for user in get("/v1/users")["users"]
        ]
        contents["roles"] = [_only(get(f"/v1/roles/{stage}"), "name", "allows") for stage in STAGES]
        contents["access"] = {
            name: {stage: ports.request(node_id, f"/v1/kv/app/{stage}/text", login=login)[0] for stage in STAGES}
            for name, login in logins.items()
        }
    if "actions" in features:
        fields = "id", "action", "seq", "user", "began", "args", "input_bytes", "state"
        contents["runs"] = [_only(get(f"/v1/runs/{stage}"), *fields) for stage in STAGES]
    if "settlements" in features:
        attempt = {**named_put("settled"), "request_id": SETTLED_ID}
        contents["settled request"] = _only(ports.request(node_id, "/v1/tx", attempt)[1], "type", "code")
    if "exact versions" in features:
        contents["overwrites"] = [
            [_only(get(f"/v1/tx/{each}"), "seq", "index", "result_b64") for each in overwrite_ids(stage)]
            for stage in STAGES
        ]
    if "fingerprints" in features:
        attempts = {
            "same payload": named_put(FORGOTTEN_PUT),
            "other payload": {**named_put("other"), "request_id": named_put(FORGOTTEN_PUT)["request_id"]},
            "settled": {**named_put("settled"), "request_id": FORGOTTEN_SETTLED_ID},
        }
        contents["forgotten requests"] = {
            name: _only(ports.request(node_id, "/v1/tx", attempt)[1], "type", "code")
            for name, attempt in attempts.items()
        }
    if "numbered IDs" in features:
        contents["numbered requests"] = {
            name: _only(ports.request(node_id, "/v1/tx", numbered_put(name))[1], "seq", "code")
            for name in (FORGOTTEN_PUT, *STAGES)
        }
    if "forgotten runs" in features:
        response = ports.request(node_id, "/v1/actions/greet/runs", run_request(FORGOTTEN_RUN))[1]
        contents["forgotten run"] = _only(response, "type", "code")
    if "sql" in features:
        contents["seats"] = read_seats(ports.directory, node_id)
    if "row IDs" in features:
        contents["row IDs"] = read_seats(ports.directory, node_id, "seat, rowid")
    return contents


def read_history(ports: Ports, node_id: int, features: Collection[str]) -> dict[str, Any]:
    """Return the data of a node that must survive a restart, but that a bootstrap or a restore may discard."""
    history: dict[str, Any] = {}
    if "etcd" in features:
        keys = {"key": b64("app/"), "range_end": b64("app0")}
        revision = UNTRIMMED_REVISION if "rewrites" in features else COMPACTED_REVISION
        oldest = ports.call(node_id, "/v3/kv/range", {**keys, "revision": revision})
        history["revision"] = oldest["header"]["revision"]
        history["oldest keys"] = oldest["kvs"]
        compacted = ports.request(node_id, "/v3/kv/range", {**keys, "revision": COMPACTED_REVISION - 1})[1]
        history["compacted revision"] = _only(compacted, "code")
    if "rewrites" in features:
        history["resumed watches"] = [ports.resume_watch(node_id, key) for key in (REWRITTEN_KEY, WRITTEN_ONCE_KEY)]
    if "members" in features:
        history["removed"] = ports.call(node_id, "/v1/status")["removed"]
    if "actions" in features:
        history["hosts of runs"] = [
            [_only(host, "node_id", "state", "retries", "apply") for host in run["hosts"]]
            for run in (ports.call(node_id, f"/v1/runs/{stage}") for stage in STAGES)
        ]
    if "lost runs" in features:
        history["lost run"] = [host["state"] for host in ports.call(node_id, f"/v1/runs/{LOST_RUN}")["hosts"]]
    if "withdrawals" in features:  # a restored cluster has another CA
        history["certificates"] = {
            name: ports.request(node_id, f"/v1/kv/app/{stage}/text", certificate=name)[0]
            for stage in STAGES
            for name in certificate_names(stage)
        }
    return history
