"""Tests of key watches over HTTP: no change is lost or repeated, and gaps are reported."""

import json
from typing import Any

from twisted.internet.task import Clock
from twisted.trial import unittest
from twisted.web.test.requesthelper import DummyChannel

from tests.api.fake_node import FakeNode, Revisions
from tests.api.http.http_case import HttpCase, Raw
from tests.kv.snapshots import install_snapshot
from tests.polling import until
from txvbcast.api.http import kv_watch
from txvbcast.api.http.kv_watch import KeyWatch
from txvbcast.api.http.site import ApiRequest
from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.listeners.response_budget import ResponseBudget
from txvbcast.errors import NoQuorum
from txvbcast.kv import history
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.wire.key_range import with_prefix
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_operations import Command, Compact, DeleteRangeOp, PutOp, encode_command


def documents(stream: bytes) -> list[Any]:
    """Parse the data of the complete events in a stream."""
    return [json.loads(line[6:]) for line in stream.split(b"\n")[:-1] if line.startswith(b"data: ")]


def seqs(stream: bytes) -> list[int]:
    """Return the seqs of the change events in a stream."""
    return [document["seq"] for document in documents(stream) if document["kind"] == "change"]


class WatchRouteTests(Revisions, HttpCase):
    """``GET /v1/kv?watch=1``."""

    limits = HttpLimits(watches_max=3)

    async def watch(self, query: str = "", header: str = "") -> Raw:
        client = await self.raw(f"GET /v1/kv?watch=1{query} HTTP/1.1\r\nHost: x\r\n{header}\r\n".encode())
        await until(lambda: b"\r\n\r\n" in client.got and b"\nid: " in client.got)
        return client

    async def test_watch_starting_after_a_listing_gets_every_later_change(self) -> None:
        self.put("a/1", "old")
        applied = (await self.ask("GET", "/v1/kv?prefix=a/"))[1]["applied"]
        client = await self.watch(f"&prefix=a/&from={applied + 1}")
        self.put("b")
        self.put("a/1", b"\xff")
        self.node.submit("kv", delete_payload("a/1"))
        self.node.submit("kv", encode_command(PutOp(b"a/\xff", b"v")))
        await until(lambda: seqs(client.got) == [4, 5, 6])
        common = {"create_revision": 2, "writes": 2}
        self.assertEqual(
            [document["changes"] for document in documents(client.got)],
            [
                [{"key": "a/1", "value_b64": "/w==", "version": 4, "revision": 4, **common}],
                [{"key": "a/1", "version": 0, "revision": 5}],
                [{"key_b64": "YS//", "value": "v", "version": 6, "revision": 6, "create_revision": 6, "writes": 1}],
            ],
        )
        self.assertIn(b"Content-Type: text/event-stream\r\n", client.got)
        self.assertIn(b"id: 6\nevent: change\n", client.got)

    async def test_entry_that_changes_several_keys_is_one_event(self) -> None:
        client = await self.watch()
        for number in range(3):
            self.node.applied = 8  # so that all the puts belong to entry 9
            self.put(f"k{number}")
        await until(lambda: seqs(client.got))
        self.assertEqual([len(document["changes"]) for document in documents(client.got)], [3])

    async def test_watch_starts_at_from_or_after_last_event_id(self) -> None:
        for key in "abc":
            self.put(key)
        cases = [("", "", []), ("", "Last-Event-ID: 2\r\n", [3, 4]), ("&from=0", "", [2, 3, 4]), ("&from=5", "", [])]
        for query, header, expected in [*cases, ("&from=4", "Last-Event-ID: 2\r\n", [4])]:
            client = await self.watch(query, header)
            self.assertEqual((seqs(client.got), b"gap" in client.got), (expected, False), query)
            client.transport.abortConnection()
            await until(lambda: not self.node.kv._listeners)

    async def test_start_beyond_the_log_waits_for_that_entry(self) -> None:
        _, content, _ = await self.ask("GET", "/v1/kv?watch=1&from=4&follow=0")
        self.assertEqual(content, b"id: 3\n\nid: 3\n\n")
        client = await self.watch("&from=4")
        for key in "abc":
            self.put(key)
        await until(lambda: seqs(client.got))
        self.assertEqual([(document["kind"], document["seq"]) for document in documents(client.got)], [("change", 4)])

    async def test_start_beyond_a_restored_log_gives_a_gap_and_continues_from_the_oldest_entry(self) -> None:
        self.node.kv.jump_revision(0, 1)
        self.put("a")
        for query, header in (("&from=4", ""), ("", "Last-Event-ID: 3\r\n")):
            client = await self.watch(query, header)
            await until(lambda: seqs(client.got) == [2])  # noqa: B023
            self.assertEqual(documents(client.got)[0], {"kind": "gap", "asked": 4, "oldest": 2})
        _, content, _ = await self.ask("GET", "/v1/kv?watch=1&from=4&follow=0")
        self.assertEqual([document["kind"] for document in documents(content)], ["gap", "change"])
        self.assertTrue(content.endswith(b"\n\nid: 2\n\n"))

    async def test_lagging_node_catches_up_instead_of_giving_a_gap(self) -> None:
        self.node.kv.jump_revision(0, 1)
        self.node.holding = []
        client = await self.watch("&from=4")
        [barrier], self.node.holding = self.node.holding, None
        self.put("a")
        self.put("b")
        barrier.callback(3)
        self.put("c")
        await until(lambda: seqs(client.got))
        self.assertEqual([(document["kind"], document["seq"]) for document in documents(client.got)], [("change", 4)])

    async def test_poll_without_a_quorum_keeps_its_position(self) -> None:
        self.node.failure = NoQuorum("no master")
        _, content, _ = await self.ask("GET", "/v1/kv?watch=1&from=9&follow=0")
        self.assertEqual(content, b"id: 8\n\nid: 8\n\n")

    async def test_poll_ends_with_the_position_after_unrelated_changes(self) -> None:
        self.put("a")
        self.put("b")
        _, content, _ = await self.ask("GET", "/v1/kv?watch=1&from=2&prefix=a&follow=0")
        self.assertEqual((seqs(content), content.endswith(b"\n\nid: 3\n\n")), ([2], True))

    async def test_discarded_changes_give_a_gap_unless_starting_from_zero(self) -> None:
        self.patch(history, "CHANGES", 20)
        self.patch(history, "PART_CHANGES", 5)
        for _ in range(60):
            self.put("a")
        _, content, _ = await self.ask("GET", "/v1/kv?watch=1&from=3&follow=0")
        gap, *changes = documents(content)
        self.assertEqual(gap, {"kind": "gap", "asked": 3, "oldest": changes[0]["seq"]})
        self.assertEqual([document["seq"] for document in changes], list(range(gap["oldest"], 62)))
        for first, expected in ((0, "change"), (gap["oldest"], "change"), (gap["oldest"] - 1, "gap")):
            _, content, _ = await self.ask("GET", f"/v1/kv?watch=1&from={first}&follow=0")
            self.assertEqual((seqs(content)[0], documents(content)[0]["kind"]), (gap["oldest"], expected))
        self.node.submit("kv", encode_command(Compact(61)))
        _, content, _ = await self.ask("GET", "/v1/kv?watch=1&from=50&follow=0")
        self.assertEqual(documents(content)[0], {"kind": "gap", "asked": 50, "oldest": 61})

    async def test_long_history_is_delivered_over_several_reactor_turns(self) -> None:
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 10)
        for number in range(100):
            self.put("ab"[number % 2])
        _, content, _ = await self.ask("GET", "/v1/kv?watch=1&from=0&prefix=b&follow=0")
        self.assertEqual(seqs(content), list(range(3, 102, 2)))

    async def test_slow_reader_misses_no_changes(self) -> None:
        slow = await self.watch()
        slow.transport.pauseProducing()
        (watch,) = self.api._keys._watches
        while not watch._paused:
            self.put("large", b"x" * 100_000)
            await until(lambda: not watch._watch.is_behind or watch._paused)
        for _ in range(50):
            self.put("large", b"x" * 100_000)
        slow.transport.resumeProducing()
        await until(lambda: slow.got.endswith(b"\n\n\r\n") and seqs(slow.got)[-1:] == [self.node.applied])
        self.assertEqual(seqs(slow.got), list(range(2, self.node.applied + 1)))

    async def test_large_entry_is_split_and_only_its_last_part_has_an_id(self) -> None:
        """A client that reconnects before the last part must receive the whole entry again."""
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 10)
        for number in range(35):
            self.put(f"{number:02}")
        self.node.submit("kv", encode_command(DeleteRangeOp(b"0", None)))
        for prefix, counts in (("", [10, 10, 10, 5]), ("0", [10, 0]), ("15", [1, 0]), ("34", [1]), ("x", [])):
            _, content, _ = await self.ask("GET", f"/v1/kv?watch=1&from=37&follow=0&prefix={prefix}")
            received = documents(content)
            self.assertEqual([len(document["changes"]) for document in received], counts, prefix)
            self.assertEqual(
                ["more" in document for document in received], [True] * (len(received) - 1) + [False] * bool(received)
            )
            self.assertEqual(content.count(b"id: 37\nevent"), bool(received))

    async def test_loss_of_the_quorum_ends_a_watch_with_an_error_and_rejects_new_ones(self) -> None:
        client = await self.watch()
        self.node.lose_quorum()
        await until(lambda: client.got.endswith(b"0\r\n\r\n"))
        (error,) = documents(client.got)
        self.assertEqual((error["kind"], error["type"]), ("error", "urn:txvbcast:error:no-quorum"))
        await self.refused(503, "no-quorum", "GET", "/v1/kv?watch=1")

    async def test_invalid_parameter_is_rejected(self) -> None:
        for query in ("watch=2", "watch=1&from=x", "watch=1&follow=yes", "watch=1&consistency=local", "from=3"):
            await self.refused(400, "bad-request", "GET", f"/v1/kv?{query}")
        for query in ("watch=1&key=", "watch=1&key=a&prefix=a", "key=a", "watch=1&keys_only=1", "keys_only=yes"):
            await self.refused(400, "bad-request", "GET", f"/v1/kv?{query}")
        await self.refused(400, "bad-request", "GET", "/v1/kv?watch=1", last_event_id="abc")
        self.assertEqual((await self.ask("HEAD", "/v1/kv?watch=1"))[:2], (200, b""))

    async def test_watch_over_the_limit_is_rejected_until_one_closes(self) -> None:
        clients = [await self.watch() for _ in range(3)]
        await self.refused(429, "overloaded", "GET", "/v1/kv?watch=1")
        clients[0].transport.abortConnection()
        await until(lambda: len(self.api._keys._kv.watches) == 2)
        await self.watch()
        self.api.close()
        await until(lambda: clients[1].got.endswith(b"0\r\n\r\n"))
        self.assertEqual(self.node.kv._listeners, [])


class BeforeRevisionsTests(HttpCase):
    """A cluster whose log waits at a feature level without revisions."""

    async def test_watch_is_aborted(self) -> None:
        self.node.view.level_wait = "node 3 is missing"
        document = await self.refused(409, "aborted", "GET", "/v1/kv?watch=1")
        self.assertIn("not available yet: node 3 is missing", document["detail"])


class KeyWatchTests(unittest.TestCase):
    """A single watch, with a fake clock and connection."""

    def setUp(self) -> None:
        self.node, self.clock, self.channel = FakeNode(), Clock(), DummyChannel()
        self.node.begin_revisions()

    def watch(self, prefix: str, first: int | None = None) -> KeyWatch:
        request = ApiRequest(self.channel, parsePOSTFormSubmission=False)
        request.clientproto = b"HTTP/1.1"
        watches = self.node.service(self.clock).watches
        watch = KeyWatch(
            request,
            self.node,
            watches,
            with_prefix(prefix.encode()),
            first,
            15.0,
            self.clock,
            ResponseBudget(self.clock),
        )
        watch.start(follow=True)
        return watch

    def written(self) -> bytes:
        return self.channel.transport.written.getvalue()

    def test_quiet_watch_sends_its_position_as_keep_alive(self) -> None:
        watch = self.watch("quiet")
        self.node.applied = 6
        self.node.submit("kv", put_payload("other", ""))
        self.clock.advance(0)
        before = len(self.written())
        self.clock.advance(15)
        self.assertIn(b"id: 7\n\n", self.written()[before:])
        self.node.submit("kv", put_payload("other", ""))
        watch.stopProducing()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_start_is_checked_again_until_there_is_a_quorum(self) -> None:
        self.node.kv.jump_revision(0, 1)
        self.node.failure = NoQuorum("no master")
        self.addCleanup(self.watch("", 9).stopProducing)
        self.clock.advance(0)
        self.assertEqual(documents(self.written()), [])
        self.clock.advance(kv_watch.RETRY_S)
        self.assertEqual(documents(self.written()), [{"kind": "gap", "asked": 9, "oldest": 2}])
        self.assertIn(b"id: 1\n\n", self.written())

    def test_disconnect_cancels_the_check(self) -> None:
        self.node.failure = NoQuorum("no master")
        self.watch("", 9).stopProducing()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def install(self, *commands: Command) -> list[Any]:
        """Watch all keys while a snapshot replaces these commands. Return the events."""
        watch, master = self.watch(""), FakeNode()
        self.addCleanup(watch.stopProducing)
        master.begin_revisions()
        for command in commands:
            master.submit("kv", encode_command(command))
        install_snapshot(master.kv, self.node.kv)
        self.clock.advance(0)
        return [(event["kind"], event.get("seq", event.get("oldest"))) for event in documents(self.written())]

    def test_snapshot_delivers_the_missed_changes(self) -> None:
        self.assertEqual(self.install(PutOp(b"a", b""), DeleteRangeOp(b"a", None)), [("change", 2), ("change", 3)])

    def test_compacted_snapshot_gives_a_gap_and_the_delete_at_the_compaction_revision(self) -> None:
        events = self.install(PutOp(b"a", b""), DeleteRangeOp(b"a", None), Compact(3))
        self.assertEqual(events, [("gap", 3), ("change", 3)])

    def test_gap_starts_at_a_partially_sent_entry_that_was_discarded(self) -> None:
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 10)
        self.patch(history, "CHANGES", 20)
        self.patch(history, "PART_CHANGES", 5)
        for number in range(15):
            self.node.submit("kv", put_payload(f"{number}", ""))
        watch = self.watch("")
        self.node.submit("kv", encode_command(DeleteRangeOp(b"", None)))
        write = self.channel.transport.write
        self.patch(self.channel.transport, "write", lambda data: (write(data), watch.pauseProducing()))
        self.clock.advance(0)
        for _ in range(60):
            self.node.submit("kv", put_payload("a", ""))
        while b'"seq":77' not in self.written():
            watch.resumeProducing()
            self.clock.advance(0)
        part, gap, *changes = documents(self.written())
        self.assertEqual((part["seq"], len(part["changes"]), part["more"]), (17, 10, True))
        self.assertEqual(gap, {"kind": "gap", "asked": 17, "oldest": changes[0]["seq"]})
        self.assertEqual([document["seq"] for document in changes], list(range(gap["oldest"], 78)))
        watch.stopProducing()
