"""``vbcast bench programs``: what it asks of servers, what it hears, and what it prints; never how fast anything is."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any
from unittest import mock

import attrs
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.cli.test_commands import CliCase
from tests.tiers import exclusive, extended
from txvbcast.api.etcd.proto.messages import RangeRequest, RangeResponse
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.api.http2.frames import frame
from txvbcast.bench import baselines, etcd_client, watchers
from txvbcast.bench.clusters import LocalNodes
from txvbcast.bench.etcd_api import BOUNDS, ETCD, EtcdApiResults, targets_of
from txvbcast.bench.etcd_client import EtcdClient, connected
from txvbcast.bench.idle_cost import KINDS, IdleCost, measure_held
from txvbcast.bench.load import LoadFailed
from txvbcast.bench.load_etcd import CALLS, keys_of
from txvbcast.bench.runner import OURS, Measurement, Point
from txvbcast.bench.watchers import WatchLatencies, measure_watchers, open_watches, watch
from txvbcast.cli.exit_codes import ExitCode
from txvbcast.cli.local_cluster import LocalCluster

OK = b"\0\x0bgrpc-status\x010"
REFUSED = b"\0\x0bgrpc-status\x018\0\x0cgrpc-message\x08no space"


@extended
class ClientTests(unittest.TestCase):
    """Calls and streams, fed by hand."""

    def feed(self, work: Callable[[EtcdClient], Coroutine[Any, Any, Any]], *pieces: bytes) -> Any:
        """What comes of ``work`` with a client to which these pieces come."""

        async def feeding() -> Any:
            client = EtcdClient("host:1")
            client.connection_made(mock.Mock(spec=asyncio.Transport))
            client.data_received(frame(4, 0, 0))
            working = asyncio.ensure_future(work(client))
            await asyncio.sleep(0)  # it begins
            for piece in pieces:
                client.data_received(piece)
            return await working

        return asyncio.run(feeding())

    def call(self, *pieces: bytes) -> Any:
        return self.feed(lambda client: client.call("/path", RangeRequest(key=b"k")), *pieces)

    def test_call(self) -> None:
        """The answer is whole, however it is cut."""
        stream = frame(0, 0, 1, b"\0\0\0\0\4an") + frame(0, 0, 1, b"sw") + frame(1, 5, 1, OK)
        for pieces in ((stream,), tuple(bytes((byte,)) for byte in stream)):
            self.assertEqual(self.call(*pieces), b"answ")

    def test_refused(self) -> None:
        """The server's words are told, and where it is."""
        for end, words in ((frame(1, 5, 1, REFUSED), "no space"), (frame(3, 0, 1, b"\0\0\0\7"), "broke the call off")):
            with self.assertRaisesRegex(LoadFailed, f"host:1: .*{words}"):
                self.call(end)

    def test_no_answer(self) -> None:
        self.patch(etcd_client, "ANSWER_S", 0.01)
        with self.assertRaisesRegex(LoadFailed, "/path at host:1: no answer within"):
            self.call()

    def test_watchers(self) -> None:
        """They are complete when each has got a message; one message may come in parts, and two together."""
        parts = with_prefix(b"one")
        pieces = frame(0, 0, 1, parts[:6]), frame(0, 0, 3, parts), frame(0, 0, 1, parts[6:])
        self.feed(lambda client: open_watches([client], [watch(b"k")] * 2), *pieces)

    def test_watcher_that_ends(self) -> None:
        """Its end is told where the others wait."""
        self.patch(watchers, "ANSWER_S", 0.01)
        opening = lambda client: open_watches([client], [watch(b"k")] * 2)  # noqa: E731
        with self.assertRaisesRegex(LoadFailed, "watchers: host:1: no space"):
            self.feed(opening, frame(0, 0, 1, with_prefix(b"")), frame(1, 5, 3, REFUSED))
        with self.assertRaisesRegex(LoadFailed, "watchers: 1 had heard nothing"):
            self.feed(opening, frame(0, 0, 1, with_prefix(b"")))


@extended
class TargetTests(unittest.TestCase):
    """Which figures are held against each other."""

    def test_targets(self) -> None:
        rates = {OURS: 600.0, ETCD: 1000.0}
        found = EtcdApiResults(
            rates=[measured(system, call, rate) for call in CALLS for system, rate in rates.items()],
            heard=[
                WatchLatencies(OURS, 9, (21.0, 20.0, 30.0), 1.0, 0.1),
                WatchLatencies(ETCD, 9, (10.0, 10.0, 1.0), 1.0, 0.1),
            ],
        )
        verdicts = [target.verdict for target in targets_of(found, ("rates", "watchers"))]
        self.assertEqual(verdicts, ["FAIL", "PASS", "PASS", "FAIL"])
        self.assertEqual(targets_of(found, ("held",)), [])

    def test_without_etcd(self) -> None:
        found = EtcdApiResults(rates=[measured(OURS, call, 1.0) for call in BOUNDS])
        self.assertEqual({target.verdict for target in targets_of(found, ("rates", "watchers"))}, {"not measured"})


def measured(system: str, call: str, rate: float) -> Measurement:
    """A point of which only the rate matters."""
    blank = dict.fromkeys((field.name for field in attrs.fields(Measurement)), None)
    return Measurement(**{**blank, "point": Point(system, ETCD, 3, "all", call, 128, 64), "committed_per_s": rate})


@exclusive
@extended
class NodesTests(unittest.TestCase):
    """Nodes of ours, as processes."""

    timeout = 120

    async def test_nodes(self) -> None:
        """What is measured has taken place: keys are written and read, watchers hear, leases are there."""
        directory = Path(self.mktemp()).absolute()
        directory.mkdir(parents=True)
        cluster = LocalCluster(directory, 2, name="bench")
        self.addCleanup(deferToThread, cluster.stop)
        await deferToThread(cluster.start)
        for check in (self.check_calls, self.check_watchers, self.check_held):
            await deferToThread(check, LocalNodes(cluster))

    def check_calls(self, nodes: LocalNodes) -> None:
        """Every call is performed, and as many keys are there as were to be written."""
        for call in CALLS:
            point = Point(OURS, "etcd", 2, "all", call, 10, 8, keys=20, key_bytes=30)
            found = nodes.measure(point, 0.2, 1)
            self.assertEqual(found.failures, {}, call)
            self.assertGreater(found.committed, 0, call)
        answer = asyncio.run(ask(nodes, "/etcdserverpb.KV/Range", RangeRequest(key=b"bench/", range_end=b"bench0")))
        values = {each.key: each.value for each in RangeResponse.FromString(answer).kvs}
        self.assertEqual(values, dict.fromkeys(keys_of(20, 30), b"v" * 10))
        self.assertEqual({len(key) for key in values}, {30})

    def check_watchers(self, nodes: LocalNodes) -> None:
        heard = asyncio.run(measure_watchers(OURS, nodes.etcd_servers(), 10, 3, keys_of(4), b"v"))
        self.assertEqual((len(heard.times_ms), heard.watchers), (4, 10))
        self.assertGreaterEqual(heard.worst_ms, heard.median_ms)

    def check_held(self, nodes: LocalNodes) -> None:
        """Other leases of the same ids are refused: the first ones are there."""
        address, pid = next(iter(nodes.etcd_servers().items()))

        def hold(what: str) -> IdleCost:
            return asyncio.run(measure_held(OURS, address, pid, what, 30, 4, 0.2))

        for what in ("watches", "leases kept alive"):
            held = hold(what)
            self.assertEqual((held.what, held.count), (what, 30))
            self.assertGreater(held.idle.memory_bytes, 0)
        with self.assertRaisesRegex(LoadFailed, "lease already exists"):
            hold("idle leases")


async def ask(nodes: LocalNodes, path: str, request: Any) -> bytes:
    """The answer of the master."""
    async with connected(tuple(nodes.etcd_servers()), 1) as (client,):
        return await client.call(path, request)


@exclusive
@extended
class CommandTests(CliCase):
    """The whole of it, as a process with nodes of its own."""

    timeout = 240

    async def test_json(self) -> None:
        """One document with everything that was measured, of etcd too where it is installed."""
        temporary = Path(self.mktemp()).absolute()
        temporary.mkdir(parents=True)
        sizes = ("--keys", "20", "--watchers", "10", "--puts", "3", "--held", "20", "--connections", "2")
        child = self.start(
            "bench", "programs", "--rounds", "1", "--seconds", "0.2", *sizes, "--json", TMPDIR=str(temporary)
        )
        self.assertIn(await child.done, (ExitCode.DONE, ExitCode.REFUSED), child.err)
        document = json.loads(child.out)
        systems = [OURS, *baselines.found((ETCD,))]
        self.assertEqual([each["system"] for each in document["watchers"]], systems)
        found = [(each["system"], each["what"], each["count"]) for each in document["held"]]
        self.assertEqual(found, [(system, what, 20) for what in KINDS for system in systems])
        for point in document["rates"]:
            self.assertEqual(point["failures"], {})
            self.assertGreater(point["committed"], 0)
        self.assertEqual({target["verdict"] == "not measured" for target in document["targets"]}, {len(systems) == 1})
        self.assertEqual(list(temporary.iterdir()), [])

    async def test_too_much(self) -> None:
        """What the load could not hold in memory is refused at once."""
        words = ("bench", "programs", "--keys", "1000000", "--payload", "100000")
        await self.fails(ExitCode.USAGE, *words, says="--keys")
