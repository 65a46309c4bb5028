"""Watches of Go's, npm's, Python's and Rust's etcd clients receive a large value and a large delete, as on etcd.

A library may depend on how a response is framed. For example, etcd3gw parses each HTTP chunk as one JSON message.
"""

import base64
import contextlib
import http.client
import itertools
import json
import random
import re
import reprlib
from collections.abc import Mapping, Sequence
from typing import Any

from tests.api.etcd.servers import etcd_address
from tests.cluster.client_programs import ClientProgram
from tests.cluster.running import ClusterCase
from tests.patience import WAIT_S
from tests.tiers import thorough
from tests.tools import tool
from txvbcast.bench import baselines
from txvbcast.security.cert_dir import ADMIN, CertDirectory

#: aetcd and the Python binding of Rust's client have no TLS.
TLS_KINDS = ("etcdctl", "grpcio-pick_first", "npm", "python-etcd3", "etcd3gw")
PLAINTEXT_KINDS = (*TLS_KINDS, "aetcd", "rust")

PREFIX = "watched/"
#: Every library handles these sizes on etcd 3.5. By default, all gRPC libraries but Go's reject a response above 4 MiB.
VALUE_BYTES = 1 << 20
OLD_KEYS = [f"{PREFIX}old/{number:04}" for number in range(2000)]
#: The number of puts per transaction. By default, at most 128 are allowed.
BATCH = 100

READY, LAST = ["PUT", f"{PREFIX}ready", "1"], ["PUT", f"{PREFIX}last", "1"]


def encode(**fields: str) -> dict[str, str]:
    return {name: base64.b64encode(text.encode()).decode() for name, text in fields.items()}


def failures(client: ClientProgram) -> list[str]:
    return [f"{field}: {reason}" for field in ("error", "resumed") for reason in client.values(field)]


def first_difference(client: ClientProgram, expected: Sequence[list[str]]) -> list[str]:
    """Describe the first event that differs from the expected one, in a list that is empty if all are equal."""
    events = itertools.dropwhile(lambda event: event == READY, client.values("change"))
    for position, (event, wanted) in enumerate(itertools.zip_longest(events, expected)):
        if event != wanted:
            return [f"event {position} is {reprlib.repr(event)} instead of {reprlib.repr(wanted)}"]
    return []


class LargeEventCase(ClusterCase):
    """All libraries watch one prefix on one server, while the test writes through the JSON gateway."""

    timeout = 600
    has_other_clients = True
    maxDiff = None

    def start_server(self) -> str:
        """Start a server, and return the address of its etcd API."""
        return etcd_address(self.start(1)[1])

    def certs(self) -> CertDirectory | None:
        return CertDirectory(self.cluster.admin.parent) if self.closed else None

    def request(self, method: str, path: str, body: str | None = None) -> str:
        if self.closed:
            context = self.cluster.credentials.context
            connection: Any = http.client.HTTPSConnection(self.address, context=context, timeout=WAIT_S)
        else:
            connection = http.client.HTTPConnection(self.address, timeout=WAIT_S)
        with contextlib.closing(connection):
            connection.request(method, path, body)
            response = connection.getresponse()
            text = response.read().decode()
        self.assertEqual(response.status, 200, text)
        return text

    def call(self, method: str, body: Mapping[str, object]) -> None:
        self.request("POST", f"/v3/kv/{method}", json.dumps(body))

    def put(self, event: Sequence[str]) -> None:
        self.call("put", encode(key=event[1], value=event[2]))

    def count_watch_streams(self) -> int:
        """Return the number of watch streams that the server has ever started."""
        pattern = r'(?m)^grpc_server_started_total\{.*grpc_method="Watch".*etcdserverpb\.Watch.*\} (\d+)'
        return sum(map(int, re.findall(pattern, self.request("GET", "/metrics"))))

    def start_watches(self, kinds: Sequence[str]) -> list[ClientProgram]:
        """Start clients, and wait until each has received an event. Not every library reports a watch's creation."""
        certs = self.certs()
        files = None if certs is None else certs.files(ADMIN)
        clients = [ClientProgram(kind, PREFIX) for kind in kinds]
        for client in clients:
            self.enterContext(client.running([self.address], files, self.cluster.directory))

        def put_and_check() -> bool:
            self.put(READY)
            return all(client.values("change") or failures(client) for client in clients)

        self.wait_until("all clients watch", put_and_check)
        return clients

    def check_large_events_arrive(self, kinds: Sequence[str]) -> None:
        for name in ("etcdctl", "clients-python", "clients-node"):
            tool(name)
        self.address = self.start_server()
        for first in range(0, len(OLD_KEYS), BATCH):
            puts = [{"request_put": encode(key=key, value="1")} for key in OLD_KEYS[first : first + BATCH]]
            self.call("txn", {"success": puts})
        clients = self.start_watches(kinds)

        large = ["PUT", f"{PREFIX}large", random.Random(0).randbytes(VALUE_BYTES // 2).hex()]
        self.put(large)
        self.call("deleterange", encode(key=f"{PREFIX}old/", range_end=f"{PREFIX}old0"))
        self.put(LAST)

        for client in clients:
            self.wait_until(
                f"{client.kind} reports the last event or a failure",
                lambda client=client: LAST in client.values("change") or bool(failures(client)),
            )
        expected = [large, *(["DELETE", key, ""] for key in OLD_KEYS), LAST]
        problems = {client.kind: failures(client) + first_difference(client, expected) for client in clients}
        self.assertEqual({kind: found for kind, found in problems.items() if found}, {})
        self.assertEqual(self.count_watch_streams(), len(clients))  # Go's client resumes a watch without reporting it


@thorough
class LargeEventTests(LargeEventCase):
    def test_every_library_receives_a_large_value_and_a_large_delete_with_tls(self) -> None:
        self.check_large_events_arrive(TLS_KINDS)

    def test_every_library_receives_a_large_value_and_a_large_delete_in_plaintext(self) -> None:
        self.closed = False
        self.check_large_events_arrive(PLAINTEXT_KINDS)


class EtcdControlTests(LargeEventTests):
    """The same against etcd, which shows that the sizes are within each library's own limits."""

    def start_server(self) -> str:
        self.make(1)  # for its certificates and its directory; the node is not started
        return self.enterContext(baselines.running("etcd", tool("etcd"), 1, self.certs())).servers[0].address

    def check_cluster(self) -> None:
        """Skip the checks of the node, which does not run."""
