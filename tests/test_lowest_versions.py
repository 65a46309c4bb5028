"""A node works with the lowest dependency versions that pyproject.toml allows."""

import base64
import json
import os
import shutil
import ssl
import subprocess
import sys
import time
import tomllib
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import grpc
from packaging.requirements import Requirement
from twisted.trial import unittest

from tests import ROOT
from tests.tiers import thorough
from txvbcast.api.etcd.rpcs import UNARY
from txvbcast.deploy.local_cluster import claim_base_port

HOST = "127.0.0.1"
TIMEOUT_S = 60

#: Without PYTHONPATH, the new environment can import only what is installed in it.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "VBCAST_"))}

NATIVE_CLIENT = """
import sys
from txvbcast.client import Credentials, blocking

with blocking.connect(sys.argv[1], tls=Credentials(cert="cluster/certs/admin.pem"), timeout=60) as client:
    client.put("native", b"1", timeout=60)
    print(client.get("native", timeout=60).value.decode())
"""


def lowest_versions() -> list[str]:
    """Return a ``name==version`` pin at the lower bound of each dependency, including the ``logind`` extra."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    pins = []
    for requirement in map(Requirement, project["dependencies"] + project["optional-dependencies"]["logind"]):
        (lowest,) = [each.version for each in requirement.specifier if each.operator == ">="]
        pins.append(f"{requirement.name}=={lowest}")
    return pins


@thorough
class LowestVersionsTests(unittest.TestCase):
    """Installs the project into a new virtual environment, which needs a package index."""

    timeout = 900

    def setUp(self) -> None:
        self.directory = Path(self.mktemp()).absolute()
        self.directory.mkdir()
        self.bin = self.directory / "venv" / "bin"
        self.certs = self.directory / "cluster" / "certs"
        self.addCleanup(shutil.rmtree, self.directory / "venv", ignore_errors=True)

    def execute(self, *command: str | Path) -> str:
        """Run a command that must succeed, and return its output."""
        done = subprocess.run(command, cwd=self.directory, env=ENVIRONMENT, capture_output=True, text=True, timeout=600)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def install(self) -> None:
        source = self.directory / "source"  # a copy, because setuptools leaves build files in the source tree
        for package in ("txvbcast", "twisted"):
            shutil.copytree(ROOT / package, source / package, ignore=shutil.ignore_patterns("__pycache__", "*.cache"))
        for name in ("pyproject.toml", "setup.py", "README.md"):
            shutil.copy(ROOT / name, source)
        self.execute(sys.executable, "-m", "venv", "venv")
        self.execute(self.bin / "pip", "install", "--no-compile", f"{source}[logind]", *lowest_versions())

    def start_node(self) -> None:
        """Create a one-node cluster with TLS, start it, and wait until it accepts connections."""
        base, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        self.native_port, self.http_port, self.etcd_port = base + 11, base + 12, base + 13
        self.execute(self.bin / "vbcast", "init", "cluster", "--nodes", "1", "--base-port", str(base))
        log = self.directory / "node.log"
        with log.open("wb") as output:
            command = [self.bin / "twistd", "-n", "--pidfile=", "vbcast", "--config", "cluster/node1.yaml"]
            node = subprocess.Popen(command, cwd=self.directory, env=ENVIRONMENT, stdout=output, stderr=output)
        self.addCleanup(node.wait)
        self.addCleanup(node.kill)
        deadline = time.monotonic() + TIMEOUT_S
        while node.poll() is None and time.monotonic() < deadline:
            try:
                self.request(self.http_port, "GET", "/v1/status")
                return
            except ConnectionError:
                time.sleep(0.1)
        self.fail(f"the node did not start:\n{log.read_text()}")

    def request(self, port: int, method: str, path: str, body: bytes | None = None) -> bytes:
        """Make an HTTPS request that must succeed, and return the response body."""
        context = ssl.create_default_context(cafile=self.certs / "ca.pem")
        context.load_cert_chain(self.certs / "admin.pem", self.certs / "admin-key.pem")
        connection = HTTPSConnection(HOST, port, timeout=TIMEOUT_S, context=context)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            content = response.read()
        finally:
            connection.close()
        self.assertEqual(response.status, 200, content)
        return content

    def call_json(self, method: str, **fields: bytes) -> Any:
        body = json.dumps({name: base64.b64encode(value).decode() for name, value in fields.items()})
        return json.loads(self.request(self.etcd_port, "POST", f"/v3/kv/{method}", body.encode()))

    def call_grpc(self, method: str, **fields: bytes) -> Any:
        path = f"/etcdserverpb.KV/{method}"
        request, response = UNARY[path].request, UNARY[path].response
        files = [(self.certs / name).read_bytes() for name in ("ca.pem", "admin-key.pem", "admin.pem")]
        credentials, options = grpc.ssl_channel_credentials(*files), [("grpc.enable_http_proxy", 0)]
        with grpc.secure_channel(f"{HOST}:{self.etcd_port}", credentials, options) as channel:
            call = channel.unary_unary(path, request.SerializeToString, response.FromString)
            return call(request(**fields), timeout=TIMEOUT_S)

    def test_every_port_serves_a_put_and_a_get(self) -> None:
        self.install()
        self.execute(self.bin / "python", "-c", "import txvbcast.adapters.logind")
        self.start_node()

        self.assertEqual(
            self.execute(self.bin / "python", "-c", NATIVE_CLIENT, f"tcp:{HOST}:{self.native_port}"), "1\n"
        )

        self.request(self.http_port, "PUT", "/v1/kv/http", b"2")
        self.assertEqual(self.request(self.http_port, "GET", "/v1/kv/http"), b"2")

        self.call_grpc("Put", key=b"grpc", value=b"3")
        self.assertEqual([found.value for found in self.call_grpc("Range", key=b"grpc").kvs], [b"3"])

        self.call_json("put", key=b"json", value=b"4")
        found = self.call_json("range", key=b"json")["kvs"]
        self.assertEqual([base64.b64decode(each["value"]) for each in found], [b"4"])
