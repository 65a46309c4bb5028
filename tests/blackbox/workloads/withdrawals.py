"""Credentials that are withdrawn while a client uses them. No node that has applied that may serve the client."""

import contextlib
import http.client
from collections.abc import Iterable, Iterator

from tests.blackbox.disturbance import Violation
from tests.blackbox.lab import endpoint
from tests.blackbox.ports import CALL_S, eventually
from tests.blackbox.workloads.base import Step, Workload
from tests.cluster.open_access import Gateway, Http, Secret
from txvbcast.config import ListenConfig
from txvbcast.deploy.init_files import CERTS
from txvbcast.errors import NoQuorum
from txvbcast.security.cert_dir import ADMIN, CertDirectory
from txvbcast.security.expiry import now
from txvbcast.security.files import read_certificates
from txvbcast.security.signing_requests import key_id


@contextlib.contextmanager
def _faults_are_transient() -> Iterator[None]:
    try:
        yield
    except (OSError, http.client.HTTPException) as error:
        raise NoQuorum(repr(error)) from error


class Withdrawals(Workload):
    """A new user's certificate, token or session is used on one node, and withdrawn through another."""

    required = ("certificate", "token", "session")
    rest = 2.0
    pause_s = 5.0

    def steps(self) -> Iterable[Step]:
        self._certs = CertDirectory(self.lab.directory / CERTS)
        self._ended: list[tuple[str, Secret]] = []
        return (self._withdraw,)

    def _listen(self, node_id: int) -> ListenConfig:
        return ListenConfig(*(endpoint(node_id, port) for port in ("peer", "native", "http", "etcd")))

    def _send(self, method: str, path: str, body: dict[str, object] | None = None, node_id: int = 0) -> dict:
        return self.ports.http(node_id or self.any_node()).send(method, path, body=body, wait_s=CALL_S).to_json()

    def _issue(self, kind: str, name: str) -> tuple[Secret, tuple]:
        """Return a new credential, and the request that withdraws it."""
        password, files = "secret" if kind == "session" else "", self._certs.files(ADMIN)
        self._send(
            "POST", "/v1/users", {"name": name, "roles": ["write"], "password": password}, issuer := self.any_node()
        )
        if kind == "certificate":
            files = self._certs.add_user(name, now())
            key = key_id(read_certificates(files.certificate)[0].public_key())
            return Secret(files), ("POST", "/v1/revocations", {"key_id": key.hex()})
        if kind == "token":
            token = self._send("POST", "/v1/tokens", {"user": name})
            return Secret(files, token["token"]), ("DELETE", f"/v1/tokens/{token['id']}")
        session = self.ports.etcd(issuer).call("Authenticate", name=name, password=password).token
        return Secret(files, session), ("PUT", f"/v1/users/{name}", {"password": ""})

    def _withdraw(self) -> None:
        kind, node_id = min(self.required, key=self.done.__getitem__), self.any_node()
        secret, request = self._issue(kind, name := f"withdrawn{next(self.numbers)}")
        self._send("GET", "/v1/revocations", node_id=node_id)  # a read barrier
        with _faults_are_transient(), self.rng.choice((Http, Gateway))(self._listen(node_id), secret) as client:
            if not client.is_served():
                raise NoQuorum("the node does not serve the client")
            self._send(*request)
            self._ended.append((name, secret))
            self._send("GET", "/v1/revocations", node_id=node_id)
            if client.is_served():
                raise Violation(f"node {node_id} served the open connection of {name} after its {kind} was withdrawn")
        self.done[kind] += 1

    def check(self) -> Iterable[str]:
        for node_id in self.lab.nodes:
            eventually(self.lab, "a read", lambda k=node_id: self._send("GET", "/v1/revocations", node_id=k))
            for name, secret in self._ended[:3] + self._ended[3:][-3:]:
                if secret.ask(self._listen(node_id), "GET", "/v1/status")[0] == 200:
                    yield f"node {node_id} accepts the withdrawn credential of {name}"
