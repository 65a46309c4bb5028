"""``vbcast query``, and the HTTP route that it uses."""

import base64
import json

from tests.cli.cli_case import CliCase
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.errors import Aborted, NoQuorum, Vetoed


class QueryTests(CliCase):
    async def test_result_is_printed_unchanged(self):
        self.assertEqual(await self.run_here("query", "echo", "-", stdin=b"\xff\x1b"), (0, b"\xff\x1b", ""))
        self.assertEqual(self.node.asked[-1], ("query", "echo", b"\xff\x1b", True, 5.0))
        self.assertEqual(await self.text("query", "echo", "", "--consistency", "local", "--timeout", "2s"), "")
        self.assertEqual(self.node.asked[-1], ("query", "echo", b"", False, 2.0))

    async def test_json_has_the_result_as_text_or_base64(self):
        self.assertEqual(await self.to_json("query", "echo", "seat"), {"result": "seat"})
        document = await self.to_json("query", "echo", "-", stdin=b"\xff")
        self.assertEqual(document, {"result_b64": base64.b64encode(b"\xff").decode()})

    async def test_each_failure_has_its_exit_code(self):
        await self.fails(ExitCode.USAGE, "query", "kv", "x", says="answers no queries")
        await self.fails(ExitCode.USAGE, "query", "echo", says="specify the payload")
        for error, code in (Aborted("it raised"), ExitCode.REFUSED), (NoQuorum("restoring"), ExitCode.UNREACHABLE):
            self.node.failure = error
            got, out, err = await self.run_here("query", "echo", "x")
            self.assertEqual((got, out, error.reason in err), (code, b"", True))
        self.node.failure = Vetoed("no such seat")
        self.assertTrue((await self.to_json("query", "echo", "x", code=ExitCode.REFUSED))["veto"])

    async def test_query_moves_on_after_a_lost_connection_or_a_witness(self):
        problem = {"type": "urn:txvbcast:error:bad-request", "detail": "a witness", "witness": True}
        nodes = f"{self.canned(None)},{self.answering(json.dumps(problem), '400 Bad Request')},{self.url}"
        self.assertEqual(await self.text("query", "echo", "x", node=nodes), "x")

    async def test_node_without_the_route_is_named_as_older(self):
        problem = {"type": "urn:txvbcast:error:not-found", "detail": "unknown path /v1/query", "field": "path"}
        older = self.answering(json.dumps(problem), "404 Not Found")
        await self.fails(ExitCode.REFUSED, "query", "echo", "x", node=older, says="does not support queries; upgrade")
