"""Go's, npm's, Python's and Rust's etcd clients during an announced freeze of the master, directly and behind HAProxy.

The timed tests print the figures behind the table in ``docs/development/etcd-compatibility.md``.
"""

import base64
import contextlib
import http.client
import itertools
import json
import re
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from tests import ROOT
from tests.cluster.client_programs import ClientProgram, haproxy
from tests.cluster.test_stock_clients import StockClientCase
from tests.net.samples import free_port
from tests.tiers import exclusive, thorough
from tests.tools import tool
from txvbcast.bench import baselines

#: The clients that draining moves to other nodes, and those that it must leave alone.
MOVING = ("etcdctl", "grpcio-round_robin", "npm-round_robin")
STAYING = ("npm", "grpcio-pick_first", "python-etcd3", "etcd3gw")
#: The moving clients whose watches move too.
RESUMING = ("etcdctl", "npm-round_robin")
#: The client whose watch is an HTTP/1.1 stream, which is never moved.
HTTP_1 = "etcd3gw"


class LibraryCase(StockClientCase):
    """Clients that each have their own certificate, and a writer of the key that they watch."""

    def start_for(self, kinds: Iterable[str]) -> None:
        for name in ("etcdctl", "clients-python", "clients-node", "haproxy"):
            tool(name)
        self.start_nodes()
        for kind in kinds if self.closed else ():
            self.add_user(kind)

    def configure(self, settings: str, node_ids: Iterable[int] = (1, 2, 3)) -> None:
        """Replace the ``etcd`` section of running nodes."""
        for node in (self.cluster[node_id] for node_id in node_ids):
            node.config.write_text(re.sub(r"(?m)^etcd: \{.*", f"etcd: {settings}", node.config.read_text()))
            node.api.send("POST", "/v1/reload", wait_s=60)

    def tick(self, address: str, stop: threading.Event) -> None:
        """Count in the key ``tick``. A value is repeated if its put fails."""
        if self.closed:
            connection: Any = http.client.HTTPSConnection(address, context=self.cluster.credentials.context, timeout=60)
        else:
            connection = http.client.HTTPConnection(address, timeout=60)
        number = 0
        with contextlib.closing(connection):
            while not stop.wait(0.1):
                put = {"key": base64.b64encode(b"tick").decode(), "value": base64.b64encode(b"%d" % number).decode()}
                connection.request("POST", "/v3/kv/put", json.dumps(put))
                number += "header" in json.load(connection.getresponse())

    @contextlib.contextmanager
    def clients(self, kinds: Iterable[str], endpoints: Sequence[str], other: str = "") -> Iterator[list[ClientProgram]]:
        """Run clients during the block, which begins when all of them write and watch.

        :param other: the address of a server that is not going to be frozen; by default that of node 2.
        """
        stop = threading.Event()
        ticker = threading.Thread(target=self.tick, args=(other or self.addresses[1], stop))
        with contextlib.ExitStack() as stack:
            ticker.start()
            stack.callback(ticker.join)
            stack.callback(stop.set)
            clients = []
            for kind in kinds:
                files = self.certs.files(kind) if self.closed else None
                running = ClientProgram(kind).running(endpoints, files, self.cluster.directory)
                clients.append(stack.enter_context(running))
            self.wait_for_progress(clients, "put", "event")
            yield clients

    def wait_for_each(
        self, clients: Sequence[ClientProgram], what: str, condition: Callable[[ClientProgram], bool]
    ) -> None:
        for client in clients:
            self.wait_until(f"{client.kind} {what}", lambda client=client: condition(client))

    def wait_for_progress(self, clients: Sequence[ClientProgram], *fields: str) -> None:
        now_s = time.monotonic()
        for field in fields:
            self.wait_for_each(clients, f"reports {field}", lambda each, name=field: len(each.values(name, now_s)) > 3)

    def assert_none(self, clients: Sequence[ClientProgram], field: str) -> None:
        self.assertEqual({client.kind: found for client in clients if (found := client.values(field))}, {})

    def assert_no_event_is_missed(self, clients: Sequence[ClientProgram]) -> None:
        for client in clients:
            steps = {later - number for number, later in itertools.pairwise(client.values("event"))}
            self.assertEqual(steps - {0}, {1}, client.kind)

    @contextlib.contextmanager
    def balancer(self, is_patient: bool = False) -> Iterator[tuple[str, Callable[[], str]]]:
        """Run the example's HAProxy, which prefers node 1. Yield its address, and a function that returns its log.

        :param is_patient: whether the health checks allow for slow handshakes and a slow handover.
        """
        port = free_port()
        replacements = {f"127.0.0.1:84{k}3": address for k, address in enumerate(self.addresses, 1)}
        replacements |= {":2379": f":{port}", "leastconn": "first", "check 2s": "check 30s"}
        if is_patient:
            replacements |= {"connect 2s": "connect 30s", "inter 500ms fastinter 100ms": "inter 3s"}
        if not self.closed:
            replacements[" check-ssl verify required ca-file cluster/certs/ca.pem"] = ""
        with haproxy(self.cluster.directory.parent, replacements) as log:
            self.wait_until("HAProxy has checked the nodes", lambda: log.read_text().count("succeeded") >= 3)
            yield f"127.0.0.1:{port}", log.read_text


@thorough
class FreezeTests(LibraryCase):
    """A node stays frozen until the clients have made progress, so no outcome depends on the machine's speed."""

    timeout = 600
    KINDS = ("etcdctl", "grpcio-round_robin", "npm", "python-etcd3", "etcd3gw")

    def test_clients_get_through_a_freeze_directly_and_behind_haproxy(self) -> None:
        self.start_for(self.KINDS)
        with self.clients(self.KINDS, self.addresses) as clients:
            self.check_clients_are_moved_or_served(clients)
        with self.balancer(is_patient=True) as (address, log), self.clients(self.KINDS, [address]) as clients:
            self.check_balancer_moves_all_clients(clients, log)

    def check_clients_are_moved_or_served(self, clients: Sequence[ClientProgram]) -> None:
        moving = [client for client in clients if client.kind in MOVING]
        staying = [client for client in clients if client.kind in STAYING]
        spreading = [client for client in clients if client.kind in ("grpcio-round_robin", "npm")]
        self.wait_for_each(spreading, "uses all nodes", lambda client: set(client.values("put")) == {1, 2, 3})
        with self.absent(1):
            now_s = time.monotonic()
            self.wait_for_each(staying, "is served by node 1", lambda client: client.values("put", now_s).count(1) > 3)
            self.wait_for_progress(clients, "put", "event")
            self.assert_none(staying, "error")
            self.assert_none([client for client in clients if client.kind not in RESUMING], "resumed")
            with self.frozen(1):
                self.wait_for_progress(moving, "put")
                self.wait_for_progress([client for client in moving if client.kind in RESUMING], "event")
        self.wait_for_progress(clients, "put", "event")
        self.assert_none(moving, "error")
        self.assert_no_event_is_missed(clients)

    def check_balancer_moves_all_clients(self, clients: Sequence[ClientProgram], log: Callable[[], str]) -> None:
        """The delay lasts until the test shortens it, once HAProxy has noticed the absence."""
        self.configure("{drain: always, drain_timeout: 60s, drain_delay: 60s}", [1])
        api, earlier = self.cluster[1].api, len(log())
        body = {"kind": "freeze", "expected_ms": 600_000, "wait_ms": 240_000}
        receipts = []
        announcer = threading.Thread(
            target=lambda: receipts.append(api.send("POST", "/v1/inactive", body=body, wait_s=240))
        )
        announcer.start()
        self.addCleanup(announcer.join)
        self.wait_until("HAProxy avoids node 1", lambda: "etcd/node1 is DOWN" in log()[earlier:])
        self.wait_for_progress(clients, "put", "event")
        self.assertEqual(receipts, [])
        self.assert_none(clients, "resumed")
        self.configure("{drain: always, drain_timeout: 60s, drain_delay: 1ms}", [1])
        announcer.join()
        self.assertTrue(receipts[0].field("confirmed", bool))
        with self.frozen(1):
            self.wait_for_progress(clients, "put")
            self.wait_for_progress([client for client in clients if client.kind != HTTP_1], "event")
        api.send("DELETE", f"/v1/inactive/{receipts[0].field('change_id', int)}", {"outcome": "done"})
        self.wait_home()
        self.wait_for_progress(clients, "put", "event")
        self.assert_none(clients, "error")
        self.assert_no_event_is_missed(clients)


@thorough
@exclusive
class TimedTests(LibraryCase):
    """The absent master runs for a while, as in a live migration, and is then frozen."""

    KINDS = (*MOVING, *STAYING)
    RUNNING_S, FROZEN_S, WAIT_S_MAX = 6.0, 10.0, 2.0

    def measure(
        self, clients: Sequence[ClientProgram], absent: Any, frozen: Any, running_s: float = RUNNING_S
    ) -> dict[str, dict[str, float]]:
        """Return each client's longest waits, by kind. ``absent`` and ``frozen`` are context managers."""
        announced_s = time.monotonic()
        with absent:
            time.sleep(running_s)
            frozen_s = time.monotonic()
            with frozen:
                time.sleep(self.FROZEN_S)
                thawed_s = time.monotonic()
        self.wait_for_progress(clients, "put", "event")
        waits = {}
        for client in clients:
            waits[client.kind] = {
                f"{phase} {field}": round(client.longest_wait_s(field, begin_s, end_s), 1)
                for phase, begin_s, end_s in (("running", announced_s, frozen_s), ("frozen", frozen_s, thawed_s))
                for field in ("put", "event")
            }
            failures = {field: len(client.values(field)) for field in ("error", "resumed")}
            print(client.kind, waits[client.kind], failures, *client.values("error")[:1])  # noqa: T201
        self.frozen_s = frozen_s
        return waits

    def test_no_client_waits_or_fails_while_its_node_runs(self) -> None:
        self.start_for(self.KINDS)
        self.configure("{}")
        with self.clients(self.KINDS, self.addresses) as clients:
            waits = self.measure(clients, self.absent(1), self.frozen(1))
        self.assert_no_event_is_missed(clients)
        for client in clients:
            for name, wait_s in waits[client.kind].items():
                if client.kind in (MOVING if name.endswith("put") else RESUMING) or name.startswith("running"):
                    self.assertLess(wait_s, self.WAIT_S_MAX, f"{client.kind}: {name}")
            if client.kind in MOVING:
                self.assert_none([client], "error")
            else:
                failures = [client.values(field, end_s=self.frozen_s) for field in ("error", "resumed")]
                self.assertEqual(failures, [[], []], client.kind)

    def test_no_request_fails_or_waits_behind_haproxy(self) -> None:
        kinds = [kind for kind in self.KINDS if "round_robin" not in kind]
        self.start_for(kinds)
        self.configure(re.findall(r"etcd: (\{.*\})", (ROOT / "examples/haproxy/README.md").read_text())[0])
        with self.balancer() as (address, _), self.clients(kinds, [address]) as clients:
            waits = self.measure(clients, self.absent(1), self.frozen(1), running_s=0.0)
        self.assert_none(clients, "error")
        self.assert_no_event_is_missed([client for client in clients if client.kind != "rust"])  # it cannot resume
        waits.get(HTTP_1, {}).pop("frozen event", None)
        self.assertLess(max(max(each.values()) for each in waits.values()), self.WAIT_S_MAX, waits)

    def test_clients_wait_for_a_frozen_etcd_member(self) -> None:
        """This is the control: etcd's leadership is moved away before the freeze."""
        self.start_for(self.KINDS)

        @contextlib.contextmanager
        def absent() -> Iterator[None]:
            baselines.move_etcd_leader(etcd)
            yield

        @contextlib.contextmanager
        def frozen() -> Iterator[None]:
            servers[0].process.send_signal(signal.SIGSTOP)
            try:
                yield
            finally:
                servers[0].process.send_signal(signal.SIGCONT)

        with baselines.running("etcd", tool("etcd"), 3, self.certs if self.closed else None) as etcd:
            leader = etcd.leader()
            servers = sorted(etcd.servers, key=lambda server: server.address != leader)
            with self.clients(self.KINDS, [server.address for server in servers], servers[1].address) as clients:
                waits = self.measure(clients, absent(), frozen())
        for kind in self.KINDS:
            if kind != "etcdctl":  # each put is a new process, which cannot connect to the frozen member
                self.assertGreater(waits[kind]["frozen put"], self.WAIT_S_MAX, kind)


@thorough
@exclusive
class RustTests(TimedTests):
    """The same without TLS, which the Python binding of Rust's client lacks."""

    closed = False
    KINDS = ("rust",)


@thorough
@exclusive
class AetcdTests(TimedTests):
    """aetcd has no TLS either. It runs alone, because only a certificate would tell it from another client."""

    closed = False
    KINDS = ("aetcd",)
