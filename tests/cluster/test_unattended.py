"""A cluster from ``vbcast create`` and ``vbcast join`` outlives several certificates without an operator."""

import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.cluster.running import LONG_TIMEOUT_S, common_master
from tests.tiers import sensitive, thorough
from txvbcast.admin_client.http_client import Api
from txvbcast.client import blocking
from txvbcast.deploy.local_cluster import LocalNode, claim_base_port
from txvbcast.security.client_credentials import ClientCredentials

LIFETIME_S: Final = 54


@thorough
@sensitive
class UnattendedTests(unittest.TestCase):
    timeout = 600

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        base, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        self.port = base + 10
        self.nodes: dict[int, LocalNode] = {}
        self.on(1, "create", "--host", "127.0.0.1", "--port", self.port)
        file = self.folder / "h1" / "node1.yaml"
        text = file.read_text().replace("security: {", f"security: {{cert_lifetime: {LIFETIME_S}s, ")
        file.write_text(f"{text}heartbeat: {{timeout: {LONG_TIMEOUT_S}s}}\n")
        self.admin = ClientCredentials(cert=self.folder / "h1" / "certs" / "admin.pem")
        self.add(1)
        for k in (2, 3):
            self.on(k, "join", self.vbcast("members", "invite").strip(), "--host", f"127.0.0.{k}")
            self.add(k)
        for k in self.nodes:  # so that all certificates become due together
            self.on(k, "cert", "renew")

    def vbcast(self, *words: object) -> str:
        return vbcast("--node", f"127.0.0.1:{self.port + 2}", *words).stdout

    def on(self, k: int, *words: object) -> None:
        self.vbcast(*words, "--home", self.folder / f"h{k}")

    def add(self, k: int) -> None:
        home, api = self.folder / f"h{k}", Api(f"https://127.0.0.{k}:{self.port + 2}", self.admin)
        node = self.nodes[k] = LocalNode(k, home / f"node{k}.yaml", home / f"node{k}", home / "log", api)
        self.addCleanup(node.stop)
        self.start(k)
        self.wait(lambda: k in self.status(k)["quorum"]["voters"])

    def start(self, k: int) -> None:
        self.nodes[k].start()
        self.wait(lambda: common_master(self.nodes.values()) is not None)

    def logs(self) -> str:
        return "".join(f"\n--- node {k} ---\n{node.log.read_text()[-3000:]}" for k, node in self.nodes.items())

    def status(self, k: int) -> Any:
        """Return a running node's status over a new connection, which requires a valid certificate."""
        return self.nodes[k].api.get("/v1/status", wait_s=30).to_json()

    def wait(self, condition: Callable[[], object]) -> None:
        until_s = time.monotonic() + 4 * LIFETIME_S
        while not condition():
            if time.monotonic() > until_s:
                self.fail(self.logs())
            time.sleep(0.25)

    def test_no_write_fails_during_three_lifetimes_with_restarts_and_a_signer_outage(self) -> None:
        began_s, stopping = time.monotonic(), threading.Event()
        written: list[str] = []
        failures: list[Exception] = []
        client = blocking.connect(*(f"127.0.0.{k}:{self.port + 1}" for k in self.nodes), tls=self.admin)
        self.addCleanup(client.close)

        def write() -> None:
            while not stopping.wait(0.02):
                try:
                    client.put(key := f"key/{len(written)}", b"value", timeout=20, check=True)
                    written.append(key)
                except Exception as error:  # noqa: BLE001 - asserted below
                    failures.append(error)

        def pass_lifetimes(count: float) -> None:
            def have_passed() -> bool:
                self.assertGreater(min(self.status(k)["security"]["valid_ms"] for k in self.nodes), 0)
                return time.monotonic() > began_s + count * LIFETIME_S

            self.wait(have_passed)

        writer = threading.Thread(target=write)
        writer.start()
        self.addCleanup(writer.join)
        self.addCleanup(stopping.set)

        pass_lifetimes(0.3)
        self.nodes[1].stop()
        self.wait(lambda: all(self.status(k)["security"]["problems"] for k in (2, 3)))
        self.start(1)
        for count, k in ((1.1, 2), (1.5, 3), (1.9, 1), (2.3, 2), (2.7, 3)):
            pass_lifetimes(count)
            self.nodes[k].stop()
            self.start(k)
        pass_lifetimes(3)
        stopping.set()
        writer.join()

        self.assertEqual(failures, [], self.logs())
        self.assertGreater(len(written), 3 * LIFETIME_S)
        for k, node in self.nodes.items():
            self.assertEqual(node.api.get(f"/v1/kv/{written[-1]}", wait_s=30).content, b"value")
            self.assertEqual(self.status(k)["security"]["lifetime_ms"], LIFETIME_S * 1000)
