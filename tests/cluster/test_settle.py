"""Settling a request ID in real clusters: with the manual's recipe, over HTTP and with ``vbcast``."""

import http.client
import json
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

from tests import ROOT
from tests.cluster.running import ClusterCase
from tests.docs.pages import DOCS, blocks
from tests.patience import WAIT_S
from tests.released.trees import run_vbcast
from tests.tiers import extended
from txvbcast.client import blocking
from txvbcast.config.file import load
from txvbcast.wire.kv import put_payload


def manual_recipe():
    """Return the manual's function ``book``."""
    names = {}
    page = (DOCS / "development" / "python-client.md").read_text()
    exec(next(block for block in blocks(page, "python") if "client.settle(" in block), names)
    return names["book"]


@extended
class SettleTests(ClusterCase):
    closed, has_other_clients = False, True

    def check_cluster(self):
        """Skip the comparison of the stores, which some of these clusters lack."""
        self._wait_everywhere()
        self._check_for_defects()

    def connect(self, node_id, **options):
        return self.enterContext(blocking.connect(str(load(self.cluster[node_id].config).listen.client), **options))

    def vbcast(self, node_ids, *words):
        ran = run_vbcast(ROOT, "--node", ",".join(self.cluster[k].api.url for k in node_ids), *words)
        return ran.returncode, ran.stdout + ran.stderr

    def configure(self, node_id, old, new):
        config = self.cluster[node_id].config
        self.assertIn(old, config.read_text())
        config.write_text(config.read_text().replace(old, new, 1))

    def test_request_in_the_socket_of_a_frozen_node_is_never_applied_after_its_settlement(self):
        cluster = self.start()
        connection = http.client.HTTPConnection(urlsplit(cluster[3].api.url).netloc, timeout=WAIT_S)
        self.addCleanup(connection.close)
        cluster[3].freeze()
        self.addCleanup(cluster[3].thaw)
        connection.request("PUT", "/v1/kv/key?request_id=order&timeout_ms=60000", b"value")
        code, output = self.vbcast([2], "settle", "order", "--timeout", "60s")
        cluster[3].thaw()
        self.assertEqual((code, output.partition(";")[0]), (1, "not applied"))
        response = connection.getresponse()
        self.assertEqual((response.status, json.load(response)["code"]), (409, "settled"))
        self.assertIsNone(self.connect(1).get("key", timeout=WAIT_S))

        self.assertEqual(self.vbcast([1], "kv", "put", "key", "value", "--request-id", "new order")[0], 0)
        code, output = self.vbcast([3], "--json", "settle", "new order", "--since", 0, "--timeout", "60s")
        self.assertEqual((code, json.loads(output)["seq"]), (0, self.connect(1).get("key", timeout=WAIT_S).version))

    def test_submit_in_the_socket_of_a_frozen_node_is_not_applied_after_its_settlement_is_forgotten(self):
        cluster, payload = self.start(), Path(self.mktemp()).absolute()
        payload.write_bytes(put_payload("key", b"value"))
        client = self.connect(1)
        cluster[3].freeze()
        self.addCleanup(cluster[3].thaw)
        words = "submit", "kv", "--file", payload, "--request-id", "late", "--timeout", "2s"
        self.assertEqual(self.vbcast([3], *words)[0], 4)
        self.assertFalse(client.settle("late", 0, timeout=WAIT_S).applied)
        for batch in range(21):
            names = [f"{batch}-{number}" for number in range(500)]
            sent = client.submit_many("kv", [put_payload("other", b"")] * 500, request_ids=names, timeout=WAIT_S)
            self.assertEqual(sent.failures, {})
        cluster[3].thaw()
        self.wait_home()
        self.assertEqual(self.vbcast([3], "kv", "put", "later", "value", "--timeout", "60s")[0], 0)
        self.assertIsNone(client.get("key", timeout=WAIT_S))

    def test_recipe_is_true_when_its_node_is_frozen_before_the_first_attempt(self):
        for node in self.make().nodes.values():
            node.config.write_text(node.config.read_text() + "\nresource_managers: [{name: seats, plugin: kv}]\n")
        self.run_cluster()
        frozen, other = self.connect(3, silence_timeout=WAIT_S), self.connect(1)
        book, client = manual_recipe(), SimpleNamespace(submit=frozen.submit, settle=other.settle)
        self.cluster[3].freeze()
        self.addCleanup(self.cluster[3].thaw)
        result = book(client, put_payload("seat", b"ann"))
        self.cluster[3].thaw()
        self.wait_home()
        frozen.submit("seats", put_payload("later", b""), timeout=WAIT_S)
        self.assertEqual((result, other.get("seat", rm="seats", timeout=WAIT_S)), (None, None))

    def test_cluster_without_a_store_settles_and_its_witness_is_skipped(self):
        self.make()
        self.configure(3, "#witness: false", "witness: true")
        for node in self.cluster.nodes.values():
            node.config.write_text(node.config.read_text() + "\nresource_managers: [{name: shop, plugin: program}]\n")
        self.run_cluster()
        code, output = self.vbcast([3], "settle", "order")
        self.assertEqual((code, "witness" in output), (2, True))
        self.assertEqual(self.vbcast([3, 2], "settle", "order", "--timeout", "60s")[0], 1)
