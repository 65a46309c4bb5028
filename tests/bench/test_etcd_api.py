"""Tests of the requests, response handling and output of ``vbcast bench etcd-api``. They do not check performance."""

import asyncio
import json
import os
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any
from unittest import mock

import attrs
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.cli.cli_case import CliCase
from tests.cluster.running import tolerate_stalls
from tests.tiers import exclusive, sensitive, thorough
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.api.etcd.proto.messages import RangeRequest, RangeResponse
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.api.http2.frames import frame
from txvbcast.bench import baselines, etcd_client, tools, watches
from txvbcast.bench.clusters import LocalNodes
from txvbcast.bench.etcd_api import BOUNDS, ETCD, EtcdApiResults, targets_of
from txvbcast.bench.etcd_client import EtcdClient, connected
from txvbcast.bench.idle_cost import KINDS, IdleCost, measure_held
from txvbcast.bench.large_reads import TENTH_PAGES, TIME_BOUNDS
from txvbcast.bench.load import LoadFailed
from txvbcast.bench.load_etcd import CALLS, keys_of
from txvbcast.bench.runner import OURS, Measurement, Point
from txvbcast.bench.watches import WatchLatencies, measure_watches, open_watches, watch
from txvbcast.deploy.local_cluster import LocalCluster

OK = b"\0\x0bgrpc-status\x010"
REFUSED = b"\0\x0bgrpc-status\x018\0\x0cgrpc-message\x08no space"


@thorough
class ClientTests(unittest.TestCase):
    """Unary calls and streams, with scripted responses."""

    def feed(self, work: Callable[[EtcdClient], Coroutine[Any, Any, Any]], *chunks: bytes) -> Any:
        """Run ``work`` with a client that receives ``chunks``, and return its result."""

        async def feeding() -> Any:
            client = EtcdClient("host:1")
            client.connection_made(mock.Mock(spec=asyncio.Transport))
            client.data_received(frame(4, 0, 0))
            working = asyncio.ensure_future(work(client))
            await asyncio.sleep(0)  # let the task start
            for chunk in chunks:
                client.data_received(chunk)
            return await working

        return asyncio.run(feeding())

    def call(self, *chunks: bytes) -> Any:
        return self.feed(lambda client: client.call("/path", RangeRequest(key=b"k")), *chunks)

    def test_fragmented_response_is_reassembled(self) -> None:
        stream = frame(0, 0, 1, b"\0\0\0\0\4an") + frame(0, 0, 1, b"sw") + frame(1, 5, 1, OK)
        for chunks in ((stream,), tuple(bytes((byte,)) for byte in stream)):
            self.assertEqual(self.call(*chunks), b"answ")

    def test_failed_call_reports_the_server_address_and_message(self) -> None:
        for end, words in ((frame(1, 5, 1, REFUSED), "no space"), (frame(3, 0, 1, b"\0\0\0\7"), "reset the stream")):
            with self.assertRaisesRegex(LoadFailed, f"host:1: .*{words}"):
                self.call(end)

    def test_call_without_a_response_times_out(self) -> None:
        self.patch(etcd_client, "RESPONSE_TIMEOUT_S", 0.01)
        with self.assertRaisesRegex(LoadFailed, "/path at host:1: no response within"):
            self.call()

    def test_watches_are_open_once_each_has_received_a_complete_message(self) -> None:
        parts = with_prefix(b"one")
        chunks = frame(0, 0, 1, parts[:6]), frame(0, 0, 3, parts), frame(0, 0, 1, parts[6:])
        self.feed(lambda client: open_watches([client], [watch(b"k")] * 2), *chunks)

    def test_failed_or_silent_watch_fails_the_group(self) -> None:
        self.patch(watches, "RESPONSE_TIMEOUT_S", 0.01)
        opening = lambda client: open_watches([client], [watch(b"k")] * 2)  # noqa: E731
        with self.assertRaisesRegex(LoadFailed, "watchers: host:1: no space"):
            self.feed(opening, frame(0, 0, 1, with_prefix(b"")), frame(1, 5, 3, REFUSED))
        with self.assertRaisesRegex(LoadFailed, "watchers: 1 received no message"):
            self.feed(opening, frame(0, 0, 1, with_prefix(b"")))


@thorough
class TargetTests(unittest.TestCase):
    def test_rates_and_watch_latency_are_compared_with_etcd(self) -> None:
        rates = {OURS: 600.0, ETCD: 1000.0}
        found = EtcdApiResults(
            rates=[measured(system, call, rate) for call in CALLS for system, rate in rates.items()],
            watched=[
                WatchLatencies(OURS, 9, (21.0, 20.0, 30.0), 1.0, 0.1),
                WatchLatencies(ETCD, 9, (10.0, 10.0, 1.0), 1.0, 0.1),
            ],
        )
        verdicts = [target.verdict for target in targets_of(found, ("rates", "watchers"))]
        self.assertEqual(verdicts, ["FAIL", "PASS", "PASS", "FAIL"])
        self.assertEqual(targets_of(found, ("held",)), [])

    def test_targets_are_not_measured_without_etcd(self) -> None:
        found = EtcdApiResults(rates=[measured(OURS, call, 1.0) for call in BOUNDS])
        self.assertEqual({target.verdict for target in targets_of(found, ("rates", "watchers"))}, {"not measured"})


def measured(system: str, call: str, rate: float) -> Measurement:
    """Return a measurement that has only a point and a rate."""
    blank = dict.fromkeys((field.name for field in attrs.fields(Measurement)), None)
    return Measurement(**{**blank, "point": Point(system, ETCD, 3, "all", call, 128, 64), "committed_per_s": rate})


@thorough
@sensitive
class NodesTests(unittest.TestCase):
    """Measurements of real txvbcast node processes."""

    timeout = 120

    async def test_measured_calls_watches_and_leases_take_effect(self) -> None:
        directory = Path(self.mktemp()).absolute()
        directory.mkdir(parents=True)
        cluster = LocalCluster(directory, 2, name="bench")
        tolerate_stalls(cluster)
        self.addCleanup(deferToThread, cluster.stop)
        await deferToThread(cluster.start)
        for check in (self.check_calls, self.check_watchers, self.check_held):
            await deferToThread(check, LocalNodes(cluster))

    def check_calls(self, nodes: LocalNodes) -> None:
        """Check that every kind of call succeeds, and that exactly the expected keys exist afterwards."""
        for call in CALLS:
            point = Point(OURS, "etcd", 2, "all", call, 10, 8, keys=20, key_bytes=30)
            found = nodes.measure(point, 1.5, 1)
            self.assertEqual(found.failures, {}, call)
            self.assertGreater(found.committed, 0, call)
        response = asyncio.run(
            call_master(nodes, "/etcdserverpb.KV/Range", RangeRequest(key=b"bench/", range_end=b"bench0"))
        )
        values = {each.key: each.value for each in RangeResponse.FromString(response).kvs}
        self.assertEqual(values, dict.fromkeys(keys_of(20, 30), b"v" * 10))
        self.assertEqual({len(key) for key in values}, {30})

    def check_watchers(self, nodes: LocalNodes) -> None:
        watched = asyncio.run(measure_watches(OURS, nodes.etcd_servers(), 10, 3, keys_of(4), b"v"))
        self.assertEqual((len(watched.times_ms), watched.watchers), (4, 10))
        self.assertGreaterEqual(watched.worst_ms, watched.median_ms)

    def check_held(self, nodes: LocalNodes) -> None:
        """Check that watches and leases are created. Granting the same lease IDs again must fail."""
        address, pid = next(iter(nodes.etcd_servers().items()))

        def hold(what: str) -> IdleCost:
            return asyncio.run(measure_held(OURS, address, pid, what, 30, 4, 0.2))

        for what in ("watches", "leases kept alive"):
            held = hold(what)
            self.assertEqual((held.what, held.count), (what, 30))
            self.assertGreater(held.idle.memory_bytes, 0)
        with self.assertRaisesRegex(LoadFailed, "lease already exists"):
            hold("idle leases")


async def call_master(nodes: LocalNodes, path: str, request: Any) -> bytes:
    """Send a request to the master, and return its response."""
    async with connected(tuple(nodes.etcd_servers()), 1) as (client,):
        return await client.call(path, request)


@thorough
@exclusive
class CommandTests(CliCase):
    """The complete command, run as a subprocess with its own nodes."""

    timeout = 240

    async def test_json_report_covers_every_group_and_installed_system(self) -> None:
        temporary = Path(self.mktemp()).absolute()
        temporary.mkdir(parents=True)
        sizes = ("--keys", "20", "--watchers", "10", "--puts", "3", "--held", "20", "--connections", "2")
        sizes += ("--listed", "1200")
        environment = {name: os.environ[name] for name in ("PATH", tools.TOOLS_VARIABLE) if name in os.environ}
        environment["TMPDIR"] = str(temporary)
        child = self.start("bench", "etcd-api", "--rounds", "1", "--seconds", "0.2", *sizes, "--json", **environment)
        self.assertIn(await child.done, (ExitCode.DONE, ExitCode.REFUSED), child.err)
        document = json.loads(child.out)
        systems = [OURS, *baselines.found((ETCD,))]
        self.assertEqual([each["system"] for each in document["watchers"]], systems)
        found = [(each["system"], each["what"], each["count"]) for each in document["held"]]
        self.assertEqual(found, [(system, what, 20) for what in KINDS for system in systems])
        for point in document["rates"]:
            self.assertEqual(point["failures"], {})
            self.assertGreater(point["committed"], 0)
        reads = [(each["system"], each["what"]) for each in document["ranges"]]
        self.assertEqual(reads, [(system, what) for system in systems for what in (TENTH_PAGES, *TIME_BOUNDS)])
        *compared, growth = [target["verdict"] == "not measured" for target in document["targets"]]
        self.assertEqual(({*compared}, growth), ({len(systems) == 1}, False))
        self.assertEqual(list(temporary.iterdir()), [])

    async def test_connections_group_holds_more_connections_than_the_http_port_could(self) -> None:
        child = self.start("bench", "etcd-api", "--only", "connections", "--held", "1200", "--seconds", "0.2", "--json")
        self.assertEqual(await child.done, ExitCode.DONE, child.err)
        ours = json.loads(child.out)["held"][0]
        self.assertEqual((ours["system"], ours["what"], ours["count"]), (OURS, "watching connections", 1200))
        self.assertGreater(ours["holding"]["memory_bytes"], ours["idle"]["memory_bytes"])

    async def test_data_too_large_for_memory_is_a_usage_error(self) -> None:
        for name in ("etcd-api", "programs"):
            words = ("bench", name, "--keys", "1000000", "--payload", "100000")
            await self.fails(ExitCode.USAGE, *words, says="--keys")
