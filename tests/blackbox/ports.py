"""Blocking TLS clients for the native, HTTP and etcd ports of a lab."""

import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from typing import Any, Final

import grpc

from tests.blackbox.lab import RECOVERY_S, Lab, endpoint
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.api.etcd.rpcs import STREAMING, UNARY
from txvbcast.client import Unreachable, blocking
from txvbcast.client.failures import LockNotFree
from txvbcast.deploy.init_files import CERTS
from txvbcast.errors import Aborted, NoQuorum, OutcomeUnknown, Overloaded, Vetoed
from txvbcast.security.cert_dir import ADMIN, CertDirectory
from txvbcast.security.credentials import CredentialFiles

PORTS: Final = ("native", "http", "etcd")
#: The time after which a client gives up a request, and goes on to another.
CALL_S: Final = 5.0

_TRANSIENT_KINDS: Final = ("unreachable", "aborted", "overloaded", "no-quorum", "outcome-unknown")
_TRANSIENT_CODES: Final = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED")
_METHODS: Final = {
    path.rpartition("/")[2]: method for path, method in (UNARY | STREAMING).items() if "Health" not in path
}


def is_transient(error: BaseException) -> bool:
    """Return whether a fault can explain a request's error."""
    if isinstance(error, CommandError):
        return error.kind in _TRANSIENT_KINDS
    if isinstance(error, grpc.RpcError):
        return error.code().name in _TRANSIENT_CODES
    return type(error) in (Aborted, LockNotFree, NoQuorum, OutcomeUnknown, Overloaded, Unreachable, Vetoed)


def eventually[T](lab: Lab, what: str, attempt: Callable[[], T]) -> T:
    """Repeat ``attempt`` while it fails with a transient error or returns False, and return its result."""
    results = []

    def succeeds() -> bool:
        try:
            results.append(attempt())
        except Exception as error:
            if not is_transient(error):
                raise
            return False
        return results[-1] is not False

    lab.wait(what, succeeds, RECOVERY_S, 0.2)
    return results[-1]


class Etcd:
    """A stock gRPC client that balances its calls over some nodes and waits for a connection, as etcd's does."""

    def __init__(self, lab: Lab, *node_ids: int, files: CredentialFiles | None = None) -> None:
        certs = CertDirectory(lab.directory / CERTS)
        files = files or certs.files(ADMIN)
        credentials = grpc.ssl_channel_credentials(*(f.read_bytes() for f in (certs.ca, files.key, files.certificate)))
        options = {
            "grpc.lb_policy_name": "round_robin",
            "grpc.default_authority": "localhost",
            "grpc.use_local_subchannel_pool": 1,
            "grpc.enable_http_proxy": 0,
            "grpc.max_reconnect_backoff_ms": 1000,
        }
        target = "ipv4:" + ",".join(str(endpoint(k, "etcd")) for k in node_ids)
        self._channel = grpc.secure_channel(target, credentials, tuple(options.items()))

    def __enter__(self) -> Etcd:
        return self

    def __exit__(self, *exception: object) -> None:
        self._channel.close()

    def start(self, name: str, timeout_s: float = CALL_S, /, **fields: object) -> Any:
        """Send one request to a method such as ``Put``. Return a future, or an iterator for a streaming method."""
        method = _METHODS[name]
        if method.path in STREAMING:
            return self.stream(name, [fields], timeout_s)
        request = method.request(**fields)
        definition = (method.path, method.request.SerializeToString, method.response.FromString)
        return self._channel.unary_unary(*definition).future(request, timeout_s, wait_for_ready=True)

    def stream(self, name: str, requests: Iterable[Mapping[str, object]], timeout_s: float = CALL_S) -> Any:
        """Send several requests to a streaming method, and return an iterator of the responses."""
        method = _METHODS[name]
        opened = self._channel.stream_stream(method.path, method.request.SerializeToString, method.response.FromString)
        return opened((method.request(**fields) for fields in requests), timeout_s, wait_for_ready=True)

    def call(self, name: str, timeout_s: float = CALL_S, /, **fields: object) -> Any:
        """Call a unary method, and return its response."""
        return self.start(name, timeout_s, **fields).result()


class Ports(ExitStack):
    """Clients that connect on first use and stay open until :meth:`close`. Each thread gets its own."""

    def __init__(self, lab: Lab) -> None:
        super().__init__()
        self._lab = lab
        self._local = threading.local()

    def _kept(self, name: str, connect: Callable[[], Any]) -> Any:
        clients = vars(self._local)
        if name not in clients:
            clients[name] = self.enter_context(connect())
        return clients[name]

    def native(self, first: int) -> blocking.Client:
        """Return a native client that knows all nodes, and prefers ``first``."""
        endpoints = [str(endpoint(k, "native")) for k in dict.fromkeys((first, *self._lab.nodes))]
        return self._kept(f"native {first}", lambda: blocking.connect(*endpoints, tls=self._lab.credentials))

    def http(self, node_id: int) -> Api:
        """Return an HTTP client of one node."""
        return self._kept(f"http {node_id}", Api(self._lab[node_id].api.url, self._lab.credentials).persistent)

    def etcd(self, *node_ids: int) -> Etcd:
        """Return a gRPC client of these nodes."""
        return self._kept(f"etcd {node_ids}", lambda: Etcd(self._lab, *node_ids))

    def put(self, port: str, node_id: int, key: str, value: bytes, lease: int = 0) -> None:
        """Write a key through one of :data:`PORTS`."""
        if port == "native":
            self.native(node_id).put(key, value, lease=lease, check=True)
        elif port == "http":
            self.http(node_id).send("PUT", f"/v1/kv/{key}", {"lease": lease} if lease else {}, value, CALL_S)
        else:
            self.etcd(node_id).call("Put", key=key.encode(), value=value, lease=lease)


def read_keys(api: Api, prefix: str = "") -> dict[str, tuple[str, int]]:
    """Return the value and the version of each key with ``prefix``, from a linearizable read."""
    items = api.get("/v1/kv", {"prefix": prefix}, CALL_S).to_json()["items"]
    return {item["key"]: (item["value"], item["version"]) for item in items}
