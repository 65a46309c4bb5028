"""The ``kubevirt`` adapter against a real kube-apiserver. The test takes the part of KubeVirt's controllers."""

import json
from pathlib import Path
from typing import Any

from twisted.trial import unittest

from tests.adapters.management import OTHER_UUID, UUID, ManagementCase
from tests.api.etcd.dbfile.servers import etcd
from tests.cluster.test_kubernetes_migration import get
from tests.tiers import extended
from tests.tools import tool
from txvbcast.adapters.kubevirt import PAGE_ITEMS
from txvbcast.bench.apiserver import NAMESPACE, running_apiserver
from txvbcast.security.cert_dir import CertDirectory

INSTANCES = "/apis/kubevirt.io/v1/namespaces/default/virtualmachineinstances"
RBAC = "/apis/rbac.authorization.k8s.io/v1/namespaces/default"
SCHEMA = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
DEFINITION = {
    "metadata": {"name": "virtualmachineinstances.kubevirt.io"},
    "spec": {
        "group": "kubevirt.io",
        "scope": "Namespaced",
        "names": {"plural": "virtualmachineinstances", "kind": "VirtualMachineInstance"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": SCHEMA}],
    },
}
TIME = "2026-01-01T00:00:00Z"


class Kubernetes:
    """An API server that knows KubeVirt's instances, and runs until the end of a test.

    :param instances: the firmware UUID of each instance, by name.
    """

    def __init__(self, test: unittest.TestCase, folder: Path, certs: CertDirectory, instances: dict[str, str]) -> None:
        store = test.enterContext(etcd(folder / "etcd", certs))
        server = test.enterContext(running_apiserver(tool("kube-apiserver"), [store.address], certs))
        self.port, self.client = server.port, test.enterContext(server.connect())
        self.client.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION)
        get(self.client, INSTANCES)
        for name, uuid in instances.items():
            kind = {"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance"}
            self.create(INSTANCES, name, **kind, spec={"domain": {"firmware": {"uuid": uuid}}})

    def create(self, path: str, name: str, **fields: Any) -> None:
        self.client.call("POST", path, {"metadata": {"name": name}, **fields})

    def set_status(self, name: str, **status: Any) -> None:
        instance = get(self.client, f"{INSTANCES}/{name}")
        self.client.call("PUT", f"{INSTANCES}/{name}", {**instance, "status": status})


class KubeVirtTests(ManagementCase):
    plugin = "kubevirt"

    def start_kubernetes(self) -> None:
        """Start an API server with more than a page of instances, of which the last is the test's VM, ``web``."""
        instances = {**{f"other-{n}": OTHER_UUID for n in range(PAGE_ITEMS)}, "web": UUID}
        self.kube = Kubernetes(self, self.folder, self.certs, instances)
        self.options.update(url=f"https://127.0.0.1:{self.kube.port}", namespace="default")

    def set_migration(self, status: dict[str, Any] | None = None, **state: Any) -> None:
        self.kube.set_status("web", **(status or {}), migrationState=state)

    @extended
    async def test_service_account_with_the_documented_role_sees_each_migration(self) -> None:
        self.start_kubernetes()
        self.kube.create(f"{NAMESPACE}/serviceaccounts", "watch")
        response = self.kube.client.call("POST", f"{NAMESPACE}/serviceaccounts/watch/token", {})
        self.secret_file.write_text(json.loads(response)["status"]["token"])
        sink = self.start()
        self.assertIn("status 403; allow the credential to read this VM", await self.problem())

        rule = {"apiGroups": ["kubevirt.io"], "resources": ["virtualmachineinstances"], "verbs": ["get", "list"]}
        self.kube.create(f"{RBAC}/roles", "watch", rules=[rule])
        subjects = [{"kind": "ServiceAccount", "name": "watch"}]
        self.kube.create(f"{RBAC}/rolebindings", "watch", roleRef={"kind": "Role", "name": "watch"}, subjects=subjects)
        self.assertEqual(await self.absences(), [])
        self.assertEqual(sink.of("connected")[0], (f"VM web at {self.options['url']}",))

        for outcome, end in {
            "done": {"completed": True, "endTimestamp": TIME},
            "failed": {"completed": True, "failed": True},
            "cancelled": {"failed": True, "abortStatus": "Succeeded"},
        }.items():
            for state in ({"endTimestamp": None}, {"startTimestamp": TIME, "abortStatus": "Aborting"}):
                self.set_migration(migrationUid=f"uid-{outcome}", **state)
                self.assertEqual(await self.absences(), ["migrate_out"])
            self.set_migration(migrationUid=f"uid-{outcome}", **end)
            self.assertEqual((await self.absences(), sink.of("end")[-1]), ([], (f"uid-{outcome}", outcome)))

        paused = {"type": "Paused", "status": "True", "reason": "PausedIOError"}
        self.set_migration({"conditions": [paused]}, migrationUid="uid")
        self.assertEqual(await self.absences(), ["migrate_out"])  # the guest runs, so the condition is out of date

        sink = self.watch("web")
        for fault in ({"phase": "Failed"}, {"conditions": [paused]}):
            self.set_migration({"conditions": [{**paused, "reason": "PausedByMigrationMonitor"}]}, migrationUid="uid")
            self.assertEqual(await self.absences(), ["migrate_out"])
            self.set_migration(fault, migrationUid="uid")
            self.assertEqual((await self.absences(), sink.of("end")[-1]), ([], ("uid", "failed")))

        self.start(vm="missing")
        self.assertIn("virtualmachineinstances/missing returned status 404", await self.problem())

    def test_names_that_would_change_the_path_are_rejected(self) -> None:
        self.options.update(url="https://127.0.0.1", namespace="default")
        for option in ("namespace", "vm"):
            error = self.assertRaises(ValueError, self.make, **{option: "../secrets"})
            self.assertIn(f"{option}: expected a Kubernetes name", str(error))
