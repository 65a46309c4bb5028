"""Move a Kubernetes control plane from etcd to txvbcast and back, with a real kube-apiserver."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator
from typing import Any

from tests.api.etcd.dbfile.servers import TIMEOUT_S, Server, etcd, run
from tests.api.etcd.servers import etcd_address
from tests.cluster.test_migration import MigrationCase, vbcast
from tests.tiers import extended
from tests.tools import tool
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.bench.apiserver import NAMESPACE, KubeConnection, running_apiserver
from txvbcast.deploy.local_cluster import LocalCluster
from txvbcast.security.cert_dir import CertDirectory

WIDGETS = "/apis/example.org/v1/namespaces/default/widgets"
DEFINITION = {
    "metadata": {"name": "widgets.example.org"},
    "spec": {
        "group": "example.org",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [
            {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
        ],
    },
}
LABELS = {"labels": {"app": "web"}}
POD = {"metadata": LABELS, "spec": {"containers": [{"name": "web", "image": "web"}]}}
#: The objects to create, by the path of their collection. An event has a lease in the store.
OBJECTS = {
    f"{NAMESPACE}/configmaps": {"data": {"large": "x" * 500_000}},
    f"{NAMESPACE}/secrets": {"data": {"binary": "AP8A"}},
    f"{NAMESPACE}/services": {"spec": {"ports": [{"port": 80}]}},
    f"{NAMESPACE}/events": {"involvedObject": {"namespace": "default"}, "message": "happened"},
    "/apis/apps/v1/namespaces/default/deployments": {
        "spec": {"selector": {"matchLabels": LABELS["labels"]}, "template": POD}
    },
    WIDGETS: {"apiVersion": "example.org/v1", "kind": "Widget"},
}


def get(kube: KubeConnection, path: str) -> Any:
    """Read a path, waiting until the API server serves it: custom resources take a moment."""
    until_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < until_s:
        with contextlib.suppress(CommandError):
            return json.loads(kube.call("GET", path))
        time.sleep(0.1)
    return json.loads(kube.call("GET", path))


def all_objects(kube: KubeConnection) -> dict[str, Any]:
    """Return the objects of every stored resource, by UID."""
    groups = [f"/apis/{group['preferredVersion']['groupVersion']}" for group in get(kube, "/apis")["groups"]]
    return {
        item["metadata"]["uid"]: item
        for group in {"/api/v1", "/apis/example.org/v1", *groups}
        for resource in get(kube, group)["resources"]
        if "watch" in resource["verbs"]
        for item in get(kube, f"{group}/{resource['name']}")["items"]
    }


@extended
class KubernetesMigrationTests(MigrationCase):
    def setUp(self) -> None:
        super().setUp()
        self.cluster = LocalCluster(self.folder / "txvbcast", 1, tls=True)
        self.addCleanup(self.cluster.stop)
        self.certs = CertDirectory(self.cluster.admin.parent)

    @contextlib.contextmanager
    def kubernetes(self, store: Server) -> Iterator[KubeConnection]:
        with running_apiserver(tool("kube-apiserver"), [store.address], self.certs) as server, server.connect() as kube:
            yield kube

    def create(self, kube: KubeConnection, name: str) -> None:
        for path, fields in OBJECTS.items():
            get(kube, path)
            kube.call("POST", path, {"metadata": {"name": name, **LABELS}, **fields})

    def assert_continues(self, kube: KubeConnection, before: dict[str, Any], name: str) -> None:
        """Assert that all objects exist, that ours are unchanged, and that their resource versions still work."""
        found = all_objects(kube)
        self.assertEqual([item["metadata"]["name"] for uid, item in before.items() if uid not in found], [])
        ours = {uid: item for uid, item in before.items() if item["metadata"].get("labels") == LABELS["labels"]}
        self.assertGreaterEqual(len(ours), len(OBJECTS))
        self.assertEqual({uid: found[uid] for uid in ours}, ours)

        path = f"{NAMESPACE}/configmaps"
        version = get(kube, path)["metadata"]["resourceVersion"]
        changed = {**get(kube, f"{path}/first"), "data": {"moved": name}}
        kube.call("PUT", f"{path}/first", changed)
        self.assertIn("409", self.assertRaises(CommandError, kube.call, "PUT", f"{path}/first", changed).message)
        self.create(kube, name)
        event = json.loads(kube.open("GET", f"{path}?watch=1&resourceVersion={version}").readline())
        self.assertEqual((event["type"], event["object"]["data"]), ("MODIFIED", {"moved": name}))
        kube.close()  # ends the watch; the next request reconnects

    def test_control_plane_keeps_all_objects_in_both_directions(self) -> None:
        with etcd(self.folder / "etcd", self.certs) as store:
            with self.kubernetes(store) as kube:
                kube.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION)
                self.create(kube, "first")
                objects = all_objects(kube)
            there = self.save(store, "there.db")
        self.assertGreater(len(objects), 150)

        self.assertEqual(json.loads(vbcast("restore", there, self.cluster.directory, "--json"))["warnings"], [])
        self.cluster.start()
        store = Server(etcd_address(self.cluster[1]), self.certs)
        with self.kubernetes(store) as kube:
            self.assert_continues(kube, objects, "second")
            objects = all_objects(kube)
        back = self.save(store, "back.db")
        self.cluster.stop_nodes()

        run("etcdutl", "snapshot", "restore", back, "--data-dir", self.folder / "back")
        with etcd(self.folder / "back", self.certs) as store, self.kubernetes(store) as kube:
            self.assert_continues(kube, objects, "third")
