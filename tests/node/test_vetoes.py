"""Only the application's own final refusal is ``Vetoed``, on every route that a transaction can take."""

from msgspec import UNSET
from msgspec.structs import replace

from tests.node.group_commit_case import ClusterCase
from tests.sim.seat_sales import SeatsCase
from txvbcast.core.base import effects
from txvbcast.core.transactions.flight_machines import CoordinatorCore
from txvbcast.errors import Aborted, OutcomeUnknown, Vetoed
from txvbcast.interfaces import BuiltinRefusal, Refused
from txvbcast.testing import KeyValueCluster
from txvbcast.wire.messages import Forward

IDS = None, "order"


class VoteTests(SeatsCase):
    def failure(self, node, **options):
        error = self.result(self.buy(node, **options))
        return type(error), error.reason, error.who, error.code

    def test_only_false_and_a_final_refusal_are_vetoes(self):
        self.start()
        for vote, kind, reason in (
            (False, Vetoed, "refused by the resource manager"),
            (Refused("sold out"), Vetoed, "sold out"),
            (Refused("locked", retry=True), Aborted, "locked"),
            (BuiltinRefusal("too many calls"), Aborted, "too many calls"),
        ):
            self.cluster.manager(3).prepare = lambda tx, vote=vote: vote
            for node, request_id, mode in (3, None, "2pc"), (2, None, "3pc"), (1, "order", "2pc"):
                self.cluster.advance(0.1)  # the other nodes release the seat
                found = self.failure(node, request_id=request_id, mode=mode, timeout=0.5)
                self.assertEqual(found, (kind, reason, (3,), ""))

    def test_timeout_is_no_veto(self):
        self.start()
        self.hold_vote(3)
        for seat, request_id in enumerate(IDS):
            self.assertIs(self.failure(2, payload=b"%d ann" % seat, request_id=request_id, timeout=0.2)[0], Aborted)

    def test_each_transaction_of_a_flight_gets_its_own_kind(self):
        votes = {b"1": Refused("sold"), b"2": BuiltinRefusal("full"), b"3": Refused("busy", retry=True)}
        self.start().manager(3).prepare = lambda tx: votes[tx.payload]
        for is_chosen in False, True:
            sent = [self.buy(2, each, request_id=each.decode() if is_chosen else None, timeout=0.5) for each in votes]
            self.assertEqual([type(self.result(each)) for each in sent], [Vetoed, Aborted, Aborted])

    def test_veto_of_an_earlier_version_stays_aborted(self):
        note = CoordinatorCore.note_refusal
        self.patch(CoordinatorCore, "note_refusal", lambda core, peer, it: note(core, peer, replace(it, veto=UNSET)))
        self.start().manager(3).vetoes = True
        self.assertEqual(self.failure(2), (Aborted, "closed", (3,), ""))

    def test_absent_node_gets_the_veto_of_its_forward_and_counts_it_as_aborted(self):
        cluster, forwards = self.start(), []
        cluster.announce(3)
        cluster.advance(0.5)
        driver = self.world.node(3).driver
        driver.on_step = lambda event, produced: forwards.extend(
            each for each in produced if isinstance(each, effects.Send) and isinstance(each.message, Forward)
        )
        for request_id in IDS:
            cluster.manager(2).vetoes, cluster.manager(2).locked = True, {"7"}
            self.assertEqual(self.failure(3, request_id=request_id), (Vetoed, "closed", (2,), ""))
            cluster.manager(2).vetoes = False
            self.assertEqual(self.failure(3, request_id=request_id, timeout=1.0), (Aborted, "locked", (2,), ""))
        self.assertEqual((len(forwards), driver.node_metrics.failed["aborted"]), (4, 4))

    def test_refusals_of_the_key_value_store_are_no_vetoes(self):
        cluster = KeyValueCluster()
        client = cluster.client()
        mismatch = self.assertRaises(Aborted, cluster.wait, client.put("k", "v", if_version=9, mode="2pc"))
        payload = cluster.manager(1).put_payload("k", b"v")
        outcomes = cluster.wait(client.submit_many("kv", [payload, payload], "2pc"))
        self.assertIn("is reserved", outcomes[1].reason)
        self.assertEqual((type(mismatch), type(outcomes[1])), (Aborted, Aborted))


class RivalQueueTests(ClusterCase):
    def test_veto_returns_from_the_masters_queue(self):
        for request_id in IDS:
            self.start()
            self.contend()
            payload = self.send(2, b"!", request_id=request_id)
            self.world.run(0.05)
            self.databases[3].release()
            error = self.outcome(payload)
            self.assertEqual((type(error), error.reason, len(self.forwards)), (Vetoed, "vetoed", 1))

    def test_timeout_in_the_queue_is_no_veto(self):
        self.start()
        self.contend()
        for node in 1, 2:
            self.assertIs(type(self.outcome(self.send(node, b"z", 0.3))), Aborted)

    def test_veto_of_a_request_in_doubt_is_an_unknown_outcome(self):
        self.start()
        self.contend()
        self.world.crash(1)
        payload = self.send(2, b"!z", 20.0)
        self.until(lambda: self.forwards)
        self.databases[3].release()
        error = self.outcome(payload)
        self.assertEqual((type(error), error.reason.endswith(": vetoed")), (OutcomeUnknown, True))
