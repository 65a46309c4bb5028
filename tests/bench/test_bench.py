"""Tests of the counting, output and cleanup of ``vbcast bench``. They do not check performance."""

import asyncio
import contextlib
import io
import itertools
import json
import os
import platform
import resource
import signal
import struct
import sys
import tempfile
import time
import xml.etree.ElementTree
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import attrs
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.tcp import Server
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.api.fake_node import FakeNode
from tests.cli.cli_case import CliCase
from tests.cluster.running import tolerate_stalls
from tests.polling import until
from tests.tiers import exclusive, sensitive, thorough
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.api.http.app import HttpApi
from txvbcast.api.http2.frames import frame
from txvbcast.bench import absence, baselines, clusters, connections, failover, host_info, load_http, runner
from txvbcast.bench.absence import AbsenceCost, AbsencePlan, Gaps, Timeline, cost_of, measure_absence, show_costs
from txvbcast.bench.clusters import Baseline, LocalNodes
from txvbcast.bench.connections import LoadConnection, LoadConnections
from txvbcast.bench.copy_baseline import compare, copy_bytes_per_s
from txvbcast.bench.disk_stalls import Sync
from txvbcast.bench.failover import Kill, kill_of, measure_kill, show_kills
from txvbcast.bench.floods import Floods, measure_floods
from txvbcast.bench.load import (
    KEYS_PER_SLOT,
    LoadCounter,
    LoadFailed,
    LoadFailure,
    LoadResult,
    LoadSpec,
    MeasurementWindow,
    merged,
    spread,
)
from txvbcast.bench.load_etcd import EtcdLoad
from txvbcast.bench.load_http import HttpConnection, http_requests
from txvbcast.bench.load_nats import NatsConnection
from txvbcast.bench.plot import rates_chart
from txvbcast.bench.report import WAY_TITLES, ratios
from txvbcast.bench.runner import TLS_ONLY, WITHOUT_SNAPSHOTS, Measurement, Point, measure
from txvbcast.bench.targets import OTHER, PerformanceTarget, TargetResults, targets_of
from txvbcast.deploy import local_cluster
from txvbcast.deploy.local_cluster import LocalCluster
from txvbcast.errors import Aborted
from txvbcast.wire.messages import Mode

SPEC = LoadSpec("HTTP", (), 0, 3, "broadcast", 10)
CONDITIONS = {"node_urls", "peers", "clients", "seconds", "warm_up_s"}
POINT = {field.name for kind in (Measurement, Point) for field in attrs.fields(kind)} - {"point"}
SVG = "{http://www.w3.org/2000/svg}"


@thorough
class LoadCounterTests(unittest.TestCase):
    def setUp(self) -> None:
        self.counter = LoadCounter(MeasurementWindow(10.0, 20.0), is_traced=True)
        self.counter.committed(1.0, 2.0)  # before the window
        self.counter.failed(1.0, "aborted", "early")

    def test_transactions_before_the_window_count_only_towards_the_total(self) -> None:
        result = self.counter.result()
        self.assertEqual((result.total, result.answered, result.committed, result.failed), (1, 0, 0, 0))
        self.assertEqual((result.quantile_ms(0.5), result.failures), (None, {}))
        self.assertEqual(result.commits, ((2.0, 1),))

    def test_rate_counts_by_response_time_and_latency_by_send_time(self) -> None:
        for sent_s, now_s in ((9.0, 10.0), (10.0, 11.0), (19.0, 21.0), (20.0, 21.0)):
            self.counter.committed(sent_s, now_s, 3)
        result = self.counter.result()
        self.assertEqual((result.total, result.answered, result.committed), (13, 6, 6))
        self.assertEqual(result.quantile_ms(1.0), 2000.0)
        self.assertEqual(LoadCounter(MeasurementWindow(10.0, 20.0)).result().commits, ())

    def test_quantiles_follow_the_latency_distribution(self) -> None:
        for number in range(200, 0, -1):
            self.counter.committed(10.0, 10.0 + number / 1000)
        result = self.counter.result()
        self.assertEqual([result.quantile_ms(fraction) for fraction in (0.5, 0.99, 1.0)], [100, 198, 200])

    def test_quantiles_count_each_transaction_of_a_batch(self) -> None:
        for number, count in ((1, 98), (2, 1), (3, 1)):
            self.counter.committed(10.0, 10.0 + number, count)
        result = self.counter.result()
        self.assertEqual([result.quantile_ms(fraction) for fraction in (0.98, 0.99, 1.0)], [1000, 2000, 3000])

    def test_failures_are_counted_by_kind_with_the_first_example(self) -> None:
        for detail in ("one", "two"):
            self.counter.failed(11.0, "aborted", detail)
        self.counter.failed(11.0, "no-quorum", "three", 5)
        self.counter.committed(11.0, 12.0)
        result = self.counter.result()
        self.assertEqual(result.failures, {"aborted": LoadFailure(2, "one"), "no-quorum": LoadFailure(5, "three")})
        self.assertEqual((result.failed, result.committed), (7, 1))

    def test_merging_adds_counts_and_sorts_commits(self) -> None:
        one = LoadResult(4, 2, {1000: 1, 2000: 1}, {"aborted": LoadFailure(2, "one")}, ((1.0, 1), (3.0, 1)))
        other = LoadResult(5, 3, {2000: 3}, {"aborted": LoadFailure(1, "two")}, ((2.0, 3),))
        both = LoadResult(
            9, 5, {1000: 1, 2000: 4}, {"aborted": LoadFailure(3, "one")}, ((1.0, 1), (2.0, 3), (3.0, 1))
        )  # fmt: skip
        self.assertEqual(merged([one, other]), both)

    def test_spread_divides_evenly_with_larger_parts_first(self) -> None:
        for total, parts, expected in ((7, 3, [3, 2, 2]), (2, 3, [1, 1, 0]), (6, 2, [3, 3])):
            self.assertEqual(spread(total, parts), expected)


class FedCase(unittest.TestCase):
    """Base class for tests that feed bytes to one connection over a mock transport."""

    def feed(
        self, make: Callable[[], LoadConnection], greeting: bytes, *chunks: bytes
    ) -> tuple[LoadResult, list[bytes], mock.Mock]:
        """Feed ``chunks`` to a new connection. Return the result, the bytes written and the transport."""

        async def feeding() -> tuple[LoadResult, list[bytes], mock.Mock]:
            counter = LoadCounter(MeasurementWindow(0.0, time.monotonic() + 3600))
            connection = make()
            transport = mock.Mock(spec=asyncio.Transport)
            connection.connection_made(transport)
            connection.data_received(greeting)
            self.assertTrue(connection.ready.done())
            connection.begin(counter)
            for chunk in chunks:
                connection.data_received(chunk)
            written = [call.args[0] for call in transport.write.call_args_list]
            return counter.result(), written, transport

        return asyncio.run(feeding())


@thorough
class HttpTests(FedCase):
    """``PUT /v1/kv/KEY``."""

    response = b"HTTP/1.1 200 OK\r\nvbcast-version:7\r\ncontent-length:2\r\n\r\n{}"

    def fed(self, *chunks: bytes) -> tuple[LoadResult, list[bytes], mock.Mock]:
        return self.feed(lambda: HttpConnection([b"request"]), self.response, *chunks)

    def test_complete_response_counts_a_commit_and_sends_the_next_request(self) -> None:
        result, written, _ = self.fed(self.response)
        self.assertEqual((result.committed, result.failures), (1, {}))
        self.assertEqual(written, [b"request"] * 3)  # the initial request, the completed one, and the next

    def test_response_counts_only_after_its_last_byte(self) -> None:
        for length in range(len(self.response)):
            result, _, _ = self.fed(*(bytes((byte,)) for byte in self.response[:length]))
            self.assertEqual(result.committed + result.failed, 0, length)
        result, _, _ = self.fed(*(bytes((byte,)) for byte in self.response))
        self.assertEqual((result.committed, result.failures), (1, {}))

    def test_malformed_response_aborts_the_connection(self) -> None:
        for wrong in (b"HTTP/1.1 200 OK\r\nServer: x\r\n\r\n", b"x" * (load_http.HEADERS_BYTES_MAX + 1)):
            result, _, transport = self.fed(wrong)
            self.assertEqual({kind: found.count for kind, found in result.failures.items()}, {"not-understood": 1})
            transport.abort.assert_called_once_with()

    def test_response_from_another_server_counts_as_a_failure(self) -> None:
        for status, body in ((404, b"welcome"), (404, b"[]"), (200, b"{}")):
            result, _, _ = self.fed(b"HTTP/1.1 %d x\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body))
            self.assertEqual(
                result.failures, {f"status-{status}": LoadFailure(1, "not a response from a txvbcast node")}
            )


@thorough
class NatsTests(FedCase):
    """The NATS load, with scripted server output."""

    greeting = b'INFO {"server_id":"x"} \r\nPONG\r\n'

    def fed(self, *chunks: bytes) -> tuple[LoadResult, list[bytes], mock.Mock]:
        with mock.patch("secrets.token_hex", lambda _: "aa"):
            return self.feed(lambda: NatsConnection(2, "7", b"vvv"), self.greeting, *chunks)

    def response(self, slot: int, document: bytes = b'{"stream":"bench","seq":1}') -> bytes:
        return b"MSG _INBOX.aa.%d 1 %d\r\n%s\r\n" % (slot, len(document), document)

    def test_acknowledgements_refill_their_slots_and_pings_get_pongs(self) -> None:
        result, written, _ = self.fed(self.response(1) + self.response(0), b"PING\r\n", self.response(1))
        self.assertEqual((result.committed, result.failures), (3, {}))
        zero, one = (b"PUB bench.7.%d _INBOX.aa.%d 3\r\nvvv\r\n" % (slot, slot) for slot in range(2))
        self.assertRegex(written[0], rb"^CONNECT {.*}\r\nSUB _INBOX\.aa\.\* 1\r\nPING\r\n$")
        self.assertEqual(written[1:], [zero + one, one + zero, b"PONG\r\n", one])

    def test_input_is_parsed_byte_by_byte(self) -> None:
        stream = self.response(0) + b"PING\r\n" + self.response(1)
        result, written, _ = self.fed(*(bytes((byte,)) for byte in stream))
        self.assertEqual((result.committed, written.count(b"PONG\r\n")), (2, 1))

    def test_error_acknowledgement_counts_as_refused(self) -> None:
        error = b'{"error":{"code":503,"description":"no space"},"stream":"bench","seq":0}'
        result, _, _ = self.fed(self.response(0, error))
        self.assertEqual((result.committed, result.failures["refused"].count), (0, 1))
        self.assertIn("no space", result.failures["refused"].example)

    def test_protocol_error_fails_all_slots_and_aborts(self) -> None:
        result, _, transport = self.fed(b"-ERR 'Maximum Payload Violation'\r\n")
        self.assertEqual(result.failures, {"refused": LoadFailure(2, "'Maximum Payload Violation'")})
        transport.abort.assert_called_once_with()


@thorough
class EtcdTests(FedCase):
    """The etcd load, with scripted HTTP/2 frames."""

    settings = frame(4, 0, 0, b"")

    def fed(
        self, *chunks: bytes, slots: int = 1, value: bytes = b"vvv", settings: bytes = b""
    ) -> tuple[LoadResult, list[tuple[int, int, int, bytes]], mock.Mock]:
        """Feed ``chunks`` to a new connection. Return the result, the frames written and the transport."""
        greeting = frame(4, 0, 0, settings)
        messages = [b"1" + value, b"2" + value, b"3" + value]
        make = lambda: EtcdLoad(slots, b"headers", messages)  # noqa: E731
        result, written, transport = self.feed(make, greeting, *chunks)
        stream = b"".join(written)
        preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        self.assertTrue(stream.startswith(preface))
        return result, split_frames(stream[len(preface) :]), transport

    def response(self, stream: int) -> bytes:
        return frame(1, 4, stream, b"head") + frame(0, 0, stream, b"message") + frame(1, 5, stream, b"trailer")

    def test_responses_count_commits_and_start_the_next_calls(self) -> None:
        result, frames, _ = self.fed(self.response(3) + self.response(1), self.response(5), slots=2)
        self.assertEqual((result.committed, result.failures), (3, {}))
        calls = [(kind, flags, stream) for kind, flags, stream, _ in frames[3:]]
        self.assertEqual(
            calls, [(kind, flags, number) for number in (1, 3, 5, 7, 9) for kind, flags in ((1, 4), (0, 1))]
        )
        self.assertEqual([body for kind, _, _, body in frames[3:] if kind == 1], [b"headers"] * 5)
        sent = [body for kind, _, _, body in frames[3:] if kind == 0]
        self.assertEqual(sent, [b"1vvv", b"2vvv", b"3vvv", b"1vvv", b"2vvv"])

    def test_frames_are_parsed_byte_by_byte(self) -> None:
        result, _, _ = self.fed(*(bytes((byte,)) for byte in self.response(1) + self.response(3)))
        self.assertEqual(result.committed, 2)

    def test_trailers_only_or_reset_fails_the_call_and_stops_its_data(self) -> None:
        result, _, _ = self.fed(frame(1, 5, 1, b"\0\x0bgrpc-status\x018\0\x0cgrpc-message\x08no space"))
        self.assertEqual(result.failures, {"refused": LoadFailure(1, "no space")})
        small = struct.pack(">HI", 4, 10)
        chunks = frame(3, 0, 1, b"\0\0\0\7"), frame(8, 0, 1, b"\0\0\0\x63")
        result, frames, _ = self.fed(*chunks, value=b"v" * 50, settings=small)
        self.assertEqual(result.failures, {"refused": LoadFailure(1, "the server reset the stream")})
        self.assertEqual([len(body) for kind, _, stream, body in frames if (kind, stream) == (0, 1)], [10])

    def test_goaway_aborts_the_connection(self) -> None:
        result, _, transport = self.fed(frame(7, 0, 0, b"\0" * 8 + b"too_many_pings"))
        self.assertIn("too_many_pings", result.failures["refused"].example)
        transport.abort.assert_called_once_with()

    def test_ping_is_acknowledged_but_an_ack_is_not(self) -> None:
        _, frames, _ = self.fed(frame(6, 0, 0, b"12345678"), frame(6, 1, 0, b"87654321"), frame(4, 1, 0, b""))
        self.assertEqual([each for each in frames if each[0] == 6], [(6, 1, 0, b"12345678")])

    def test_sending_respects_flow_control_and_frame_size(self) -> None:
        settings = struct.pack(">HIHI", 4, 70_000, 5, 16_500)
        sent = lambda frames: [(flags, len(body)) for kind, flags, _, body in frames if kind == 0]  # noqa: E731
        _, frames, _ = self.fed(value=b"v" * 80_000, settings=settings)
        self.assertEqual(sent(frames), [(0, 16_500)] * 3 + [(0, 65_535 - 3 * 16_500)])
        more, much = struct.pack(">I", 10_000), struct.pack(">I", 1 << 20)
        _, frames, _ = self.fed(frame(8, 0, 0, more), value=b"v" * 80_000, settings=settings)
        self.assertEqual(sum(length for _, length in sent(frames)), 70_000)
        chunks = frame(8, 0, 0, more), frame(8, 0, 0, much), frame(8, 0, 1, much)
        _, frames, _ = self.fed(*chunks, value=b"v" * 80_000, settings=settings)
        whole = b"1" + b"v" * 80_000
        self.assertEqual(b"".join(body for kind, _, _, body in frames if kind == 0), whole)
        self.assertEqual([flags for flags, _ in sent(frames)][-2:], [0, 1])
        larger = frame(4, 0, 0, struct.pack(">HI", 4, 100_000))
        _, frames, _ = self.fed(frame(8, 0, 0, much), larger, value=b"v" * 80_000, settings=settings)
        self.assertEqual(b"".join(body for kind, _, _, body in frames if kind == 0), whole)


def split_frames(stream: bytes) -> list[tuple[int, int, int, bytes]]:
    """Return the type, flags, stream ID and body of each frame."""
    found = []
    while stream:
        high, low, kind, flags, number = struct.unpack_from(">HBBBI", stream)
        end = 9 + (high << 8 | low)
        found.append((kind, flags, number, stream[9:end]))
        stream = stream[end:]
    return found


def accepted(*ports: int) -> list[Any]:
    """Return the reactor's accepted connections, limited to ``ports`` if any are given."""
    found = [reader for reader in reactor.getReaders() if isinstance(reader, Server)]
    return [each for each in found if not ports or each.getHost().port in ports]


@thorough
@exclusive
class LoadTests(CliCase):
    """The HTTP load, against an API whose fake node commits everything immediately."""

    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(until, lambda: not accepted())
        http = HttpApi(self.node, 1, reactor, self.node.service(reactor))
        self.addCleanup(http.close)
        self.port = self.listen(http.site)

    def run_load(self, *ports: int, seconds: float = 1.5, warm_up_s: float = 0.05, **changes: Any) -> Deferred[Any]:
        spec = attrs.evolve(SPEC, targets=tuple(f"127.0.0.1:{port}" for port in ports or (self.port,)), **changes)
        endpoints = []
        for number in range(spec.outstanding):
            target = spec.targets[number % len(spec.targets)]
            make = lambda target=target, number=number: HttpConnection(http_requests(spec, target, str(number)))  # noqa: E731
            endpoints.append((target, make))

        async def running() -> LoadResult:
            load = LoadConnections(endpoints)
            try:
                await load.connect()
                begin_s = time.monotonic() + warm_up_s
                counter = LoadCounter(MeasurementWindow(begin_s, begin_s + seconds))
                await load.run(counter)
                return counter.result()
            finally:
                await load.close()

        return deferToThread(asyncio.run, running())

    async def test_each_connection_writes_its_own_keys_and_commits_are_counted(self) -> None:
        result = await self.run_load(outstanding=40)
        self.assertEqual(result.failures, {})
        self.assertGreater(result.committed, 0)
        self.assertEqual(result.total, len(self.node.asked) - 40)  # each connection's first request is not counted
        self.assertLess(result.committed, result.total)
        keys = {key for key, _, _ in self.node.kv.items()}
        self.assertEqual({key.rpartition("/")[0] for key in keys}, {f"bench/{number}" for number in range(40)})
        self.assertLessEqual(len(keys), 40 * KEYS_PER_SLOT)
        self.assertEqual({value for _, value, _ in self.node.kv.items()}, {b"v" * 10})

    async def test_mode_and_payload_size_reach_the_node(self) -> None:
        await self.run_load(mode="2pc", payload_bytes=0)
        self.assertEqual({mode for _, _, mode, _, _ in self.node.asked}, {Mode.TWO_PHASE})
        self.assertEqual({value for _, value, _ in self.node.kv.items()}, {b""})

    async def test_aborted_transactions_are_counted_as_failures(self) -> None:
        submit = self.node.submit

        def failing(*arguments: Any, **options: Any) -> Any:
            self.node.failure = Aborted("a node refused", (3,)) if len(self.node.asked) % 2 else None
            return submit(*arguments, **options)

        self.patch(self.node, "submit", failing)
        result = await self.run_load(outstanding=1)
        self.assertLessEqual(abs(result.failures["aborted"].count - result.committed), 1)
        self.assertIn("a node refused", result.failures["aborted"].example)

    async def test_server_that_is_not_a_node_fails_the_load(self) -> None:
        for response, says in (
            (None, "the other side closed the connection"),
            (b"HTTP/1.1 200 OK\r\n\r\n", "no Content-Length"),
            (b"x" * (load_http.HEADERS_BYTES_MAX + 1), "headers are too long"),
        ):
            port = int(self.canned(response).rpartition(":")[2])
            error = await self.assertFailure(self.run_load(port), LoadFailed)
            self.assertRegex(str(error), f"node at 127.0.0.1:{port}: .*{says}")

    async def test_unreachable_node_fails_the_load(self) -> None:
        error = await self.assertFailure(self.run_load(1), LoadFailed)
        self.assertRegex(str(error), "node at 127.0.0.1:1: .*127.0.0.1")

    async def test_unresponsive_node_fails_the_load(self) -> None:
        self.patch(connections, "RESPONSE_TIMEOUT_S", 0.1)
        port = int(self.canned(None, closes=False).rpartition(":")[2])
        error = await self.assertFailure(self.run_load(port), LoadFailed)
        self.assertRegex(str(error), f"node at 127.0.0.1:{port}: no response within")

    async def test_transactions_without_a_response_are_counted_as_failures(self) -> None:
        running = self.run_load(warm_up_s=0.0, seconds=3.0)
        await until(lambda: len(self.node.asked) > 20)
        self.patch(connections, "RESPONSE_TIMEOUT_S", 0.1)  # only now, because it also limits connecting
        self.node.holding = []
        result = await running
        self.assertEqual({kind: failure.count for kind, failure in result.failures.items()}, {"no-answer": 3})

    async def test_lost_connection_is_counted_and_the_others_continue(self) -> None:
        running = self.run_load(warm_up_s=0.0, seconds=3.0)
        await until(lambda: len(self.node.asked) > 20)
        before = len(self.node.asked)
        accepted(self.port)[0].abortConnection()
        await until(lambda: len(self.node.asked) > before + 20)
        result = await running
        self.assertEqual({kind: failure.count for kind, failure in result.failures.items()}, {"connection-lost": 1})

    async def test_connection_lost_during_warm_up_fails_the_load(self) -> None:
        running = self.run_load(warm_up_s=3.0)
        await until(lambda: len(self.node.asked) > 20)
        accepted(self.port)[0].abortConnection()
        error = await self.assertFailure(running, LoadFailed)
        self.assertEqual(str(error), "1 of 3 connections were lost before anything was measured")

    async def test_several_processes_share_the_load_and_are_counted_together(self) -> None:
        self.patch(runner, "WARM_UP_S", 0.05)
        point = Point("txvbcast", "HTTP", None, "all", "broadcast", 5, 5)
        targets = {1: f"127.0.0.1:{self.port}"}
        measured = await deferToThread(measure, point, targets, {"me": os.getpid(), "nobody": 2**22 + 1}, 0.3, 2)
        self.assertEqual(measured.failures, {})
        self.assertEqual(measured.total, len(self.node.asked) - 5)
        self.assertEqual(list(measured.cores), ["me", "nobody", "client", "client 2"])
        self.assertEqual([name for name, used in measured.cores.items() if used is None], ["nobody"])
        self.assertGreater(min(measured.memory_bytes["me"]), 1 << 20)
        self.assertEqual((measured.memory_bytes["nobody"], measured.used), ((0, 0), (1,)))
        self.assertEqual(measured.node_memory_bytes, measured.memory_bytes["me"])
        self.assertGreaterEqual(len({key.split("/")[1] for key, _, _ in self.node.kv.items()}), 5)

    async def test_error_of_a_load_process_is_reported(self) -> None:
        for way, says in (
            ("HTTP", "node at 127.0.0.1:1: "),
            ("client", "node at 127.0.0.1:1: "),
            ("nats", "node at 127.0.0.1:1: "),
        ):
            point = Point("txvbcast", way, None, "all", "broadcast", 5, 1)
            error = await self.assertFailure(deferToThread(measure, point, {1: "127.0.0.1:1"}, {}, 0.1), CommandError)
            self.assertIn(f"load generator failed: {says}", error.message)


@thorough
class HostInfoTests(unittest.TestCase):
    def test_description_is_complete_and_json_serializable(self) -> None:
        described = host_info.describe()
        self.assertEqual(json.loads(json.dumps(described)), described)
        self.assertEqual(described["cores"], os.cpu_count())
        for name in ("python", "twisted", "txvbcast", "kernel", "processor"):
            self.assertTrue(described[name], name)

    def test_processor_falls_back_to_the_architecture_without_cpuinfo(self) -> None:
        with mock.patch.object(Path, "read_text", side_effect=FileNotFoundError):
            self.assertEqual(host_info.describe()["processor"], platform.machine())

    def test_cpu_time_grows_with_work_and_is_none_for_an_unknown_pid(self) -> None:
        before_s, used_s = host_info.cpu_s(os.getpid()), time.process_time()
        while time.process_time() < used_s + 0.1:
            sum(range(1000))
        after_s = host_info.cpu_s(os.getpid())
        assert before_s is not None and after_s is not None
        self.assertGreaterEqual(after_s - before_s, 0.05)
        self.assertLessEqual(after_s, time.process_time() + 0.1)
        self.assertIsNone(host_info.cpu_s(2**22 + 1))

    def test_memory_is_reported_and_is_none_for_an_unknown_pid(self) -> None:
        self.assertGreater(host_info.memory_bytes(os.getpid()) or 0, 1 << 20)
        self.assertIsNone(host_info.memory_bytes(2**22 + 1))

    def test_fsync_rate_reflects_actual_fsync_calls(self) -> None:
        with mock.patch.object(os, "fsync", wraps=os.fsync) as fsync:
            rate = host_info.fsyncs_per_s(Path(self.mktemp()).parent)
        self.assertGreater(fsync.call_count, 0)
        self.assertLessEqual(rate * host_info.FSYNC_S, fsync.call_count)

    def test_open_file_limit_is_raised_only_if_needed_and_allowed(self) -> None:
        unlimited = resource.RLIM_INFINITY
        for limits, raised in (((64, 128), (128, 128)), ((128, 128), None), ((unlimited, unlimited), None)):
            with mock.patch.multiple(resource, getrlimit=lambda _: limits, setrlimit=mock.DEFAULT) as patched:  # noqa: B023
                host_info.allow_open_files(128)
            calls = [] if raised is None else [mock.call(resource.RLIMIT_NOFILE, raised)]
            self.assertEqual(patched["setrlimit"].mock_calls, calls)
        with mock.patch.object(resource, "getrlimit", return_value=(64, 127)):
            self.assertRaisesRegex(
                ValueError, "128 open files are needed but the limit is 127", host_info.allow_open_files, 128
            )


def measured(way: str = "client", rate: float = 1000.0, **changes: Any) -> Measurement:
    """Return a plausible measurement, with ``changes`` applied."""
    system = way if way in baselines.NAMES else "txvbcast"
    point = Point(system, way, 3, "master", "" if system == way else "broadcast", 128, 64)
    point = attrs.evolve(
        point, **{name: changes.pop(name) for name in ("system", "mode", "via", "outstanding") if name in changes}
    )
    made = Measurement(
        point, 1.0, 1000, 900, rate, 1.0, 2.0, 3.0, {}, 5000.0, {"node 1": 0.5}, {"node 1": (1, 2)}, (1,)
    )
    return attrs.evolve(made, **changes)


@thorough
class ReportTests(unittest.TestCase):
    def test_variants_are_displayed_under_standard_names_but_keep_their_json_names(self) -> None:
        for system, title, released in (
            (TLS_ONLY, "txvbcast, TLS-only", "txvbcast, closed"),
            (WITHOUT_SNAPSHOTS, "txvbcast without snapshots", "txvbcast without states"),
        ):
            found = measured(system=system)
            self.assertEqual(found.point.title(), f"{title}, broadcast, 128 bytes, 64 outstanding, via master")
            self.assertEqual(found.to_json()["system"], released)

    def test_ratios_compare_a_baseline_with_every_mode_and_omit_missing_results(self) -> None:
        found = [measured(), measured(mode="2pc", rate=500.0), measured("HTTP", 100.0), measured("etcd", 250.0)]
        against = [(each["mode"], each["client_port_against"]) for each in ratios(found)]
        self.assertEqual(against, [("broadcast", {"HTTP": 10.0, "etcd": 4.0}), ("2pc", {"etcd": 2.0})])
        self.assertEqual(ratios([measured("etcd")]), [])
        self.assertEqual(ratios([measured(), measured("nats", 0.0)])[0]["client_port_against"], {"nats": None})

    def chart(self, *found: Measurement) -> xml.etree.ElementTree.Element:
        versions = {"etcd": "etcd <3>"}
        return xml.etree.ElementTree.fromstring(rates_chart(found, {**host_info.describe(), "peers": versions}))

    def test_chart_has_a_panel_per_setting_and_a_labelled_line_per_protocol(self) -> None:
        points = [
            measured(way, 10.0 * index, outstanding=n) for index, way in enumerate(WAY_TITLES, 1) for n in (1, 64)
        ]
        chart = self.chart(*points, measured(mode="2pc", outstanding=1))
        texts = [text.text for text in chart.iter(f"{SVG}text")]
        self.assertEqual(len(chart.findall(f"{SVG}g")), 2)
        # The baselines appear in both panels.
        self.assertEqual(len(list(chart.iter(f"{SVG}polyline"))), len(WAY_TITLES) + 3)
        for title in (*WAY_TITLES.values(), "3 nodes, 2pc, 128 bytes, via master"):
            self.assertIn(title, texts)
        self.assertTrue(any("etcd <3>" in (text or "") for text in texts))

    def test_line_labels_do_not_overlap(self) -> None:
        chart = self.chart(*(measured(way, 1000.0) for way in WAY_TITLES))
        heights = [float(text.attrib["y"]) for text in chart.iter(f"{SVG}text") if text.text in WAY_TITLES.values()]
        self.assertEqual(len(heights), len(WAY_TITLES))
        self.assertTrue(all(after - before >= 12 for before, after in itertools.pairwise(sorted(heights))))

    def test_chart_notes_when_nothing_was_committed(self) -> None:
        texts = [text.text for text in self.chart(measured(rate=0.0)).iter(f"{SVG}text")]
        self.assertIn("nothing was committed", texts)


@thorough
class TargetTests(unittest.TestCase):
    def test_verdict_compares_the_value_with_its_minimum_or_maximum(self) -> None:
        for value, is_least, verdict in (
            (None, True, "not measured"), (2.0, True, "PASS"), (1.9, True, "FAIL"),
            (2.0, False, "PASS"), (2.1, False, "FAIL"),
        ):  # fmt: skip
            self.assertEqual(PerformanceTarget("x", value, 2.0, is_least=is_least).verdict, verdict)

    def test_rate_targets_use_the_median_ratio_and_the_baselines_better_result(self) -> None:
        found = TargetResults([measured(rate=rate, outstanding=1024) for rate in (100.0, 900.0, 400.0)])
        for _ in range(3):
            found.rates += [measured("nats", 100.0, outstanding=1024)]
            found.rates += [measured("nats", 200.0, via="all", outstanding=1024)]
            found.rates += [measured(mode="2pc", rate=100.0, outstanding=1024)]
        by_figure = {target.figure: target.measured for target in targets_of(found, ("rates",))}
        self.assertEqual(by_figure["broadcast at 1024 outstanding, times NATS synced"], 2.0)
        self.assertEqual(by_figure["2pc at 1024, times broadcast"], 0.25)
        self.assertIsNone(by_figure["broadcast at 1 outstanding, times etcd"])
        self.assertEqual(len(by_figure), 8)

    def test_other_version_is_compared_round_by_round(self) -> None:
        found = TargetResults([measured(rate=rate, outstanding=64) for rate in (300.0, 130.0, 150.0)])
        found.rates += [measured("client", 100.0, outstanding=64, system=OTHER) for _ in range(3)]
        target = targets_of(found, ("rates",))[-1]
        self.assertEqual((target.measured, target.bound, target.rounds), (1.5, 0.9, (3.0, 1.3, 1.5)))

    def test_each_kind_of_absence_has_its_own_targets(self) -> None:
        found = TargetResults(costs=[cost(how=how, who=who) for how in absence.HOWS for who in absence.WHOS])
        wanted = targets_of(found, ("absence",))
        figures = [round(target.measured or 0.0, 2) for target in wanted]
        self.assertEqual(figures, [200, 2, 4, 2, 0.2, 0.2, 3.03, 3.03])
        self.assertEqual([target.verdict for target in wanted].count("FAIL"), 4)
        self.assertEqual(targets_of(TargetResults(), ("copy", "floods")), [])

    def test_absence_rounds_use_worst_master_gap_median_ratio_and_total_failures(self) -> None:
        one = cost(who="follower")
        others = [attrs.evolve(one, gaps=Gaps(*gaps_ms)) for gaps_ms in ((250.0, 100.0, 50.0), (50.0, 1000.0, 50.0))]
        found = TargetResults(costs=[one, *others])
        by_figure = {target.figure: target.measured for target in targets_of(found, ("absence",))}
        follower = "announced freeze of the follower at 64 outstanding"
        self.assertAlmostEqual(by_figure[f"{follower}: longest gap, times the longest before"] or 0.0, 4.0)
        self.assertEqual(by_figure[f"{follower}: failed operations"], 6)
        masters = [attrs.evolve(each, plan=cost().plan) for each in (one, *others)]
        gap, *_ = targets_of(TargetResults(costs=masters), ("absence",))
        self.assertEqual(gap.measured, 1000.0)
        nothing = attrs.evolve(one, gaps=Gaps(0.0, 50.0, 50.0), missed_per_s=0.0)
        ratio, _, catch_up = targets_of(TargetResults(costs=[nothing, nothing]), ("absence",))
        self.assertEqual((ratio.verdict, catch_up.verdict), ("not measured", "not measured"))
        _, _, catch_up = targets_of(TargetResults(costs=[one, nothing]), ("absence",))
        self.assertEqual(catch_up.verdict, "not measured")

    def test_flood_rounds_use_median_latency_and_worst_memory(self) -> None:
        def flood(p99_ms: float, memory_bytes: int) -> Floods:
            half = measured(p99_ms=10.0)
            twice = measured(p99_ms=p99_ms, memory_bytes={"node 1": (100, memory_bytes)})
            return Floods(measured(), half, twice)

        found = TargetResults(floods=[flood(20.0, 110), flood(90.0, 100), flood(30.0, 120)])
        self.assertEqual([target.measured for target in targets_of(found, ("floods",))], [3.0, 1.2])

    def test_kill_target_uses_the_median(self) -> None:
        for times_ms, verdict in (((900.0, 50.0, 20.0), "PASS"), ((51.0, 900.0, 20.0), "FAIL")):
            (target,) = targets_of(TargetResults(kills=[Kill(time_ms, 0) for time_ms in times_ms]), ("kills",))
            self.assertEqual((target.measured, target.verdict), (sorted(times_ms)[1], verdict))
        self.assertEqual(targets_of(TargetResults(), ("kills",)), [])


def cost(how: str = "announced", who: str = "master", syncs: Sequence[Sync] = ()) -> AbsenceCost:
    """Return the cost of an absence from 10 s to 15 s, with 5 commits every 50 ms except between 10 s and 10.2 s."""
    plan = AbsencePlan(how, who, 5.0, 100, 64, None)
    timeline = Timeline(10.0, 10.0, 15.0, 17.5, 18.0, 500, 1500, 1400)
    times = [index / 20 for index in range(140, 400) if not 200 < index < 204]
    result = LoadResult(0, 0, {}, {"aborted": LoadFailure(2, "no")}, tuple((time_s, 5) for time_s in times))
    return cost_of(plan, timeline, MeasurementWindow(7.0, 20.0), result, syncs)


@thorough
class KillTests(unittest.TestCase):
    def test_first_commit_after_the_kill_is_ignored(self) -> None:
        """The killed master may have committed the transaction that was outstanding at the signal."""
        commits = ((9.9, 1), (10.001, 1), (10.03, 1), (10.04, 1))
        found = kill_of(10.0, LoadResult(4, 4, {}, {"aborted": LoadFailure(2, "no")}, commits))
        self.assertEqual((round(found.next_commit_ms, 3), found.failed), (30.0, 2))

    def test_no_commit_by_a_new_master_is_an_error(self) -> None:
        with self.assertRaises(CommandError) as caught:
            kill_of(10.0, LoadResult(2, 2, {}, {}, ((9.9, 1), (10.001, 1))))
        self.assertIn("nothing was committed after the master was killed", str(caught.exception))

    def test_table_has_a_row_per_kill(self) -> None:
        out = io.StringIO()
        with contextlib.redirect_stdout(out):
            show_kills([Kill(20.25, 0), Kill(1234.5, 3)])
        rows = [line.split() for line in out.getvalue().splitlines()]
        self.assertEqual(rows[1:], [["1", "20.2", "0"], ["2", "1234.5", "3"]])


@thorough
class AbsenceCostTests(unittest.TestCase):
    def test_gaps_and_rates_are_computed_from_commit_times(self) -> None:
        found = cost()
        gaps = (found.gaps.before_ms, found.gaps.leaving_ms, found.gaps.returning_ms, found.gaps.longest_ms)
        self.assertEqual([round(gap) for gap in gaps], [50, 200, 50, 200])
        self.assertEqual((found.failed, found.missed_entries, found.catch_up_ms), (2, 900, 2500.0))
        self.assertEqual((found.commits_before_per_s, found.missed_per_s), (100.0, 97.0))
        self.assertEqual((found.caught_up_per_s, found.caught_up_entries_per_s), (735 / 2.5, 400.0))
        self.assertEqual(found.to_json()["caught_up_mb_per_s"], 735 / 2.5 * 100 / 1e6)
        self.assertTrue(found.restored)

    def test_gaps_extend_to_the_end_of_the_load_if_the_cluster_never_recovers(self) -> None:
        plan = AbsencePlan("unannounced", "master", 5.0, 100, 64, None)
        commits = ((8.0, 1), (9.0, 1), (16.0, 1), (19.0, 1))
        timeline = Timeline(10.0, 10.0, 15.0, 17.5, None, 500, 500, 500)
        found = cost_of(plan, timeline, MeasurementWindow(7.0, 20.0), LoadResult(0, 0, {}, {}, commits), ())
        self.assertEqual((found.gaps, found.restored), (Gaps(1000.0, 7000.0, 7000.0), False))
        self.assertIsNone(found.catch_up_ratio)

    def test_gaps_exclude_and_report_disk_stalls_but_include_a_busy_disk(self) -> None:
        usual = [Sync(index / 10, 0.001, 1000) for index in range(70, 100)]
        stalled, busy, unknown = (Sync(10.02, 0.15, written_bytes) for written_bytes in (0, 10**7, None))
        found = [cost(syncs=[*usual, sync]) for sync in (stalled, busy)]
        found.append(cost(syncs=[unknown]))
        self.assertEqual([round(each.gaps.leaving_ms) for each in found], [50, 200, 200])
        self.assertEqual([round(each.seen_gaps.leaving_ms) for each in found], [200, 200, 200])
        self.assertEqual([each.standstill_ms for each in found], [150.0, 0.0, None])
        with contextlib.redirect_stdout(io.StringIO()) as out:
            show_costs(found)
        lines = [line.partition(": the ") for line in out.getvalue().splitlines() if "disk stalls" in line]
        titles = [f"row {row}, announced, master, 64 outstanding" for row in (1, 3)]
        self.assertEqual([title for title, _, _ in lines], titles)
        self.assertEqual(lines[0][2].partition("; ")[2], "including them, the gaps were 50.0, 200.0 and 50.0 ms")
        self.assertIn("150 ms in total", lines[0][2])
        self.assertEqual(lines[1][2], "gaps include any disk stalls, because disk statistics are unavailable")


@thorough
class CopyTests(unittest.TestCase):
    def test_each_file_is_synced_as_requested_and_then_removed(self) -> None:
        folder = Path(self.mktemp())
        folder.mkdir()
        with mock.patch.object(os, "fsync", wraps=os.fsync) as fsync:
            rate = copy_bytes_per_s(folder, 3, 10_000, 1000)
        self.assertEqual((fsync.call_count, list(folder.iterdir())), (30, []))
        self.assertGreater(rate, 0)

    def test_missing_directory_raises_os_error(self) -> None:
        self.assertRaises(OSError, copy_bytes_per_s, Path(self.mktemp()), 3, 10, 10)


class FormerNameTests(CliCase):
    async def test_former_names_of_commands_and_options_are_usage_errors(self) -> None:
        for name in ("closed", "states", "programs"):
            await self.fails(2, "bench", name, "--help", says=f"No such command '{name}'")
        await self.fails(2, "bench", "rate", "--peers", "none", says="No such option")


@thorough
class CommandTests(CliCase):
    """``vbcast bench`` against an existing node, in this process."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(runner, "WARM_UP_S", 0.05)

    async def bench(self, *words: str, code: int = 0) -> tuple[str, str]:
        got, out, err = await self.run_here("bench", "--seconds", "1.5", "--way", "HTTP", *words)
        self.assertEqual(got, code, err)
        return out.decode(), err

    @thorough
    async def test_json_report_has_a_point_for_every_combination(self) -> None:
        words = ("--mode", "broadcast,3pc", "--outstanding", "1, 4", "--payload", "9,10", "--via", "master")
        out, err = await self.bench("--json", "--node", self.url, *words)
        document = json.loads(out)
        self.assertEqual(document["conditions"].keys() - host_info.describe().keys(), CONDITIONS)
        self.assertEqual((document["conditions"]["node_urls"], document["conditions"]["peers"]), ([self.url], {}))
        points = document["points"]
        asked = [(mode, size, n) for mode in ("broadcast", "3pc") for size in (9, 10) for n in (1, 4)]
        self.assertEqual([(each["mode"], each["payload_bytes"], each["outstanding"]) for each in points], asked)
        lines = [
            f"measuring txvbcast by HTTP, {m}, {size} bytes, {n} outstanding, via master ..." for m, size, n in asked
        ]
        self.assertEqual(err.splitlines(), lines)
        for point in points:
            self.assertEqual(point.keys(), POINT)
            self.assertEqual((point["used"], point["fsyncs_per_s"], point["epochs"]), ([1], None, 0))
            self.assertGreater(point["committed"], 0)
            self.assertLessEqual(point["p50_ms"], point["p99_ms"])
            self.assertLessEqual(point["p99_ms"], point["max_ms"])
        self.assertEqual({mode for _, _, mode, _, _ in self.node.asked}, {Mode.BROADCAST, Mode.THREE_PHASE})

    async def test_default_command_uses_the_global_node_option_and_prints_tables(self) -> None:
        chart = Path(self.mktemp())
        words = ("--seconds", "1.5", "--outstanding", "2", "--way", "HTTP", "--svg", str(chart))
        got, out, err = await self.run_here("--node", self.url, "bench", *words)
        self.assertEqual(got, 0, err)
        lines = out.decode().splitlines()
        self.assertIn("Python ", lines[0])
        self.assertIn(f"{self.url}; 1.5 s per point after 0.05 s of warm-up", lines[1])
        self.assertEqual(lines[3].split(), ["nodes", "mode", "payload", "via", "outstanding", "HTTP"])
        self.assertEqual(lines[4].split()[:4], ["broadcast", "128", "master", "2"])
        self.assertEqual(lines[7].split()[:5], ["HTTP", "broadcast", "128", "master", "2"])
        self.assertEqual(len(lines), 8)
        self.assertEqual(xml.etree.ElementTree.parse(chart).getroot().tag, f"{SVG}svg")

    @thorough
    async def test_failures_and_master_changes_are_reported_and_no_commits_exits_with_1(self) -> None:
        submit, epochs = self.node.submit, itertools.count(2)
        status = self.node.status

        def failing(*arguments: Any, **options: Any) -> Any:
            self.node.failure = Aborted("a node refused \x1b")
            return submit(*arguments, **options)

        self.patch(self.node, "submit", failing)
        self.patch(self.node, "status", lambda: {**status(), "epoch": (next(epochs) << 16) + 1})
        out, _ = await self.bench("--node", self.url, "--outstanding", "2", code=ExitCode.REFUSED)
        lines = out.splitlines()[8:]
        title = "txvbcast by HTTP, broadcast, 128 bytes, 2 outstanding, via master"
        self.assertRegex(lines[0], rf"^{title}: [0-9]+ aborted; first error: a node refused \\x1b$")
        self.assertEqual(lines[1], f"{title}: the master changed during the measurement (new epochs: 1)")

    @thorough
    async def test_via_selects_among_several_urls_that_must_agree_on_the_master(self) -> None:
        other = FakeNode()
        http = HttpApi(other, 2, reactor, other.service(reactor))
        self.addCleanup(http.close)
        status = other.status
        self.patch(other, "status", lambda: {**status(), "node_id": 2})
        url = f"127.0.0.1:{self.listen(http.site)}"
        out, _ = await self.bench("--json", "--node", self.url, "--node", url, "--via", "other", "--outstanding", "2")
        self.assertEqual(json.loads(out)["points"][0]["used"], [2])
        self.assertEqual((bool(other.asked), bool(self.node.asked)), (True, False))
        out, _ = await self.bench("--json", "--node", self.url, "--node", url, "--via", "all", "--outstanding", "1,2")
        self.assertEqual([point["used"] for point in json.loads(out)["points"]], [[1], [1, 2]])
        self.assertTrue(self.node.asked)
        for master in (2, None):
            other.master = master
            words = ("bench", "--node", self.url, "--node", url, "--outstanding", "1")
            code, out_bytes, err = await self.run_here(*words, "--json")
            self.assertEqual((code, json.loads(out_bytes)["type"]), (3, "urn:txvbcast:error:no-quorum"))
            self.assertIn("the nodes do not agree on a master", err)

    async def test_invalid_options_are_usage_errors(self) -> None:
        for words, says in (
            (("--outstanding", "1,x"), "'x' is not a valid integer"),
            (("--outstanding", "0"), "0 is not in the range"),
            (("--outstanding", ""), "'' is not a valid integer"),
            (("--mode", "broadcast,4pc"), "'4pc' is not one of"),
            (("--payload", "-1"), "-1 is not in the range"),
            (("--via", "nobody"), "'nobody' is not one of"),
            (("--way", "mail"), "'mail' is not one of"),
            (("--nodes", "3,8"), "8 is not in the range"),
            (("--seconds", "0"), "0.0 is not in the range"),
            (("--node", "ftp://x"), "--node: expected http://HOST:PORT, got 'ftp://x'"),
            (("--node", self.url, "--nodes", "3"), "--nodes and --baselines cannot be used with --node"),
            (("--node", self.url, "--baselines", "none"), "--nodes and --baselines cannot be used with --node"),
            (("--node", self.url, "--via", "other"), "--via other: specify the URL of a follower"),
            (("rats",), "No such command 'rats'"),
        ):
            await self.fails(ExitCode.USAGE, "bench", *words, says=says)
        self.node.master = 2
        await self.fails(ExitCode.USAGE, "bench", "--node", self.url, "--via", "master", says="the URL of node 2")
        self.patch(resource, "getrlimit", lambda _: (64, 64))
        await self.fails(ExitCode.USAGE, "bench", "--outstanding", "1,900", says="--outstanding: 900: 1028 open files")
        self.assertEqual(self.node.asked, [])

    async def test_missing_baseline_is_a_usage_error(self) -> None:
        self.patch(baselines, "_PROGRAMS", {"etcd": "no-such-program", "nats": "neither"})
        says = "--baselines: cannot compare with a system that is not installed; "
        says += "install etcd (available in Debian 13's package etcd-server, or from scripts/get-tools)"
        await self.fails(ExitCode.USAGE, "bench", "--baselines", "etcd", says=says)

    async def test_unwritable_chart_is_a_usage_error(self) -> None:
        words = ("--seconds", "0.1", "--outstanding", "1", "--way", "HTTP", "--svg", "/no/such/folder/x.svg")
        code, _, err = await self.run_here("--node", self.url, "bench", *words)
        self.assertEqual(code, ExitCode.USAGE)
        self.assertIn("--svg: /no/such/folder/x.svg: No such file", err)

    async def test_unreachable_node_is_reported_as_a_problem_document(self) -> None:
        code, out, err = await self.run_here("bench", "--json", "--node", "http://127.0.0.1:1")
        self.assertEqual((code, json.loads(out)["type"]), (3, "urn:txvbcast:error:unreachable"))
        self.assertIn("127.0.0.1:1", err)


@thorough
class LocalNodesTests(unittest.TestCase):
    """Local clusters that fail to start."""

    def setUp(self) -> None:
        self.temporary = Path(self.mktemp())
        self.temporary.mkdir(parents=True)
        self.patch(tempfile, "tempdir", str(self.temporary))

    def failure_of_starting(self) -> str:
        with self.assertRaises(CommandError) as caught:
            clusters.local_nodes(2).__enter__()
        error: CommandError = caught.exception
        return error.message

    def test_lack_of_free_ports_fails_and_leaves_no_files(self) -> None:
        self.patch(local_cluster, "_is_free", lambda *_: False)
        error = self.failure_of_starting()
        self.assertIn("cannot create a local cluster: no free ports", error)
        self.assertEqual(list(self.temporary.iterdir()), [])

    def test_failed_start_keeps_the_files_for_diagnosis(self) -> None:
        def start(cluster: LocalCluster) -> None:
            raise TimeoutError(f"not within 30 s: in {cluster.directory}")

        self.patch(LocalCluster, "start", start)
        error = self.failure_of_starting()
        self.assertRegex(error, "^not within 30 s: .*; the nodes' files were kept in ")
        directory = Path(error.rpartition(" ")[2])
        self.assertTrue((directory / "node2.yaml").exists())


def etcd_revision(address: str) -> int:
    """Return etcd's revision, which is the number of writes plus one."""
    return int(baselines._etcd_call(address, "status", {}, None)["header"]["revision"])


def nats_messages(address: str) -> int:
    """Return the number of messages in the benchmark's stream."""
    return int(baselines._nats_request(address, f"$JS.API.STREAM.INFO.{baselines.STREAM}", {})["state"]["messages"])


@thorough
@exclusive
class BaselineTests(unittest.TestCase):
    """etcd and NATS, where they are installed."""

    timeout = 120

    async def counted(self, name: str, count: Callable[[Baseline], int]) -> None:
        """Check that the number of commits counted by the load equals the baseline's own count of writes."""
        programs = baselines.found((name,))
        if not programs:
            raise unittest.SkipTest(f"{name} is not installed: {baselines.WHERE[name]}")
        self.patch(runner, "WARM_UP_S", 0.1)

        def measuring_all() -> list[tuple[Measurement, int]]:
            found = []
            with baselines.running(name, programs[name], 3) as running:
                baseline = Baseline(running)
                for via, payload_bytes, outstanding in (("master", 128, 1), ("all", 128, 64), ("other", 70_000, 16)):
                    before = count(baseline)
                    point = Point(name, name, 3, via, "", payload_bytes, outstanding)
                    found.append((baseline.measure(point, 1.5, 1), count(baseline) - before))
            return found

        found = await deferToThread(measuring_all)
        for each, written in found:
            self.assertEqual((each.failures, each.total), ({}, written), each.point)
            self.assertGreater(each.committed, 0)
            self.assertEqual(len(each.cores), 4)
            self.assertEqual(len(each.used), 3 if each.point.via == "all" else 1)
        leaders, others = found[0][0].used, found[2][0].used
        self.assertEqual(len({*leaders, *others}), 2)

    async def test_etcd_commits_match_its_revision(self) -> None:
        await self.counted("etcd", lambda baseline: etcd_revision(baseline.addresses[0]))

    async def test_nats_commits_match_its_message_count(self) -> None:
        await self.counted("nats", lambda baseline: nats_messages(baseline.addresses[0]))

    async def test_failed_start_names_an_exited_server_and_shows_its_output(self) -> None:
        program = Path(self.mktemp()).absolute()
        program.write_text("#!/bin/sh\necho bad option; exit 1\n")
        program.chmod(0o755)
        error = await self.assertFailure(
            deferToThread(baselines.running("nats", str(program), 3).__enter__), CommandError
        )
        self.assertRegex(error.message, "nats is not ready: nats [123].* exited; .*bad option")


@sensitive
@thorough
class OurNodesTests(unittest.TestCase):
    """Measurements of real txvbcast node processes."""

    timeout = 180

    def setUp(self) -> None:
        self.patch(runner, "WARM_UP_S", 0.1)
        self.patch(sys, "stderr", io.StringIO())  # hide progress messages
        self.directory = Path(self.mktemp()).absolute()
        self.directory.mkdir(parents=True)

    async def nodes(self, tolerates_stalls: bool = False) -> LocalNodes:
        cluster = LocalCluster(self.directory, 3, name="bench")
        if tolerates_stalls:
            tolerate_stalls(cluster)
        self.addCleanup(deferToThread, cluster.stop)
        await deferToThread(cluster.start)
        return LocalNodes(cluster)

    @thorough
    @exclusive
    async def test_absence_fails_no_transaction_and_unannounced_one_causes_a_gap(self) -> None:
        for module, name, value in (
            (absence, "BEFORE_S", 0.5),
            (absence, "AFTER_S", 1.0),
            (runner, "WARM_UP_S", 0.2),
        ):
            self.patch(module, name, value)
        nodes = await self.nodes()
        for how, who, rate_per_s in (("announced", "master", None), ("unannounced", "master", 100.0)):
            plan = AbsencePlan(how, who, 1.5, 128, 16, rate_per_s)
            found = await deferToThread(measure_absence, nodes, plan)
            self.assertEqual((found.failures, found.restored), ({}, True), plan)
            self.assertGreater(found.missed_entries, 0)
            self.assertGreater(found.caught_up_entries_per_s, 0)
        timeout_ms = 800
        self.assertGreater(found.seen_gaps.leaving_ms, timeout_ms / 2)

    @exclusive
    @thorough
    async def test_killed_node_is_master_again_before_the_next_kill(self) -> None:
        self.patch(failover, "AFTER_S", 3.0)
        nodes = await self.nodes()
        for _ in range(2):
            before = nodes.processes()
            found = await deferToThread(measure_kill, nodes, 128)
            after = nodes.processes()
            self.assertGreater(found.next_commit_ms, 0)
            self.assertEqual([name for name in after if after[name] != before[name]], ["node 1"])
            self.assertEqual(await deferToThread(nodes.cluster.master), 1)

    @exclusive
    @thorough
    async def test_half_of_the_sustainable_rate_is_never_rejected(self) -> None:
        nodes = await self.nodes(tolerates_stalls=True)
        # Small values arrive so fast that a 20 ms stall of the machine would cause rejections even at half the rate.
        found = await deferToThread(measure_floods, nodes, 4096, 0.5, 1)
        self.assertEqual((found.sustainable.failures, found.half.failures), ({}, {}))

    @thorough
    async def test_floods_and_copy_produce_results_and_a_failed_copy_is_reported(self) -> None:
        nodes = await self.nodes(tolerates_stalls=True)
        found = await deferToThread(measure_floods, nodes, 4096, 0.5, 1)
        self.assertEqual(found.sustainable.failures, {})
        self.assertLessEqual({*found.half.failures, *found.twice.failures}, {"overloaded"})
        due = found.half.point.rate_per_s
        assert due is not None
        self.assertLessEqual(found.half.committed, due * 0.5 + 1)
        self.assertEqual(
            json.loads(json.dumps(found.to_json())).keys() - {"p99_ratio", "memory_ratio"},
            {"sustainable", "half", "twice"},
        )
        compared = await deferToThread(compare, nodes, 4, 65536, 1.5, 1)
        self.assertEqual(compared.measured.failures, {})
        self.assertGreater(compared.to_json()["ratio"], 0)
        with mock.patch("txvbcast.bench.copy_baseline.copy_bytes_per_s", side_effect=OSError("no space")):
            failing = deferToThread(compare, nodes, 1, 10, 0.1, 1)
            error = await self.assertFailure(failing, CommandError)
        self.assertIn("the plain copy failed: no space", error.message)

    @thorough
    async def test_client_port_load_commits_in_every_mode_and_rejects_oversized_values(self) -> None:
        self.patch(runner, "WARM_UP_S", 1.5)
        nodes = await self.nodes(tolerates_stalls=True)
        for via, mode, used in (("master", "broadcast", (1,)), ("other", "2pc", (2,)), ("all", "3pc", (1, 2, 3))):
            point = Point("txvbcast", "client", 3, via, mode, 128, 24)
            found = await deferToThread(nodes.measure, point, 1.5, 2)
            self.assertEqual((found.failures, found.used, found.epochs), ({}, used, 0), point)
            self.assertGreater(found.per_entry or 0, 1)
            self.assertGreater(found.total, found.committed)
        too_long = Point("txvbcast", "client", 3, "master", "broadcast", 2 << 20, 2)
        error = await self.assertFailure(deferToThread(nodes.measure, too_long, 0.1, 1), CommandError)
        self.assertRegex(error.message, "^load generator failed: .*2097[0-9]{3}")


@thorough
@exclusive
class RealTests(CliCase):
    """The complete command, run as a subprocess with its own nodes."""

    timeout = 120

    def setUp(self) -> None:
        super().setUp()
        self.temporary = Path(self.mktemp()).absolute()
        self.temporary.mkdir(parents=True)

        self.addCleanup(self.end_all)

    def end_all(self) -> None:
        for pid in self.running():
            os.kill(pid, signal.SIGKILL)

    def running(self) -> list[int]:
        """Return the IDs of processes whose command line mentions this test's temporary directory."""
        found = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if str(self.temporary) in path.read_text(errors="replace"):
                    found.append(int(path.parent.name))
        return found

    async def test_rate_reports_every_point_and_cleans_up(self) -> None:
        words = ("--nodes", "2", "--outstanding", "1,8", "--mode", "2pc", "--via", "all", "--seconds", "1.5", "--json")
        child = self.start("bench", "rate", *words, "--baselines", "none", TMPDIR=str(self.temporary))
        self.assertEqual(await child.done, 0, child.err)
        document = json.loads(child.out)
        self.assertEqual(document["conditions"]["node_urls"], [])
        expected = [(way, n, used) for way in ("client", "HTTP") for n, used in ((1, [1]), (8, [1, 2]))]
        found = [(point["way"], point["outstanding"], point["used"]) for point in document["points"]]
        self.assertEqual(found, expected)
        for point in document["points"]:
            self.assertGreater(point["committed"], 0)
            self.assertEqual((point["nodes"], point["failures"]), (2, {}))
            self.assertGreater(point["fsyncs_per_s"], 0)
            self.assertEqual(list(point["cores"]), ["node 1", "node 2", "client"])
            self.assertGreater(point["cores"]["node 1"] + point["cores"]["node 2"], 0)
        self.assertEqual([list(each["client_port_against"]) for each in document["ratios"]], [["HTTP"]] * 2)
        self.assertEqual((list(self.temporary.iterdir()), self.running()), ([], []))

    async def test_sigterm_stops_all_processes_and_cleans_up(self) -> None:
        child = self.start("bench", "--nodes", "2", "--seconds", "600", TMPDIR=str(self.temporary))
        await until(lambda: b"measuring" in child.err or child.done.called)
        self.assertEqual(len(self.running()), 2, child.err)
        assert child.transport is not None
        child.transport.signalProcess("TERM")
        self.assertEqual(await child.done, ExitCode.INTERRUPTED)
        self.assertEqual((list(self.temporary.iterdir()), self.running()), ([], []))

    async def test_copy_floods_and_targets_each_print_one_json_report(self) -> None:
        words = {
            "copy": ("--seconds", "1.5", "--outstanding", "2"),
            "floods": ("--seconds", "1.5"),
            "targets": ("--seconds", "1.5", "--only", "copy"),
        }
        for name, options in words.items():
            child = self.start("bench", name, *options, "--json", TMPDIR=str(self.temporary))
            code = await child.done
            self.assertIn(code, (ExitCode.DONE, ExitCode.REFUSED) if name == "targets" else (ExitCode.DONE,), child.err)
            document = json.loads(child.out)
            self.assertEqual(document["conditions"]["cores"], os.cpu_count())
            self.assertTrue(document.keys() & {"points", "sustainable", "targets"}, name)
        (target,) = document["targets"]
        self.assertEqual(target["verdict"], "FAIL" if code else "PASS")
        self.assertEqual((list(self.temporary.iterdir()), self.running()), ([], []))
