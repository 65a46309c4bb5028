"""The Python clients and ``Service`` settle request IDs, on in-process nodes and over real sockets."""

from functools import partial

from twisted.internet.defer import fail
from twisted.internet.threads import deferToThread

from tests.client.client_case import ClientCase
from tests.client.test_session import SessionCase
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast import Aborted, OutcomeUnknown, Settlement
from txvbcast.client import BadRequest, ClientClosed
from txvbcast.client.effects import DeliverFailed
from txvbcast.wire import client_messages as wire
from txvbcast.wire.client_messages import FailureKind
from txvbcast.wire.kv import put_payload
from txvbcast.wire.labels import SETTLEMENT

PUT = put_payload("key", b"value")


class SettleTests(ClientCase):
    async def error_of(self, call, *arguments, **options):
        try:
            result = await call(*arguments, **options)
        except Exception as error:  # noqa: BLE001 - the test checks its class
            return error
        raise self.failureException(f"expected an error, got {result!r}")

    async def test_every_api_gives_the_same_answers_and_changes_no_revision(self):
        await self.start()
        client, blocking = await self.client(1), await self.blocking_client(2)
        asynchronous, call = await self.asyncio_client(3)
        committed = await client.submit("kv", PUT, "2pc", WAIT_S, "applied")
        revision = (await client.txn()).revision
        apis = (
            client.settle,
            partial(deferToThread, blocking.settle),
            partial(call, asynchronous.settle),
            self.services[1].settle,
        )
        for number, settle in enumerate(apis):
            self.assertEqual(await settle("applied", 0, WAIT_S), Settlement(True, committed))
            self.assertEqual(await settle(f"unused {number}", None, WAIT_S), Settlement(False))
            error = await self.error_of(client.submit, "kv", PUT, "broadcast", WAIT_S, f"unused {number}")
            self.assertEqual((type(error), error.code), (Aborted, "settled"))
            self.assertIsNone(await client.outcome(f"unused {number}", WAIT_S))
        self.assertEqual((await client.txn()).revision, revision)

    async def test_settled_number_fails_only_that_request_and_keeps_the_session(self):
        await self.start()
        client, other = await self.client(1), await self.client(2)
        session = client.session
        self.assertFalse(await other.settle(f"{session}#2", timeout=WAIT_S))
        outcomes = await client.submit_many("kv", [PUT] * 3, timeout=WAIT_S)
        self.assertEqual({at: error.code for at, error in outcomes.failures.items()}, {1: "settled"})
        self.assertEqual(client.session, session)

    @extended
    async def test_failure_without_a_quorum_is_an_unknown_outcome_that_can_be_settled_later(self):
        await self.start()
        client = await self.client(1)
        before = (await client.submit("kv", PUT, timeout=WAIT_S)).seq
        for service in self.services[1:]:
            await service.stopService()
        for target in client, self.services[0]:
            error = await self.error_of(target.settle, "order", before, 0.05)
            self.assertEqual((type(error), error.request_id, error.since), (OutcomeUnknown, "order", before))

    async def test_unknown_outcome_of_a_service_has_the_id_and_an_earlier_seq(self):
        await self.start()
        node = self.services[1]
        before = node.driver.applied
        self.patch(node.driver, "submit", lambda *arguments: fail(OutcomeUnknown("timed out")))
        error = await self.error_of(node.submit, "kv", PUT, request_id="order")
        self.assertEqual((type(error), error.request_id, error.since), (OutcomeUnknown, "order", before))
        self.assertIn("settle request 'order'", str(error))

    async def test_bad_input_is_no_answer(self):
        await self.start()
        client = await self.client(1)
        for arguments, expected in (
            (("",), BadRequest),
            (("x" * 129,), BadRequest),
            ((None,), TypeError),
            (("order", -1), ValueError),
            (("order", 2**63), ValueError),
            (("order", "1"), TypeError),
        ):
            self.assertIs(type(await self.error_of(client.settle, *arguments)), expected, arguments)
        self.assertIsInstance(await self.error_of(client.submit, SETTLEMENT, b"", request_id="order"), BadRequest)
        self.assertRaises(ValueError, self.services[0].submit, SETTLEMENT, b"")
        await client.close()
        self.assertIsInstance(await self.error_of(client.settle, "order"), ClientClosed)


class SessionTests(SessionCase):
    def test_unknown_outcome_has_the_seq_from_before_the_first_attempt(self):
        self.begin()
        self.welcome(1, 1, applied=7)
        self.welcome(2, 2, applied=50)
        self.submit(request_ids=["order"])
        self.lose(1)
        (failed,) = [each for each in self.wait(10) if isinstance(each, DeliverFailed)]
        error = failed.error(*failed.request_ids)
        self.assertEqual((type(error), error.request_id, error.since), (OutcomeUnknown, "order", 7))

    def test_resend_that_finds_its_id_settled_is_aborted_although_the_first_node_is_silent(self):
        self.begin()
        self.welcome(1, 1)
        self.welcome(2, 2)
        self.submit(request_ids=["order"])
        self.lose(1)
        self.receive(2, wire.Failed(2, (0,), FailureKind.ABORTED, "why", code="settled"))
        self.assertEqual(self.reported.kinds(), {0: "aborted"})
