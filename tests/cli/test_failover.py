"""Tests of commands that are given several nodes, the first of which has no quorum."""

from types import SimpleNamespace
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import fail
from twisted.internet.threads import deferToThread

from tests.api.fake_node import FakeNode
from tests.cli.cli_case import CliCase
from tests.polling import until
from txvbcast.api.http.app import HttpApi
from txvbcast.cli.connection import failover
from txvbcast.errors import NoQuorum, OutcomeUnknown, Unsafe
from txvbcast.node.user_admin import UserAdmin


class FailoverTests(CliCase):
    def setUp(self) -> None:
        super().setUp()
        self.patch(failover, "HEALTH_TIMEOUT_S", 20)  # a stall of the machine must not look like a silent node
        self.first, self.second = FakeNode(), FakeNode()
        self.urls = [self.serve(node) for node in (self.first, self.second)]
        self.url = ",".join(self.urls)

    def serve(self, node: Any) -> str:
        http = HttpApi(node, 1, reactor, node.service(reactor), access=node.users, users=UserAdmin(node, node.users))
        self.addCleanup(http.close)
        return f"http://127.0.0.1:{self.listen(http.site)}"

    def cut_off(self) -> None:
        self.first.master, self.first.quorum = None, False
        self.first.lose_quorum()

    async def test_reads_of_a_nodes_own_view_use_a_node_with_a_quorum(self) -> None:
        self.cut_off()
        self.second.events.add("master_changed", 1, "seen by the second")
        self.assertIn("seen by the second", await self.text("events"))
        for words in (("members", "list"), ("master", "show"), ("status",)):
            self.assertEqual(await self.text(*words), await self.text(*words, node=self.urls[1]))

    async def test_first_node_is_used_if_none_has_a_quorum(self) -> None:
        self.cut_off()
        self.second.quorum = False
        self.assertIn("quorum_lost", await self.text("events"))

    async def test_request_moves_on_if_the_selected_node_turns_out_to_have_no_quorum(self) -> None:
        for words in (
            ("role", "add", "r"),
            ("role", "allow", "r", "read", "k"),
            ("role", "list"),
            ("user", "add", "eve"),
            ("user", "token", "eve"),
            ("user", "remove", "eve"),
            ("members", "add", "4", "192.0.2.4:1"),
            ("members", "promote", "3"),
            ("members", "set-address", "3", "192.0.2.3:1"),
            ("members", "remove", "3"),
            ("master", "move", "--to", "1"),
        ):
            self.first.failure = NoQuorum("cut off")
            await self.text(*words)
            self.assertIsNone(self.first.failure, words)

    async def test_membership_change_with_an_unknown_outcome_is_repeated_on_the_next_node(self) -> None:
        self.patch(self.first, "change_member", lambda change: fail(OutcomeUnknown("timed out")))
        changes = ("add", "4", "192.0.2.4:1"), ("promote", "3"), ("set-address", "3", "192.0.2.3:1"), ("remove", "3")
        for words in changes:
            await self.text("members", *words)
        self.assertEqual([each[0] for each in self.second.asked].count("change"), len(changes))
        self.patch(self.second, "change_member", lambda change: fail(NoQuorum("cut off")))
        await self.fails(4, "members", "remove", "3", says="timed out")

    async def test_membership_change_stays_unknown_if_the_next_node_rejects_its_repetition(self) -> None:
        self.patch(self.second, "change_member", lambda change: fail(Unsafe("another change is in progress")))
        self.patch(self.first, "change_member", lambda change: fail(OutcomeUnknown("timed out")))
        await self.fails(4, "members", "remove", "3", says="another change is in progress")
        self.patch(self.first, "change_member", lambda change: fail(NoQuorum("cut off")))
        await self.fails(1, "members", "remove", "3", says="another change is in progress")

    async def test_request_for_data_moves_on_from_a_witness(self) -> None:
        witness = FakeNode()
        witness.view.config = SimpleNamespace(witness=True)
        http = HttpApi(witness, 1, reactor, None)
        self.addCleanup(http.close)
        await self.text("kv", "put", "k", "v", node=self.urls[1])
        nodes = failover.Failover(failover.apis(f"http://127.0.0.1:{self.listen(http.site)},{self.urls[1]}"))
        self.assertEqual((await deferToThread(nodes.get, "/v1/kv/k")).content, b"v")

    async def test_commands_about_one_node_stay_with_it(self) -> None:
        self.cut_off()
        await self.text("inactive", "begin", "--kind", "freeze")
        self.assertEqual([len(node.absences.records) for node in (self.first, self.second)], [1, 0])
        await self.run_here("members", "replace", "2")
        self.assertEqual(self.second.asked, [])
        self.assertIn(f"{self.urls[0]} is node".encode(), (await self.run_here("doctor"))[1])

    async def test_followed_events_continue_on_another_node(self) -> None:
        self.first.events.add("master_changed", 1, "seen by the first")
        child = self.start("events", "--follow", "--from", "0")
        await until(lambda: b"seen by the first" in child.out)
        self.cut_off()
        await until(lambda: self.second.events.callbacks)
        self.second.events.add("master_changed", 2, "seen by the second")
        await until(lambda: b"seen by the second" in child.out)
        child.transport.signalProcess("INT")
        self.assertEqual(await child.done, 0)
        self.assertEqual(child.err.decode(), f"vbcast: continuing with the events of {self.urls[1]}\n")
