"""The ``kubevirt`` adapter against a real kube-apiserver. The test takes the part of KubeVirt's controllers."""

from __future__ import annotations

import contextlib
import json
from typing import Any

from tests.adapters.management import OTHER_UUID, UUID, ManagementCase
from tests.api.etcd.dbfile.servers import etcd
from tests.cluster.test_kubernetes_migration import get
from tests.tiers import extended
from tests.tools import tool
from txvbcast.adapters.kubevirt import PAGE_ITEMS
from txvbcast.bench.apiserver import NAMESPACE, running_apiserver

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


class KubeVirtTests(ManagementCase):
    plugin = "kubevirt"

    def start_kubernetes(self) -> None:
        """Start an API server with more than a page of instances, of which the last is the test's VM, ``web``."""
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        store = stack.enter_context(etcd(self.folder / "etcd", self.certs))
        server = stack.enter_context(running_apiserver(tool("kube-apiserver"), [store.address], self.certs))
        self.kube = stack.enter_context(server.connect())
        self.options.update(url=f"https://127.0.0.1:{server.port}", namespace="default")
        self.kube.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION)
        get(self.kube, INSTANCES)
        for name, uuid in {**{f"other-{n}": OTHER_UUID for n in range(PAGE_ITEMS)}, "web": UUID}.items():
            kind = {"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance"}
            self.create(INSTANCES, name, **kind, spec={"domain": {"firmware": {"uuid": uuid}}})

    def create(self, path: str, name: str, **fields: Any) -> None:
        self.kube.call("POST", path, {"metadata": {"name": name}, **fields})

    def set_migration(self, **state: Any) -> None:
        instance = get(self.kube, f"{INSTANCES}/web")
        self.kube.call("PUT", f"{INSTANCES}/web", {**instance, "status": {"migrationState": state}})

    @extended
    async def test_service_account_with_the_documented_role_sees_each_migration(self) -> None:
        self.start_kubernetes()
        self.create(f"{NAMESPACE}/serviceaccounts", "watch")
        token = json.loads(self.kube.call("POST", f"{NAMESPACE}/serviceaccounts/watch/token", {}))["status"]["token"]
        self.secret_file.write_text(token)
        sink = self.start()
        self.assertIn("status 403; allow the credential to read this VM", await self.problem())

        rule = {"apiGroups": ["kubevirt.io"], "resources": ["virtualmachineinstances"], "verbs": ["get", "list"]}
        self.create(f"{RBAC}/roles", "watch", rules=[rule])
        subjects = [{"kind": "ServiceAccount", "name": "watch"}]
        self.create(f"{RBAC}/rolebindings", "watch", roleRef={"kind": "Role", "name": "watch"}, subjects=subjects)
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

        self.start(vm="missing")
        self.assertIn("virtualmachineinstances/missing returned status 404", await self.problem())

    def test_names_that_would_change_the_path_are_rejected(self) -> None:
        self.options.update(url="https://127.0.0.1", namespace="default")
        for option in ("namespace", "vm"):
            error = self.assertRaises(ValueError, self.make, **{option: "../secrets"})
            self.assertIn(f"{option}: expected a Kubernetes name", str(error))
