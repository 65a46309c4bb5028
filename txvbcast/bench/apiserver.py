"""Run kube-apiserver on an etcd API, and send requests to it."""

import contextlib
import http.client
import json
import secrets
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.deploy.init_files import DEFAULT_HOST
from txvbcast.security.cert_dir import ADMIN, CertDirectory

NAMESPACE: Final = "/api/v1/namespaces/default"
#: How long the API server may take to start, and to respond to a request.
TIMEOUT_S: Final = 120.0


@attrs.frozen
class ApiServer:
    """The address of a Kubernetes API server on this machine, and an administrator's credentials for it."""

    port: int
    context: ssl.SSLContext
    token: str

    def connect(self) -> contextlib.closing[KubeConnection]:
        """Return a context manager with a new connection, which only one thread may use."""
        return contextlib.closing(KubeConnection(self))


class KubeConnection:
    """A persistent HTTP/1.1 connection to a Kubernetes API server."""

    def __init__(self, server: ApiServer) -> None:
        self._http = http.client.HTTPSConnection(DEFAULT_HOST, server.port, timeout=TIMEOUT_S, context=server.context)
        self._headers = {"Authorization": f"Bearer {server.token}", "Content-Type": "application/json"}

    def open(self, method: str, path: str, document: Any = None) -> http.client.HTTPResponse:
        """Send a request, and return the response with its body unread.

        :raises CommandError: if the server is unreachable or reports an error.
        """
        try:
            self._http.request(method, path, None if document is None else json.dumps(document), self._headers)
            response = self._http.getresponse()
        except (OSError, http.client.HTTPException) as error:
            self._http.close()
            raise CommandError("unreachable", f"{method} {path} failed: {error}") from error
        if response.status >= 300:
            detail = response.read().decode(errors="replace")[:300]
            raise CommandError("unreachable", f"{method} {path} failed with status {response.status}: {detail}")
        return response

    def call(self, method: str, path: str, document: Any = None) -> bytes:
        """Like :meth:`open`, but return the body."""
        return self.open(method, path, document).read()

    def close(self) -> None:
        """Close the connection."""
        self._http.close()


@contextlib.contextmanager
def running_apiserver(program: str, endpoints: Sequence[str], certs: CertDirectory) -> Iterator[ApiServer]:
    """Run kube-apiserver for the duration of the ``with`` block. It has no watch cache for ConfigMaps.

    :param endpoints: the etcd API addresses.
    :param certs: a cluster's certificates. The API server uses the administrator's, and serves with that of node 1.
    :raises CommandError: if the API server does not start.
    """
    client, own = certs.files(ADMIN), certs.files("node1")
    server = ApiServer(_free_port(), ssl.create_default_context(cafile=certs.ca), secrets.token_hex(16))
    with tempfile.TemporaryDirectory(prefix="vbcast-bench-kubernetes-") as name:
        tokens, log = Path(name, "tokens.csv"), Path(name, "log")
        tokens.write_text(f"{server.token},admin,admin,system:masters\n")
        flags = {
            "bind-address": DEFAULT_HOST,
            "advertise-address": DEFAULT_HOST,
            "secure-port": server.port,
            "endpoint-reconciler-type": "none",  # it rejects loopback addresses
            "tls-cert-file": own.certificate,
            "tls-private-key-file": own.key,
            "cert-dir": name,
            "token-auth-file": tokens,
            "authorization-mode": "RBAC",
            "service-account-issuer": f"https://{DEFAULT_HOST}:{server.port}",
            "service-account-key-file": own.certificate,
            "service-account-signing-key-file": own.key,
            "service-cluster-ip-range": "10.96.0.0/24",
            "etcd-servers": ",".join(f"https://{endpoint}" for endpoint in endpoints),
            "etcd-cafile": client.ca,
            "etcd-certfile": client.certificate,
            "etcd-keyfile": client.key,
            "watch-cache-sizes": "configmaps#0",
        }
        command = [program, *(f"--{flag}={value}" for flag, value in flags.items())]
        with log.open("wb") as output:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        try:
            _wait_until_ready(server, process, log)
            yield server
        finally:
            process.kill()
            process.wait()


def _free_port() -> int:
    with socket.create_server((DEFAULT_HOST, 0)) as probe:
        return int(probe.getsockname()[1])


def _wait_until_ready(server: ApiServer, process: subprocess.Popen[bytes], log: Path) -> None:
    until_s = time.monotonic() + TIMEOUT_S
    with server.connect() as connection:
        while process.poll() is None and time.monotonic() < until_s:
            with contextlib.suppress(CommandError):
                connection.call("GET", "/readyz")
                connection.call("GET", NAMESPACE)
                return
            time.sleep(0.1)
    tail = log.read_text(errors="replace")[-500:]
    raise CommandError("unreachable", f"kube-apiserver failed to start; log tail: {tail}")
