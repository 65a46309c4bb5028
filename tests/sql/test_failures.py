"""An SQL transaction that fails in its commit is a failure through every interface, and an SQL manager always votes."""

import json

import treq
from twisted.internet.threads import deferToThread

from tests.cli.invocation import vbcast
from tests.client.asyncio_loop import LoopThread
from tests.patience import WAIT_S
from tests.sql.support import Seats, for_dialects
from tests.sql.test_cluster import ClusterCase
from tests.tiers import extended
from txvbcast.client import aio, blocking, connect
from txvbcast.config.file import load
from txvbcast.errors import Aborted, Committed, Vetoed
from txvbcast.sql import Veto


class Unchecked(Seats):
    """Its votes pass, as if a rival had not been applied yet."""

    async def prepare(self, tx):
        return True


class Unvoted(Seats):
    required_mode = "broadcast"


@for_dialects(globals(), "sqlite")
@extended
class Failure(ClusterCase):
    def assert_failure(self, error):
        self.assertIsInstance(error, Vetoed)
        self.assertIsInstance(error, Veto)
        self.assertEqual((str(error), error.reason), ("a1 belongs to ann",) * 2)
        self.assertEqual(error.committed.result, b"failed:a1 belongs to ann")

    async def begin(self):
        await self.form([self.seats() for _ in range(3)], Unchecked)
        await self.send(1, b"a1 ann")
        return load(self.paths[1]).listen

    async def test_service_and_clients_raise_an_error_that_is_vetoed_and_veto(self):
        address, thread = str((await self.begin()).client), LoopThread()
        self.addCleanup(deferToThread, thread.stop)
        twisted, threaded = await connect(address), await deferToThread(blocking.connect, address)
        looped = await thread.call(aio.connect, address)
        for close in twisted.close, threaded.close, lambda: thread.call(looped.close):
            self.addCleanup(close)
        for submit in (
            self.nodes[1].submit,
            twisted.submit,
            lambda *args, **kwargs: deferToThread(threaded.submit, *args, **kwargs),
            lambda *args, **kwargs: thread.call(looped.submit, *args, **kwargs),
        ):
            for request_id in None, "repeated":
                with self.assertRaises(Vetoed) as caught:
                    await submit("seats", b"a1 bob", timeout=WAIT_S, request_id=request_id)
                self.assert_failure(caught.exception)
        outcomes = await twisted.submit_many("seats", [b"a2 bob", b"a1 bob", b"a1 cy", b"a3 bob"], timeout=WAIT_S)
        self.assertEqual((outcomes.committed, list(outcomes.failures)), (2, [1, 2]))
        self.assert_failure(outcomes[2])
        self.assertEqual([outcomes[2].committed.index, outcomes[3].index], [outcomes[0].index + k for k in (2, 3)])

    async def test_http_responds_with_409_and_the_command_exits_with_1(self):
        listen = await self.begin()
        body = json.dumps({"rm": "seats", "payload": "a1 bob", "timeout_ms": 60_000}).encode()
        headers = {"Content-Type": "application/json"}
        response = await treq.post(f"http://{listen.http}/v1/tx", body, headers=headers, persistent=False)
        problem = await response.json()
        self.assertEqual((response.code, problem["veto"], problem["result"]), (409, True, "failed:a1 belongs to ann"))
        ran = await deferToThread(vbcast, "--node", listen.http, "submit", "--timeout", "1m", "seats", "a1 bob", code=1)
        self.assertEqual(ran.stdout, "")
        self.assertIn("a1 belongs to ann", ran.stderr)

    async def test_results_of_other_managers_are_not_interpreted(self):
        await self.begin()
        self.patch(self.nodes[0].driver.resource_managers._managers["seats"], "is_sql", False)
        self.assertIsInstance(await self.send(1, b"a1 bob"), Committed)

    async def test_broadcast_is_ignored_with_a_warning(self):
        await self.form([self.seats() for _ in range(3)], Unvoted)
        self.assertEqual(sum("ignoring required_mode" in line for line in self.logged), 3)
        await self.send(1, b"a1 ann")
        with self.assertRaises(Aborted) as caught:
            await self.send(2, b"a1 bob")
        self.assertNotIsInstance(caught.exception, Veto)  # it was refused in its vote
        await self.assert_converges(1)
