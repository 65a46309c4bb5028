"""Stock etcd clients (etcdctl, grpcio and Kubernetes) during announced freezes.

A node stays frozen until the clients have made enough progress, so a call that waits for it fails the test however slow
the machine is.
"""

import contextlib
import datetime
import http.client
import json
import os
import signal
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests import ROOT
from tests.api.etcd.servers import etcd_address
from tests.cluster.running import ClusterCase
from tests.cluster.throttle import throttled
from tests.tiers import extended, sensitive, thorough
from tests.tools import path_with, tool
from txvbcast.api.etcd.proto.messages import PutRequest, PutResponse, WatchRequest, WatchResponse
from txvbcast.bench.apiserver import NAMESPACE, ApiServer
from txvbcast.bench.grpc_load import GrpcLoad, open_channel
from txvbcast.security.cert_dir import ADMIN, CertDirectory

#: The announced duration of every absence, and the deadline of calls. Neither is reached in a test that passes.
PATIENCE_S = 120


class StockClientCase(ClusterCase):
    """Three TLS-only nodes whose timeouts allow for a busy machine."""

    timeout = 300
    has_other_clients = True

    def start_nodes(self) -> None:
        cluster = self.make()
        for node in cluster.nodes.values():
            with node.config.open("a") as config:
                config.write("etcd: {drain_timeout: 20s}\n")
        self.run_cluster()
        self.certs = CertDirectory(cluster.admin.parent)
        self.addresses = [etcd_address(node) for node in cluster.nodes.values()]

    def add_user(self, name: str) -> None:
        self.certs.add_user(name, datetime.datetime.now(datetime.UTC))
        self.cluster[1].api.send("POST", "/v1/users", body={"name": name, "roles": ["write"], "password": ""})

    def etcdctl(self, addresses: list[str], user: str = ADMIN) -> list[str]:
        files = self.certs.files(user)
        tls = (f"--cacert={files.ca}", f"--cert={files.certificate}", f"--key={files.key}")
        return [
            tool("etcdctl"),
            f"--endpoints={','.join(addresses)}",
            "--dial-timeout=30s",
            "--command-timeout=30s",
            *tls,
        ]

    @contextlib.contextmanager
    def absent(self, node_id: int, announcer: int = 0) -> Iterator[None]:
        """Announce an absence for the duration of the block, and then wait until the cluster has recovered."""
        api = self.cluster[announcer or node_id].api
        body = {"kind": "freeze", "member": node_id, "expected_ms": PATIENCE_S * 1000, "wait_ms": 60_000}
        response = api.send("POST", "/v1/inactive", body=body, wait_s=60)
        self.assertTrue(response.field("confirmed", bool))
        yield
        api.send("DELETE", f"/v1/inactive/{response.field('change_id', int)}", {"outcome": "done"})
        self.wait_home()

    @contextlib.contextmanager
    def frozen(self, node_id: int) -> Iterator[None]:
        self.cluster[node_id].freeze()
        try:
            yield
        finally:
            self.cluster[node_id].thaw()

    def wait_for_more(self, what: str, counts: Callable[[], list[int]], more: int) -> None:
        """Wait until each of several counters has grown by ``more``."""
        wanted = [count + more for count in counts()]
        self.wait_until(what, lambda: all(count >= least for count, least in zip(counts(), wanted, strict=True)), 60)


@extended
class GrpcTests(StockClientCase):
    def load_on_all(self) -> GrpcLoad:
        """Start a load from a client with all endpoints, and wait until it uses them all."""
        channel = self.enterContext(open_channel(self.addresses, self.certs.files(ADMIN)))
        load = self.enterContext(GrpcLoad(channel, 50, PATIENCE_S))
        self.wait_for_members(load, {1, 2, 3})
        return load

    def wait_for_members(self, load: GrpcLoad, members: set[int]) -> None:
        """Wait until exactly these members have answered 30 consecutive new calls, and all earlier ones are done."""
        least = load.sent + 30

        def is_reached() -> bool:
            self.assertEqual([each.error for each in load.outcomes if each.error], [])
            in_order = sorted(load.outcomes[:], key=lambda each: each.number)
            done = [each.member for number, each in enumerate(in_order) if each.number == number]
            return len(done) >= least and set(done[-30:]) == members

        self.wait_until(f"all calls are answered by nodes {members}", is_reached, 60)

    def status_of(self, path: str, node_id: int = 1) -> int:
        """Return the status of a GET request to a node's etcd port."""
        context = self.cluster.credentials.context
        with contextlib.closing(
            http.client.HTTPSConnection(self.addresses[node_id - 1], context=context, timeout=60)
        ) as connection:
            connection.request("GET", path)
            return connection.getresponse().status

    def test_single_endpoint_client_is_served_while_the_others_are_drained(self) -> None:
        self.start_nodes()
        self.add_user("alone")
        others = self.load_on_all()
        channel = self.enterContext(open_channel(self.addresses[:1], self.certs.files("alone")))
        alone = self.enterContext(GrpcLoad(channel, 50, PATIENCE_S))
        watch = channel.stream_stream(
            "/etcdserverpb.Watch/Watch", WatchRequest.SerializeToString, WatchResponse.FromString
        )
        responses = watch(iter([WatchRequest(create_request={"key": b"watched"})]), PATIENCE_S)
        self.addCleanup(responses.cancel)
        self.assertTrue(next(responses).created)

        def put_and_watch(value: str) -> None:
            """Write over a new connection, and receive the event over the old one."""
            subprocess.run(
                [*self.etcdctl(self.addresses[:1], "alone"), "put", "watched", value], check=True, capture_output=True
            )
            self.assertEqual([event.kv.value for event in next(responses).events], [value.encode()])

        with self.absent(1):
            self.wait_for_members(others, {2, 3})
            self.wait_for_members(alone, {1})
            put_and_watch("during")
            paths = ("/readyz", "/health", "/livez", "/health?serializable=true", "/metrics")
            self.assertEqual([self.status_of(path) for path in paths], [503, 503, 200, 200, 200])
        put_and_watch("after")
        self.wait_for_members(others, {1, 2, 3})
        self.wait_for_members(alone, {1})
        self.assertEqual(self.status_of("/readyz"), 200)

    @sensitive
    def test_severely_starved_node_sends_calls_away_but_keeps_streams_and_single_endpoint_clients(self) -> None:
        self.start_nodes()
        self.add_user("alone")
        channel = self.enterContext(open_channel(self.addresses, self.certs.files(ADMIN)))
        others = self.enterContext(GrpcLoad(channel, 10, PATIENCE_S))
        single = self.enterContext(open_channel(self.addresses[2:], self.certs.files("alone")))
        watch = channel.stream_stream(
            "/etcdserverpb.Watch/Watch", WatchRequest.SerializeToString, WatchResponse.FromString
        )
        watches = {}

        def watch_on_node_3() -> bool:
            responses = watch(iter([WatchRequest(create_request={"key": b"watched"})]), 2 * PATIENCE_S)
            self.addCleanup(responses.cancel)
            watches[next(responses).header.member_id] = responses
            return 3 in watches

        self.wait_until("node 3 serves a watch", watch_on_node_3)
        with throttled(self.cluster[3], stopped_s=0.46, running_s=0.04):
            self.wait_for_members(others, {1, 2})
            put = single.unary_unary("/etcdserverpb.KV/Put", PutRequest.SerializeToString, PutResponse.FromString)
            # The handshake can outlast one attempt to connect. A connection that is held off would never be ready.
            response = put(PutRequest(key=b"watched", value=b"v"), PATIENCE_S, wait_for_ready=True)
            self.assertEqual(response.header.member_id, 3)
            self.assertEqual([event.kv.value for event in next(watches[3]).events], [b"v"])
            self.wait_until("node 3 is ready", lambda: self.status_of("/readyz", 3) == 200)
        with self.absent(3):
            put(PutRequest(key=b"watched", value=b"absent"), PATIENCE_S)
            self.assertEqual([event.kv.value for event in next(watches[3]).events], [b"absent"])

    def test_no_call_fails_in_a_freeze_announced_by_a_proxy_or_in_a_shutdown(self) -> None:
        self.start_nodes()
        load = self.load_on_all()
        with self.absent(3, announcer=2), self.frozen(3):
            self.wait_for_members(load, {1, 2})
        self.wait_for_members(load, {1, 2, 3})
        self.cluster[1].stop()
        self.wait_for_members(load, {2, 3})
        self.restart(1)


@thorough
class KeepAliveTests(StockClientCase):
    #: etcdctl renews a lease of 5 s every 2 s, so this many further renewals take at least 10 s.
    RENEWALS = 6

    def keep_alive(self, output: Path) -> subprocess.Popen[bytes]:
        """Grant a lease, and start a client with all endpoints that renews it."""
        etcdctl = self.etcdctl(self.addresses)
        granted = subprocess.run([*etcdctl, "lease", "grant", "5"], check=True, capture_output=True, text=True)
        lease = granted.stdout.split()[1]
        self.addCleanup(subprocess.run, [*etcdctl, "lease", "revoke", lease], capture_output=True)
        with output.open("wb") as file:
            process = subprocess.Popen([*etcdctl, "lease", "keep-alive", lease], stdout=file, stderr=file)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def test_twelve_clients_keep_their_leases_through_a_freeze_of_each_node(self) -> None:
        tool("etcdctl")
        self.start_nodes()
        outputs = [self.cluster.directory / f"client{number}.out" for number in range(12)]
        processes = [self.keep_alive(output) for output in outputs]

        def renewals() -> list[int]:
            self.assertEqual([each.poll() for each in processes], [None] * 12, "a client has given up its lease")
            return [output.read_text().count("keepalived with TTL(5)") for output in outputs]

        self.wait_for_more("every client renews its lease", renewals, 1)
        for node_id in self.cluster.nodes:
            with self.absent(node_id), self.frozen(node_id):
                self.wait_for_more(f"every client renews its lease without node {node_id}", renewals, self.RENEWALS)


@extended
class KubernetesTests(StockClientCase):
    """The control plane of ``examples/kubernetes``."""

    #: Each resource has its own watch between the API server and the store, on a node that the API server has chosen.
    RESOURCES: dict[str, dict[str, Any]] = {
        "configmaps": {},
        "secrets": {},
        "serviceaccounts": {},
        "limitranges": {"spec": {"limits": []}},
        "podtemplates": {"template": {"spec": {"containers": [{"name": "one", "image": "none"}]}}},
    }
    ELECTED = ("kube-controller-manager", "kube-scheduler")

    def start_control_plane(self) -> None:
        path = path_with("kube-apiserver", "kubectl", *self.ELECTED)
        self.start_nodes()
        self.add_user("kubernetes")
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        folder = self.cluster.directory.parent
        endpoints = ",".join(f"https://{address}" for address in self.addresses)
        environment = {**os.environ, "PATH": path, "HOME": str(folder), "PORT": str(port), "ENDPOINTS": endpoints}
        script = subprocess.Popen(
            ROOT / "examples/kubernetes/control-plane.sh", cwd=folder, env=environment, stdout=subprocess.DEVNULL,
            start_new_session=True,
        )  # fmt: skip
        self.addCleanup(self.kill_control_plane, script.pid)
        self.assertEqual(script.wait(), 0)
        context = ssl.create_default_context(cafile=folder / "kube/apiserver.crt")
        self.server = ApiServer(port, context, (folder / "kube/token").read_text().strip())
        self.wait_until("both components have a leader lease", lambda: len(self.leases()) == 2, 120)

    def kill_control_plane(self, group: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)

    def leases(self) -> dict[str, dict[str, Any]]:
        """Return the leader leases by name."""
        with self.server.connect() as connection:
            found = json.loads(connection.call("GET", "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"))
        return {
            each["metadata"]["name"]: each["spec"]
            for each in found["items"]
            if each["metadata"]["name"] in self.ELECTED
        }

    def create_and_watch(self, resource: str, done: list[str], stop: threading.Event) -> None:
        """Create one object after another, and wait for the watch event of each."""
        path = f"{NAMESPACE}/{resource}"
        with self.server.connect() as writer, self.server.connect() as watcher:
            events = map(json.loads, watcher.open("GET", f"{path}?watch=1"))
            while not stop.wait(0.05):
                name = f"load-{len(done)}"
                writer.call("POST", path, {"metadata": {"name": name}, **self.RESOURCES[resource]})
                next(each for each in events if each["object"]["metadata"].get("name") == name)
                done.append(name)

    def test_requests_watches_and_leader_leases_continue_while_a_node_is_frozen(self) -> None:
        self.start_control_plane()
        holders = {name: lease["holderIdentity"] for name, lease in self.leases().items()}
        done: dict[str, list[str]] = {resource: [] for resource in self.RESOURCES}
        renewed: dict[str, set[str]] = {name: set() for name in self.ELECTED}
        stop, pool = threading.Event(), self.enterContext(ThreadPoolExecutor(len(done)))
        self.addCleanup(stop.set)
        clients = [pool.submit(self.create_and_watch, resource, names, stop) for resource, names in done.items()]

        def created() -> list[int]:
            self.assertEqual([client.exception() for client in clients if client.done()], [])
            return [len(names) for names in done.values()]

        def renewals() -> list[int]:
            for name, lease in self.leases().items():
                self.assertEqual(lease["holderIdentity"], holders[name])
                renewed[name].add(lease["renewTime"])
            return [len(times) for times in renewed.values()]

        self.wait_for_more("objects are created", created, 5)
        for node_id in (1, 3):  # the master and a follower
            with self.absent(node_id), self.frozen(node_id):
                self.wait_for_more(f"objects are created without node {node_id}", created, 20)
                self.wait_for_more(f"leader leases are renewed without node {node_id}", renewals, 3)
            self.wait_for_more("objects are created after the return", created, 10)


@thorough
class QuietWatchTests(ClusterCase):
    closed = False
    has_other_clients = True

    def test_etcdctl_resumes_watches_from_before_the_history_after_a_crash(self) -> None:
        """The watch on ``leader`` never has an event, so etcdctl resumes it at the revision of that key's put."""
        node = self.start(1)[1]
        etcdctl, output = [tool("etcdctl"), f"--endpoints={etcd_address(node)}"], Path(self.mktemp())
        for key in ("seen", "leader"):
            node.api.send("PUT", f"/v1/kv/{key}", body=f"old-{key}".encode())
        with output.open("w") as file:
            watch = subprocess.Popen([*etcdctl, "watch", "-i"], stdin=subprocess.PIPE, stdout=file, stderr=file)
        self.addCleanup(self.enterContext(watch).kill)
        watch.stdin.write(b"watch leader\nwatch --rev=1 seen\n")
        watch.stdin.flush()
        self.wait_until("both watches exist", lambda: "old-seen" in output.read_text())
        node.config.write_text(node.config.read_text().replace("quota: 2GiB", "history_changes: 1000"))
        node.api.send("POST", "/v1/reload")
        for _ in range(20):
            node.api.send("POST", "/v1/kv", body={"then": [{"put": f"k{each}", "value": ""} for each in range(100)]})
        get = [*etcdctl, "get", "--rev=5", "leader"]
        self.wait_until(
            "the history is trimmed",
            lambda: b"compacted" in subprocess.run(get, capture_output=True, check=False).stderr,
        )
        watch.send_signal(signal.SIGSTOP)  # a slow election would end its watches with "no leader"
        node.kill()
        self.restart(1)
        self.wait_home()
        watch.send_signal(signal.SIGCONT)
        for key in ("seen", "leader"):
            node.api.send("PUT", f"/v1/kv/{key}", body=f"new-{key}".encode())
        self.wait_until("both watches have continued", lambda: output.read_text().count("new-") == 2, 60)
        self.assertCountEqual(output.read_text().split()[2::3], ["old-seen", "old-leader", "new-seen", "new-leader"])
