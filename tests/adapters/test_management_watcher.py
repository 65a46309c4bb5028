"""Tests of the watchers for Proxmox, vCenter and KubeVirt, with real nodes and the mocks of the adapters' tests."""

import json
import os
import signal
import socket
import sys
from pathlib import Path

import yaml

from tests import ROOT
from tests.adapters.fake_proxmox import TOKEN, FakeProxmox
from tests.adapters.management import HttpsServer
from tests.adapters.test_kubevirt import Kubernetes
from tests.adapters.test_vcenter import PASSWORD, USER, FakeVCenter
from tests.adapters.watcher_case import Watcher
from tests.cli.invocation import vbcast
from tests.cluster.running import ClusterCase
from tests.patience import WAIT_S
from tests.security.certified import directory
from tests.tiers import thorough
from txvbcast.wire.absence_sources import parse_source

VBCAST = Path(sys.executable).with_name("vbcast")


@thorough
class ManagementWatcherTests(ClusterCase):
    has_other_clients = True
    timeout = 5 * WAIT_S

    def setUp(self):
        super().setUp()
        self.make()
        self.run_cluster()
        self.admin("role", "add", "hosts")
        self.admin("role", "allow", "hosts", "announce")
        self.admin("user", "add", "hypervisor", "--role", "hosts")
        self.token = max(self.admin("user", "token", "hypervisor").split(), key=len)
        self._wait_everywhere()
        self.folder = Path(self.mktemp()).absolute()
        self.certs, self.secret = directory(self.folder / "certs", "f" * 32), self.folder / "secret"

    def admin(self, *words):
        return vbcast("--node", self.cluster[2].api.url, "--cert", self.cluster.admin, *words).stdout

    def spawn(self, *words, **variables):
        environment = {
            "PYTHONPATH": str(ROOT),
            "PATH": os.environ["PATH"],
            "VBCAST_NODE": self.cluster[3].api.url,
            "VBCAST_TOKEN": self.token,
            "VBCAST_CA": self.cluster.admin.with_name("ca.pem"),
        }
        watcher = Watcher(Path(self.mktemp()).absolute(), [VBCAST, "watch", *words], environment | variables)
        self.addCleanup(lambda: self.assertNotRegex(watcher.log, "Traceback|5ec4e7"))
        self.addCleanup(watcher.stop)
        return watcher

    def wait_logged(self, watcher, text, count=1):
        self.wait_until(repr(text), lambda: watcher.log.count(text) >= count or watcher.process.poll() is not None)
        self.assertGreaterEqual(watcher.log.count(text), count, watcher.log)

    def assert_fails(self, watcher, text):
        self.assertEqual(watcher.process.wait(WAIT_S), 3 if text.startswith("cannot reach") else 1, watcher.log)
        self.assertIn(text, watcher.log)

    def wait_absent(self, node_id, source):
        owned = f"{source} [hypervisor]"

        def absences():
            rows = self.cluster[3].status()["members"]
            absent = (each for each in rows if each["kind"])
            return {each["node_id"]: parse_source(each["source"] or "").requested == owned for each in absent}

        self.wait_until(f"only node {node_id} is absent", lambda: absences() == {node_id: True})
        self.wait_until("it knows that", lambda: self.cluster[node_id].status()["state"] == "inactive")

    def wait_ended(self, watcher, outcome):
        self.wait_logged(watcher, f": {outcome}\n")
        self.wait_home()

    def test_proxmox(self):
        proxmox = FakeProxmox()
        url = HttpsServer(self, self.certs, proxmox.respond).url
        words = ("proxmox", "--url", url, "--token-file", self.secret, "--ca-file", self.certs.ca)
        self.assert_fails(self.spawn(*words, "103=node1"), f"cannot watch proxmox: cannot read {self.secret}")
        self.secret.write_text(f"{TOKEN}0")
        self.assert_fails(self.spawn(*words, "103=node1"), "status 401; check that the credential")
        self.secret.write_text(TOKEN)
        self.assert_fails(self.spawn(*words, "999=node1"), "give the token VM.Audit on /vms/999")
        self.assert_fails(self.spawn(*words[:-1], self.cluster.admin.with_name("ca.pem"), "103=node1"), "CA file")
        self.assert_fails(self.spawn(*words, "103=node1", VBCAST_CA=self.certs.ca), "cannot reach https://")

        # Neither an unknown VM nor an unknown member stops the watching of the others.
        pairs = ("999=node3", "101=node9", "102=node2", "103=node1")
        supervisor = self.enterContext(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        supervisor.bind("")
        supervisor.settimeout(WAIT_S)
        watcher = self.spawn(*words, *pairs, NOTIFY_SOCKET=f"@{supervisor.getsockname()[1:].decode()}")
        self.assertEqual(supervisor.recv(100), b"READY=1")
        self.wait_logged(watcher, "Proxmox does not list VM 999")
        self.wait_logged(watcher, "(member node9): the cluster has no such member")
        proxmox.vm["lock"] = "migrate"
        self.wait_absent(1, "proxmox-watcher migrate_out")
        proxmox.vm["status"] = "io-error"
        self.wait_ended(watcher, "failed")

        # A new watcher ends an absence whose end the last one has missed.
        proxmox.guests[2]["lock"] = "migrate"
        self.wait_absent(2, "proxmox-watcher migrate_out")
        watcher.stop(signal.SIGKILL)
        proxmox.guests[2]["lock"] = ""
        self.wait_ended(self.spawn(*words, *pairs), "done")

    def test_vcenter(self):
        vcenter = FakeVCenter()
        vcenter.idle_vms = ["vm-43", "vm-44"]
        url = HttpsServer(self, self.certs, vcenter.respond).url
        words = ("vcenter", "--url", url, "--login", USER, "--password-file", self.secret, "--ca-file", self.certs.ca)
        words += ("vm-43=node1", "vm-42=node2", "vm-44=node3")
        self.secret.write_text("wrong")
        self.assert_fails(self.spawn(*words), "'InvalidLogin'; check the user name and the password")
        self.assertEqual(vcenter.logins, 1)

        self.secret.write_bytes(PASSWORD.encode())
        watcher = self.spawn(*words)
        self.wait_logged(watcher, "connected to vcenter", 3)
        vcenter.tasks["t1"] = ("Drm.ExecuteStorageVmotionLro", "running")
        self.wait_absent(2, "vcenter-watcher storage")
        self.assertEqual(vcenter.logins, 2)
        vcenter.session = "expired"
        vcenter.tasks["t1"] = ("Drm.ExecuteStorageVmotionLro", "error")
        self.wait_ended(watcher, "failed")
        self.assertEqual((watcher.stop(), vcenter.logins), (0, 3))
        self.assertNotIn("cannot", watcher.log)

    def test_kubevirt_with_the_role_and_arguments_of_the_manifest(self):
        kubernetes = Kubernetes(self, self.folder, self.certs, dict.fromkeys(("db-1", "db-2"), ""))
        objects = list(yaml.safe_load_all((ROOT / "examples/kubevirt/watcher.yaml").read_text()))
        for each in objects:
            group = "/api/v1" if each["apiVersion"] == "v1" else f"/apis/{each['apiVersion']}"
            path = f"{group}/namespaces/default/{each['kind'].lower()}s?fieldValidation=Strict"
            kubernetes.client.call("POST", path, each)
        pod = objects[-1]["spec"]["template"]["spec"]
        path = f"/api/v1/namespaces/default/serviceaccounts/{pod['serviceAccountName']}/token"
        (self.folder / "token").write_text(json.loads(kubernetes.client.call("POST", path, {}))["status"]["token"])
        (self.folder / "ca.crt").write_bytes(self.certs.ca.read_bytes())
        (container,) = pod["containers"]
        words = [*container["command"][2:], *container["args"]]
        for name, value in {
            "$(KUBERNETES_SERVICE_HOST)": "127.0.0.1",
            "$(KUBERNETES_SERVICE_PORT_HTTPS)": str(kubernetes.port),
            "$(NAMESPACE)": "default",
            "/var/run/secrets/kubernetes.io/serviceaccount": str(self.folder),
        }.items():
            words = [each.replace(name, value) for each in words]

        watcher = self.spawn(*words)
        self.wait_logged(watcher, "db-3 returned status 404")  # a stopped VM has no instance
        kubernetes.set_status("db-2", migrationState={"migrationUid": "a"})
        self.wait_absent(2, "kubevirt-watcher migrate_out")
        kubernetes.set_status("db-2", migrationState={"migrationUid": "a", "completed": True})
        self.wait_ended(watcher, "done")
