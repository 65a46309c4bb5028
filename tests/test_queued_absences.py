"""Tests of refused and abandoned absences through the Python and HTTP APIs of three embedded nodes."""

import json
from http.client import HTTPConnection
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.threads import deferToThread

from tests.embedded_case import EmbeddedCase
from tests.patience import WAIT_S
from txvbcast import Unsafe


class QueuedAbsenceTests(EmbeddedCase):
    """Node 3 asks for absences while node 2 occupies the only slot."""

    async def start(self) -> None:
        await super().start()
        await self.services[1].begin_change("snapshot", 600.0, wait=WAIT_S)
        self.service = self.services[2]
        self.absences = self.service.driver.absences
        await self.until(lambda: self.absences.is_announced(2))

    def post(self, **fields: Any) -> HTTPConnection:
        connection = HTTPConnection(str(self.configs[2].listen.http), timeout=WAIT_S)
        self.addCleanup(connection.close)
        connection.request("POST", "/v1/inactive", json.dumps({"kind": "snapshot", "wait_ms": 600_000, **fields}))
        return connection

    async def response(self, connection: HTTPConnection) -> Any:
        return await deferToThread(lambda: json.load(connection.getresponse()))

    async def enter(self, wait: float) -> None:
        async with self.service.inactive("snapshot", wait=wait):
            self.fail("the block was entered")

    async def test_refused_or_cancelled_call_announces_nothing(self) -> None:
        await self.start()
        with self.assertRaises(Unsafe):
            await self.enter(0.01)
        calls = self.service.begin_change("snapshot", wait=600.0), Deferred.fromCoroutine(self.enter(600.0))
        self.assertEqual(len(self.absences.queued()), 2)
        for call in calls:
            call.cancel()
            self.failureResultOf(call, CancelledError)
        self.assertEqual((self.absences.queued(), self.absences.documents()), ([], []))

    async def test_only_a_request_with_on_timeout_is_refused_or_cancelled_by_a_disconnect(self) -> None:
        await self.start()
        self.assertEqual((await self.response(self.post(on_timeout="wait")))["field"], "on_timeout")
        self.assertIs((await self.response(self.post(on_timeout="refuse", wait_ms=1)))["refused"], True)
        forced = self.post(on_timeout="announce")
        await self.until(self.absences.queued)
        self.service.end_change(2)
        response = await self.response(forced)
        self.assertEqual((response["refused"], response["ended"]), (True, True))
        connections = self.post(source="plain"), self.post(on_timeout="refuse"), self.post(on_timeout="announce")
        await self.until(lambda: len(self.absences.queued()) == 3)
        for connection in connections:
            connection.close()
        await self.until(lambda: len(self.absences.queued()) <= 1)
        self.assertEqual(
            ([each["source"] for each in self.absences.queued()], self.absences.documents()), (["plain"], [])
        )
