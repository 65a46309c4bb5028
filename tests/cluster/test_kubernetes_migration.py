"""Run the commands of ``docs/operations/migrating-from-etcd.md`` on three etcd members and a kube-apiserver."""

import contextlib
import http.client
import json
import os
import re
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from tests.api.etcd.dbfile.servers import TIMEOUT_S
from tests.cluster.kubeadm_host import TOKEN, KubeadmHost
from tests.docs.pages import DOCS, blocks
from tests.tiers import thorough
from tests.tools import path_with
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.status_fields import read_status
from txvbcast.bench.apiserver import NAMESPACE, ApiServer, KubeConnection
from txvbcast.deploy.local_cluster import claim_base_port

PAGE = (DOCS / "operations/migrating-from-etcd.md").read_text().replace("\\\n", "")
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


@thorough
class KubernetesMigrationTests(SynchronousTestCase):
    """The API server runs on host 2, whose node joins, and uses only its local member, as kubeadm arranges it."""

    def setUp(self) -> None:
        self.path = f"{Path(sys.executable).parent}{os.pathsep}{path_with('etcdctl', 'etcdutl', 'kubeadm')}"
        base, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        self.port = base + 10
        folder = Path(self.mktemp()).absolute()
        self.hosts = [KubeadmHost(folder, k, ("etcd", "kube-apiserver") if k == 2 else ("etcd",)) for k in (1, 2, 3)]
        for host in self.hosts:
            self.addCleanup(host.stop)
            host.provision(self.hosts)
        for host in self.hosts:
            host.supervise()
        self.steps = iter(blocks(PAGE, "console"))

    def wait(self, condition: Callable[[], object]) -> None:
        until_s = time.monotonic() + TIMEOUT_S
        while time.monotonic() < until_s:
            with contextlib.suppress(CommandError, OSError):
                if condition():
                    return
            time.sleep(0.2)
            for host in self.hosts:
                host.supervise()
        self.assertTrue(condition(), "".join(host.logs() for host in self.hosts))

    def on(self, host: KubeadmHost, command: str) -> str:
        """Run a command of the page with this test's addresses and directories, and return its output."""
        usual = blocks(PAGE)[0].strip().replace(":2379", f":{host.client_port}")
        command = re.sub("^etcdctl", f"{usual} --dial-timeout=60s --command-timeout=60s", command)
        command = command.replace("/var/lib/etcd", str(host.data_dir)).replace("scp ", "cp ")
        for k, each in enumerate(self.hosts, 1):
            command = command.replace(f"192.0.2.{k}:/etc/kubernetes", str(each.folder))
            command = command.replace(f"https://192.0.2.{k}:2380", each.peer_url).replace(f"192.0.2.{k}", each.address)
        if command.startswith(("vbcast restore", "vbcast join")):
            command += f" --port {self.port}"
        if command.startswith("vbcast join"):
            command += " --wait 100s"  # also retries a signer that is slow to answer
        if command.startswith("kubeadm"):
            command += " --kubeconfig none"
        if command.startswith("vbcast members"):
            self.wait(lambda: self.members())  # systemctl returns only when the node is ready
        if command.startswith("vbcast reset"):
            host.stop("node")  # with the Debian package, the command does that
        environment = {"PATH": self.path, "PYTHONPATH": str(ROOT), "VBCAST_HOME": str(host.home)}
        environment["VBCAST_NODE"] = f"{host.address}:{self.port + 2}"
        done = subprocess.run(
            ["sh", "-c", command], cwd=host.folder, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        self.assertEqual(done.returncode, 0, f"{host.name}# {command}\n{done.stdout}{done.stderr}{host.logs()}")
        host.supervise()
        return done.stdout

    def follow_page(self) -> str:
        """Run the page's next block of commands, each on the hosts that its prompt names. Return all output."""
        token, outputs = "", []
        for line in next(self.steps).splitlines():
            prompt, command = line.split("# ", 1)
            for k, host in enumerate(self.hosts, 1):
                if prompt in ("hostK", host.name):
                    outputs.append(self.on(host, re.sub(r"K\b", str(k), command).replace("TOKEN", token)))
            if command == "vbcast members invite":
                token = outputs[-1].strip()
        return "".join(outputs)

    def members(self) -> list[tuple[str, bool]]:
        """Return each member's standing and whether it votes, or nothing while there is no master."""
        status = read_status(Api(f"http://{self.hosts[0].address}:{self.port + 2}", checks_owner=True))
        return [(each["standing"], each["voter"]) for each in status["members"] if status["master"]]

    def files(self) -> dict[Path, bytes]:
        """Return the manifests and the certificates that kubeadm has written."""
        paths = [
            path for host in self.hosts for each in ("pki", "manifests") for path in (host.folder / each).rglob("*")
        ]
        return {path: path.read_bytes() for path in paths if path.is_file()}

    def serves_current_certificate(self, host: KubeadmHost) -> bool:
        pki = host.folder / "pki/etcd"
        context = ssl.create_default_context(cafile=pki / "ca.crt")
        context.load_cert_chain(pki / "healthcheck-client.crt", pki / "healthcheck-client.key")
        plain = socket.create_connection((host.address, host.client_port), TIMEOUT_S)
        with context.wrap_socket(plain, server_hostname=host.address) as tls:
            return tls.getpeercert(binary_form=True) == ssl.PEM_cert_to_DER_cert((pki / "server.crt").read_text())

    def is_ready(self, host: KubeadmHost) -> bool:
        """Make the request of kubeadm's readiness probe."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", host.metrics_port, TIMEOUT_S)) as probe:
            probe.request("GET", "/readyz")
            return probe.getresponse().status == 200

    @contextlib.contextmanager
    def kubernetes(self) -> Iterator[KubeConnection]:
        host = self.hosts[1]
        context = ssl.create_default_context(cafile=host.folder / "pki/ca.crt")
        with ApiServer(host.api_port, context, TOKEN).connect() as kube:
            self.wait(lambda: kube.call("GET", "/readyz") and kube.call("GET", NAMESPACE))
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

    def test_control_plane_moves_there_and_back_with_unchanged_flags_and_files(self) -> None:
        files = self.files()
        with self.kubernetes() as kube:
            kube.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION)
            self.create(kube, "first")
            objects = all_objects(kube)
        self.assertGreater(len(objects), 150)

        rehearsal = self.follow_page()
        self.assertEqual(rehearsal.count("etcd.progress_interval: 5s"), 3, rehearsal)
        self.assertEqual([host.name for host in self.hosts if host.home.exists()], [])
        for path in self.hosts[0].folder.glob("*.db"):
            self.assertNotIn(path.name, blocks(PAGE, "console")[2], "the takeover could restore the rehearsal's data")
        self.follow_page()  # stops the API server and etcd
        self.assertEqual(
            re.findall(r"Warning: (\S+)", rehearsal + self.follow_page()), ["election-timeout", "etcd"] * 6
        )
        self.wait(lambda: self.members() == [("normal", True)] * 3)
        self.follow_page()
        with self.kubernetes() as kube:
            self.assert_continues(kube, objects, "second")
            objects = all_objects(kube)
            self.wait(lambda: all(self.is_ready(host) and self.serves_current_certificate(host) for host in self.hosts))
            self.assertEqual(self.files(), {path: data for path, data in files.items() if path.name != "etcd.yaml"})

            self.follow_page()  # renews one host's certificates
            self.wait(lambda: self.serves_current_certificate(self.hosts[1]))
            kube.call("POST", f"{NAMESPACE}/configmaps", {"metadata": {"name": "renewed"}})

        self.follow_page()
        with self.kubernetes() as kube:
            self.assert_continues(kube, objects, "third")
            get(kube, f"{NAMESPACE}/configmaps/renewed")
        self.assertEqual(self.on(self.hosts[0], "etcdctl member list").count("started"), 3)
        changed = {path.name for path, data in self.files().items() if data != files[path]}
        names = ("server", "peer", "healthcheck-client", "apiserver-etcd-client")
        self.assertEqual(changed, {f"{name}.{suffix}" for name in names for suffix in ("crt", "key")})
        self.assertEqual(list(self.steps), [])
