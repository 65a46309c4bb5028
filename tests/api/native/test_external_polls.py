"""The long polls of an external resource manager whose client changes its connection."""

from twisted.trial.unittest import SynchronousTestCase

from txvbcast.api.native.external_managers import ExternalManagerHost, ExternalManagerQueries
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.interfaces import Tx
from txvbcast.wire.client_messages import AskWork
from txvbcast.wire.messages import Mode


class PollTests(SynchronousTestCase):
    def test_late_poll_of_a_closed_connection_does_not_strand_the_live_one(self):
        manager, responses = ExternalManager("seats"), []
        host = ExternalManagerHost(manager, lambda call: call())
        old = ExternalManagerQueries(lambda query: None)
        live = ExternalManagerQueries(lambda query: responses.append(live.ask_work(host, query, 0)))
        poll = AskWork(2, "seats", 0, old.ask_work(host, AskWork(1, "seats", 0, ""), 0).life)
        self.assertIsNone(live.ask_work(host, poll, 0))

        old.ask_work(host, poll, 0)
        old.leave()
        manager.prepare(Tx("seats", b"7", Mode.TWO_PHASE, "1.1.1", 0))

        self.assertEqual([tx.payload for work in responses if work for tx in work.asked], [b"7"])
