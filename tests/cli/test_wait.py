"""Tests of ``vbcast wait``."""

import json
from typing import Any

from click.testing import Result
from twisted.internet.defer import Deferred

from tests.cli.cli_case import CliCase
from tests.cli.join_case import JoinCase
from tests.net.samples import free_port
from tests.polling import until
from tests.tiers import extended
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.cluster import wait


class WaitTests(CliCase):
    async def test_ready_node_ends_the_wait(self) -> None:
        self.assertEqual(await self.text("wait"), f"{self.url} is ready\n")
        self.assertEqual(await self.to_json("wait"), {"node": self.url, "ready": True, "all": False})

    async def test_timeout_gives_the_reason_of_the_node(self) -> None:
        self.node.wait_for("node 2 is missing")
        await self.fails(3, "wait", "--timeout", "0s", says=f"waiting for {self.url}: node 2 is missing")

    async def test_first_reason_of_the_node_is_reported_even_if_it_was_unreachable_before(self) -> None:
        outcomes = [CommandError("unreachable", "cannot reach it"), "create a permit", "node 2 is missing", ""]

        def why_not_ready(api: Api, limit_s: float) -> str:
            if isinstance(outcome := outcomes.pop(0), CommandError):
                raise outcome
            return outcome

        self.patch(Api, "why_not_ready", why_not_ready)
        code, _, errors = await self.run_here("wait")
        self.assertEqual((code, errors), (0, "Waiting: cannot reach it\nWaiting: create a permit\n"))

    async def test_member_is_not_ready_while_the_log_waits_for_its_feature_level(self) -> None:
        self.node.view.level_wait = "no writes until node 3 is started"
        await self.fails(3, "wait", "--timeout", "0s", says="no writes until node 3 is started")

    async def test_witness_is_not_ready_while_the_log_waits_for_its_feature_level(self) -> None:
        self.patch(Api, "why_not_ready", lambda api, limit_s: "this node is a witness")
        status = {**self.node.status(), "witness": True}
        self.patch(self.node, "status", lambda: status)
        await self.text("wait", "--timeout", "0s")
        status["level_wait"] = "no writes until node 3 is started"
        await self.fails(3, "wait", "--timeout", "0s", says="no writes until node 3 is started")

    async def test_ready_second_node_is_not_used(self) -> None:
        nodes = f"http://127.0.0.1:{free_port()},{self.url}"
        await self.fails(3, "wait", "--timeout", "0s", node=nodes, says="cannot reach")

    async def test_server_that_is_no_node_is_never_ready(self) -> None:
        await self.fails(3, "wait", "--timeout", "0s", node=self.answering("{}"), says="unexpected response")

    async def test_lasting_refusal_ends_the_wait_early(self) -> None:
        problem = json.dumps({"type": "urn:txvbcast:error:forbidden", "detail": "not you"})
        await self.fails(1, "wait", node=self.answering(problem, "403 Forbidden"), says="not you")


class AllTests(CliCase):
    """A server reports a status that real nodes have only for moments."""

    def serving(self, everywhere: int = 9, up_ms: int = 5000, **member: Any) -> str:
        rows = [{"node_id": 1, "standing": "normal", "lag": 0}, {"node_id": 2, "standing": "normal", **member}]
        links = [{"node_id": 2, "up_ms": up_ms}]
        status = {"node_id": 1, "quorum": {}, "committed": 9, "everywhere": everywhere, "heartbeat_interval_ms": 100}
        return self.answering(json.dumps({"ready": True, "members": rows, "links": links, **status}))

    async def test_normal_members_that_have_stored_the_log_end_the_wait(self) -> None:
        self.assertIn("all members are normal", await self.text("wait", "--all", node=self.serving()))

    async def test_each_kind_of_unready_member_is_named(self) -> None:
        for node, reason in (
            (self.serving(standing="catching_up"), "node 2 is catching up"),
            (self.serving(has_joined=False), "node 2 has not joined yet"),
            (self.serving(linked=False), "node 2 is not connected to node 1"),
            (self.serving(up_ms=10), "node 2 has only just connected"),
            (self.serving(has_named_disk=False), "node 2 has an unregistered disk"),
            (self.serving(everywhere=8, lag=1), "seq 9 is committed, but not yet stored by node 2"),
        ):
            await self.fails(3, "wait", "--all", "--timeout", "0s", node=node, says=reason)

    async def test_later_writes_do_not_prolong_the_wait(self) -> None:
        committed, status = iter(range(10, 20)), wait._Check._status

        def always_behind(check: Any) -> Any:
            seq = next(committed)
            return {**status(check), "committed": seq, "everywhere": seq - 2}

        self.patch(wait._Check, "_status", always_behind)
        code, _, _ = await self.run_here("wait", "--all", node=self.serving())
        self.assertEqual((code, next(committed)), (0, 14))

    async def test_watermark_that_rose_because_a_member_failed_does_not_end_the_wait(self) -> None:
        """A follower learns the watermark at once, but the failure only when it applies that entry."""
        nodes = self.serving(), self.serving(standing="failed")
        get, reads = Api.get, []

        def behind_until_the_second_read(api: Api, path: str, *words: Any, **options: Any) -> Any:
            if path != "/v1/status":
                reads.append(path)
            return get(Api(nodes[len(reads) > 1]), path, *words, **options)

        self.patch(Api, "get", behind_until_the_second_read)
        code, _, _ = await self.run_here("wait", "--all", "--timeout", "0s", node=nodes[0])
        self.assertEqual(code, 3)


@extended
class RealNodeTests(JoinCase):
    """The command has no credentials, as on a member's host."""

    timeout = 120

    async def wait(self, number: int, *words: object, code: ExitCode = ExitCode.DONE) -> Result:
        self.address = f"127.0.0.{number}:{self.port + 2}"
        return await self.vbcast("wait", *words, code=code)

    async def reason(self, number: int, *words: object) -> str:
        return str((await self.wait(number, *words, "--timeout", "0s", code=ExitCode.UNREACHABLE)).exception)

    async def test_wait_follows_a_member_and_a_witness_through_their_start_absence_and_stop(self) -> None:
        await self.join("h2", await self.invite())
        await self.join("h3", await self.invite("--witness"))
        await self.wait(1)
        self.assertIn("node 2 has not joined yet; node 3 has not joined yet", await self.reason(1, "--all"))
        asked, ask = [], Api.why_not_ready
        self.patch(Api, "why_not_ready", lambda *words: asked.append(words) or ask(*words))
        waiting = Deferred.fromCoroutine(self.wait(2))
        await until(lambda: len(asked) > 1)
        second = await self.start("h2")
        await waiting
        witness = await self.start_service("h3")
        for number in (3, 2, 1):
            await self.wait(number, "--all")

        await self.wait(3)
        await self.vbcast("inactive", "begin", "--kind", "freeze", "--expect", "1h", "--wait", "1m")
        self.assertIn("this witness is inactive", await self.reason(3))
        self.assertIn("node 3 is inactive", await self.reason(1, "--all"))
        await self.wait(1)
        await witness.stopService()
        witness = await self.start_service("h3")
        await self.wait(3, "--all")

        await second.stopService()
        self.assertIn("node 2 is ", await self.reason(1, "--all"))
        await self.signer.stopService()
        await until(lambda: not witness.status()["quorum"]["ok"])
        await self.reason(3)
