"""Tests of waiting for a migration's turn and of holding it, on three embedded nodes."""

import math
import os
import socket
from pathlib import Path
from typing import Any
from unittest import mock

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from tests.cli.invocation import vbcast
from tests.embedded_case import EmbeddedCase
from tests.patience import WAIT_S
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.absences import quorum_monitor, turn
from txvbcast.watcher.sources import source_of


class TurnTests(EmbeddedCase):
    def setUp(self) -> None:
        super().setUp()
        self.patch(turn, "RESPONSE_S", WAIT_S)
        self.patience = self.patch(quorum_monitor, "POLLS_WITHOUT_QUORUM_MAX", math.inf)

    def api(self, k: int) -> Api:
        return Api(f"http://{self.configs[k - 1].listen.http}")

    async def watcher_announces(self, kind: str, member: int) -> int:
        body = {"kind": kind, "member": member, "source": source_of("libvirt", kind, "host"), "expected_ms": 600_000}
        body |= {"wait_ms": 1, "copying": True, "during_copies": kind == "migrate_in"}
        response = await deferToThread(self.api(1).send, "POST", "/v1/inactive", body=body, wait_s=WAIT_S)
        await self.until(lambda: all(each.driver.view.table[member].is_copying for each in self.services))
        return response.field("change_id", int)

    def wait_for_turn(self, k: int, member: int, wait_s: float = WAIT_S) -> Deferred[Any]:
        return deferToThread(turn.wait_for_turn, [self.api(k)], str(member), wait_s)

    def held(self) -> dict[str, Any]:
        (found,) = (each for each in self.services[0].driver.absences.documents() if each["source"] == turn.SOURCE)
        return found

    async def test_guest_keeps_waiting_through_another_node_if_the_only_listed_one_stops(self) -> None:
        self.patch(turn, "ROUND_S", 0.5)
        await self.start()
        await self.watcher_announces("migrate_in", 2)
        waiting = self.wait_for_turn(2, 3, 5.0)
        await self.until(self.services[1].driver.absences.queued)
        await self.services[1].stopService()
        self.assertIn("waited 5s: ", (await self.assertFailure(waiting, CommandError)).message)

    async def test_queued_guest_stops_waiting_when_the_quorum_is_lost(self) -> None:
        self.patch(turn, "ROUND_S", WAIT_S)
        await self.start()
        await self.services[2].stopService()
        waiting = self.wait_for_turn(1, 2)
        await self.until(self.services[0].driver.absences.queued)
        self.patience.restore()
        await self.services[1].stopService()
        self.assertEqual((await self.assertFailure(waiting, CommandError)).kind, "no-quorum")

    async def test_masters_guest_gets_its_turn_although_the_first_address_is_frozen(self) -> None:
        await self.start()
        incoming = await self.watcher_announces("migrate_in", 2)
        frozen = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        nodes = [Api(f"http://127.0.0.1:{frozen.getsockname()[1]}"), self.api(1)]
        waiting = deferToThread(turn.wait_for_turn, nodes, "1", WAIT_S)
        await self.until(lambda: any(each.driver.absences.queued() for each in self.services))
        self.services[0].driver.absences.end(incoming, "done")
        self.assertIsNotNone(await waiting)

    async def test_turn_is_held_while_the_source_reports_the_migration(self) -> None:
        await self.start()
        outgoing = await self.watcher_announces("migrate_out", 2)
        held = await self.wait_for_turn(1, 2)
        self.patch(turn, "HOLD_S", 2.0)
        passed, first_ms = deferToThread(turn.pass_to_watcher, held), self.held()["expected_ms"]
        await self.until(lambda: passed.called or self.held()["expected_ms"] > first_ms + 2000)
        self.assertIsNone(self.held()["outcome"])
        refused = await self.assertFailure(self.wait_for_turn(1, 3, 0.3), CommandError)
        self.assertIn("node 2 is inactive", refused.message)

        self.services[0].driver.absences.end(outgoing, "failed")
        await passed
        await self.until(self.settled)
        self.assertEqual(self.held()["outcome"], "cancelled")

    async def test_hook_uses_the_options_among_the_watchers_arguments(self) -> None:
        await self.start()
        self.enterContext(mock.patch.dict(os.environ))
        settings = Path(self.mktemp())
        settings.write_text(f"VBCAST_NODE=127.0.0.1:1\nWATCH=--uri x=y --node {self.api(1).url} web9=node9\n")
        words = "hook", "libvirt-turn", "--settings", str(settings), "web9", "migrate", "begin", "-"
        result = await deferToThread(vbcast, *words, input="<domain/>")
        self.assertIn("has no member 'node9'", result.stderr)
