"""Tests of multi-key transactions over HTTP."""

import re
from base64 import b64encode
from typing import Any

import attrs
from twisted.internet import reactor
from twisted.internet.defer import ensureDeferred, fail
from twisted.internet.task import deferLater

from tests.api.fake_node import Revisions
from tests.api.http.http_case import HttpCase
from txvbcast.errors import Committed, NoQuorum
from txvbcast.kv import history, reader, service
from txvbcast.kv.manager import KeyValueManager
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import GrantLease, PutOp, encode_command
from txvbcast.wire.messages import LEVEL


class KeyCase(Revisions, HttpCase):
    """A node whose store has revisions."""

    def held(self) -> dict[str, bytes]:
        """Return all keys and values of the store."""
        return {key: value for key, value, _ in self.node.kv.items()}

    async def done(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request, assert that it succeeds, and return the response body."""
        code, document, _ = await self.ask(method, path, body)
        self.assertEqual(code, 200, document)
        return document


class ListingTests(KeyCase):
    """``GET /v1/kv``."""

    async def test_listing_has_leases_and_on_request_binary_keys(self) -> None:
        self.put("a/1", "x")
        for command in (GrantLease(7, 60), PutOp(b"a/\xff", b"y"), PutOp(b"a/2", b"z", 7), PutOp(b"b", b"")):
            self.node.submit("kv", encode_command(command))
        expected = [
            {"key": "a/1", "value": "x", "version": 2},
            {"key": "a/2", "value": "z", "version": 5, "lease": 7},
            {"key_b64": "YS//", "value": "y", "version": 4},
        ]
        self.assertEqual((await self.done("GET", "/v1/kv?prefix=a/"))["items"], expected[:2])
        self.assertEqual((await self.done("GET", "/v1/kv?prefix=a/&binary_keys=1"))["items"], expected)

    async def test_listing_counts_the_binary_keys_that_it_omits(self) -> None:
        for key in (b"a/\x80", "a/é".encode(), b"a/\xff", b"b"):
            self.node.submit("kv", encode_command(PutOp(key, b"\xff")))
        for query in ("prefix=a/", "prefix=a/&keys_only=1"):
            listing = await self.done("GET", f"/v1/kv?{query}")
            self.assertEqual([item["key"] for item in listing["items"]], ["a/é"])
            self.assertEqual(listing["omitted_binary_keys"], 2)
        for query in ("prefix=b", "prefix=a/&binary_keys=1"):
            self.assertNotIn("omitted_binary_keys", await self.done("GET", f"/v1/kv?{query}"))


class ConditionTests(KeyCase):
    """Versions, and conditions that the API does not evaluate."""

    async def test_write_with_a_conditional_header_is_refused(self) -> None:
        self.put("k", "old")
        transaction = {"rm": "kv", "payload_b64": b64encode(put_payload("k", "new")).decode()}
        for method, path, body in (
            ("PUT", "/v1/kv/k", b"new"),
            ("DELETE", "/v1/kv/k", None),
            ("POST", "/v1/kv", {"then": [{"delete": "k"}]}),
            ("POST", "/v1/tx", transaction),
        ):
            for header in ("If-Match", "If-None-Match", "If-Unmodified-Since"):
                document = await self.refused(400, "bad-request", method, path, body, **{header: "*"})
                self.assertEqual(document["field"], header)
        self.assertEqual((await self.ask("GET", "/v1/kv/k", If_None_Match="*"))[:2], (200, b"old"))

    async def test_only_the_last_write_of_a_transaction_reports_the_version(self) -> None:
        steps = [{"put": "k", "value": "1"}, {"get": "k"}, {"put": "k", "value": "2"}, {"get": "k"}]
        document = await self.done("POST", "/v1/kv", {"then": steps})
        self.assertEqual((document["seq"], [each["version"] for each in document["results"]]), (2, [1, 1, 2, 2]))

    async def test_write_that_its_entry_overwrites_reports_a_version_that_cannot_match(self) -> None:
        self.node.submit("kv", encode_command(GrantLease(7, 60)))
        commit = self.node.kv.commit
        later = encode_command(PutOp(b"k", b"later"))
        self.patch(self.node.kv, "commit", lambda tx: (commit(tx), commit(attrs.evolve(tx, payload=later)))[0])
        document = await self.done("POST", "/v1/kv", {"then": [{"put": "k", "value": ""}, {"put": "j", "value": ""}]})
        self.assertEqual((document["seq"], [each["version"] for each in document["results"]]), (3, [2, 3]))
        document = await self.done("PUT", "/v1/kv/k?lease=7", b"")
        self.assertEqual((document["seq"], document["version"], document["found_version"]), (4, 3, 3))
        events = (await self.ask("GET", "/v1/kv?watch=1&key=k&from=4&follow=0"))[1]
        self.assertEqual(re.findall(rb'"version":(\d+)', events), [b"3", b"4"])

    async def test_node_that_cannot_apply_a_forwarded_transaction_reports_its_commit(self) -> None:
        master = KeyValueManager()
        master.on_level(LEVEL, 1)
        self.patch(self.node.kv, "commit", master.commit)
        self.patch(self.node, "read_barrier", lambda timeout_s: fail(NoQuorum(f"not within {timeout_s} s")))
        document = await self.done("POST", "/v1/kv", {"then": [{"put": "k", "value": ""}]})
        self.assertEqual((document["seq"], document["results"]), (2, [{"key": "k", "version": 1}]))


class TransactionTests(KeyCase):
    """``POST /v1/kv``."""

    async def test_operations_are_one_revision_and_see_earlier_ones(self) -> None:
        self.put("jobs/1", "old")
        steps = [
            {"get": "jobs/1"},
            {"put": "jobs/2", "value_b64": "/w=="},
            {"list": "jobs/"},
            {"delete": "jobs/1"},
            {"get": "jobs/1"},
            {"delete_prefix": "jobs/"},
        ]
        document = await self.done("POST", "/v1/kv", {"if": [{"key": "leader", "version": 0}], "then": steps})
        first = {"key": "jobs/1", "value": "old", "version": 2, "revision": 2, "create_revision": 2, "writes": 1}
        second = {"key": "jobs/2", "value_b64": "/w==", "version": 3, "revision": 3, "create_revision": 3, "writes": 1}
        results = [
            first,
            {"key": "jobs/2", "version": 3},
            {"items": [first, second], "more": False},
            {"deleted": 1},
            {"key": "jobs/1", "version": 0},
            {"deleted": 1},
        ]
        self.assertEqual(document, {"succeeded": True, "seq": 3, "revision": 3, "results": results})
        self.assertEqual(self.held(), {})

    async def test_failed_condition_runs_the_else_branch(self) -> None:
        self.put("leader", "n1")
        for value in ("n2", "n3"):
            body = {"if": [{"key": "leader", "version": 0}], "then": [{"put": "leader", "value": value}]}
            document = await self.done("POST", "/v1/kv", {**body, "else": [{"get": "leader"}]})
            self.assertEqual((document["succeeded"], document["results"][0]["value"]), (False, "n1"))

    async def test_conditions_compare_each_attribute_of_a_key_or_prefix(self) -> None:
        self.put("a/1", "x")
        self.put("a/2", "y")
        self.put("a/2", "y")
        for condition, expected in (
            ({"key": "a/2", "version": 4}, True),
            ({"key": "a/2", "version": 3}, False),
            ({"key": "a/2", "revision": 4, "relation": "<"}, False),
            ({"key": "a/2", "create_revision": 3}, True),
            ({"key": "a/2", "writes": 1, "relation": ">"}, True),
            ({"key": "a/2", "lease": 0}, True),
            ({"key": "a/2", "value": "y"}, True),
            ({"key": "a/2", "value_b64": "eQ==", "relation": "!="}, False),
            ({"prefix": "a/", "version": 1, "relation": ">"}, True),
            ({"prefix": "a/", "value": "x"}, False),
            ({"prefix": "b/", "version": 0}, True),
            ({"prefix": "", "version": 0}, False),
        ):
            document = await self.done("POST", "/v1/kv", {"if": [condition]})
            self.assertEqual(document["succeeded"], expected, condition)

    async def test_read_only_transaction_uses_a_barrier_and_no_log_entry(self) -> None:
        self.put("a", "1")
        document = await self.done("POST", "/v1/kv?timeout_ms=700", {"then": [{"get": "a"}]})
        self.assertEqual((document["seq"], document["results"][0]["value"]), (2, "1"))
        self.assertEqual((self.node.applied, self.node.asked[-1]), (2, ("barrier", 0.7)))

    async def test_oversized_list_is_truncated_and_marked(self) -> None:
        self.patch(reader, "KEYS_MAX", 3)
        for key in "abcd":
            self.put(key)
        for prefix, count, more in (("", 3, True), ("a", 1, False)):
            (result,) = (await self.done("POST", "/v1/kv", {"then": [{"list": prefix}]}))["results"]
            self.assertEqual((len(result["items"]), result["more"]), (count, more))
        self.patch(reader, "VALUES_BYTES_MAX", 5)
        self.put("a", "longer")
        (result,) = (await self.done("POST", "/v1/kv", {"then": [{"list": ""}]}))["results"]
        self.assertEqual((len(result["items"]), result["more"]), (1, True))

    async def test_many_lists_yield_to_the_reactor_and_see_one_revision(self) -> None:
        self.patch(service, "KEYS_AT_ONCE", 1)
        for key in "abc":
            self.put(key)
        asking = ensureDeferred(self.done("POST", "/v1/kv", {"then": [{"list": ""}] * 50}))
        while not asking.called:
            self.put("a", "later")
            await deferLater(reactor, 0)
        first, *others = (await asking)["results"]
        self.assertEqual((len(first["items"]), others), (3, [first] * 49))

    async def test_duplicate_is_not_reapplied_and_returns_reads_until_they_are_compacted(self) -> None:
        self.put("a", "0")
        self.patch(history, "CHANGES", 10)
        self.patch(history, "PART_CHANGES", 5)
        body = {"then": [{"get": "a"}, {"put": "a", "value": "1"}]}
        first = await self.done("POST", "/v1/kv?request_id=mine", body)
        self.put("a", "2")
        self.assertEqual(await self.done("POST", "/v1/kv?request_id=mine", body), first)
        for _ in range(30):
            self.put("a", "3")
        again = await self.done("POST", "/v1/kv?request_id=mine", body)
        self.assertEqual(again, {**first, "results": [{"forgotten": True}, {"key": "a", "version": 3}]})
        self.assertEqual(self.held(), {"a": b"3"})

    async def test_missing_lease_fails_the_whole_transaction(self) -> None:
        body = {"then": [{"put": "a", "value": ""}, {"put": "b", "value": "", "lease": 5}]}
        document = await self.refused(404, "not-found", "POST", "/v1/kv", body)
        self.assertIn("lease not found", document["detail"])
        self.assertEqual(self.held(), {})

    async def test_invalid_transaction_is_rejected_by_field(self) -> None:
        for body, field, expected in (
            ({"do": []}, "do", "known fields: if, then, else"),
            ({"then": [{"set": "a"}]}, "then[0]", "exactly one of put, get, list, delete, delete_prefix, got set"),
            ({"then": [{"get": "a"}, {}]}, "then[1]", "got nothing"),
            ({"then": [{"get": "a", "put": "a"}]}, "then[0]", "exactly one of"),
            ({"else": [{"put": "a"}]}, "else[0].value", "exactly one of value (text) and value_b64"),
            ({"else": [{"put": "a", "value_b64": "?"}]}, "else[0].value_b64", "not base64"),
            ({"then": [{"put": "a", "value": 5}]}, "then[0].value", "Expected `str | null`, got `int`"),
            ({"then": [{"put": "a", "value": "", "ttl": 5}]}, "then[0].ttl", "known fields: put, value"),
            ({"then": [{"get": ""}]}, "then[0].get", "length >= 1"),
            ({"then": [{"get": "k" * 513}]}, "then[0].get", "length <= 512"),
            ({"then": [{"get": "a"}] * 129}, "then", "length <= 128"),
            ({"if": [{"version": 1}]}, "if[0]", "exactly one of key and prefix"),
            ({"if": [{"key": "a"}]}, "if[0]", "exactly one of version, revision"),
            ({"if": [{"key": "a", "version": 1, "lease": 1}]}, "if[0]", "got version, lease"),
            ({"if": [{"key": "a", "version": -1}]}, "if[0].version", ">= 0"),
            ({"if": [{"key": "a", "version": 1, "relation": "=="}]}, "if[0].relation", "Invalid enum value"),
        ):
            document = await self.refused(400, "bad-request", "POST", "/v1/kv", body)
            self.assertEqual(document.get("field"), field, document)
            self.assertIn(expected, document["detail"])
        await self.refused(400, "bad-request", "POST", "/v1/kv?prefix=a", {})
        self.node.outcomes["other"] = Committed(1, 0, b"no result of a command")
        document = await self.refused(
            400, "bad-request", "POST", "/v1/kv?request_id=other", {"then": [{"delete": "a"}]}
        )
        self.assertEqual(document["field"], "request_id")


class BeforeRevisionsTests(HttpCase):
    """A cluster whose log waits at a feature level without revisions."""

    async def test_transaction_is_aborted(self) -> None:
        self.node.view.level_wait = "node 3 is missing"
        document = await self.refused(409, "aborted", "POST", "/v1/kv", {"then": [{"get": "a"}]})
        self.assertIn("not available yet: node 3 is missing", document["detail"])
