"""Cancelling the Deferreds of the Twisted client, on virtual time."""

from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.client.deferred_call import DeferredCall
from txvbcast.testing import KeyValueCluster


class CancellationTests(SynchronousTestCase):
    def test_call_that_is_cancelled_while_its_method_runs_ends(self) -> None:
        cluster = KeyValueCluster()
        work: Deferred[None] = Deferred()
        next_work: Deferred[None] = Deferred()

        async def serve() -> None:
            await work
            call.cancel()  # as an external manager's commit() may
            await next_work

        call = DeferredCall(serve(), cluster.client(1))
        work.callback(None)
        cluster.advance(0.1)
        self.failureResultOf(call, CancelledError)
        self.assertTrue(next_work.called)
