"""Programs that call ``lead`` on an in-memory cluster."""

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.testing import KeyValueCluster

TTL_S = 6


async def forever(program):
    await Deferred()


async def slow_to_stop(program):
    try:
        await Deferred()
    except CancelledError:
        await program.sleep(2 * TTL_S)
        raise


class Program:
    """A contender for the lock ``job``, whose work is ``body(program)``.

    :ivar locks: the argument of each call of its work.
    """

    def __init__(self, client, runs_on, body=forever, name="job"):
        self.client, self.body = client, body
        self.locks = []
        self.is_working = False
        self.leading = client.lead(name, self.work, TTL_S, runs_on)

    async def work(self, lock):
        self.locks.append(lock)
        self.is_working = True
        try:
            return await self.body(self)
        finally:
            self.is_working = False

    def sleep(self, seconds):
        return deferLater(self.client.clock, seconds)


class LeadCase(SynchronousTestCase):
    def setUp(self):
        self.begin()

    def begin(self, nodes=3, seed=0):
        self.cluster = KeyValueCluster(nodes, seed=seed)
        self.operator = self.cluster.client()
        self.programs = []

    def start(self, node, body=forever):
        """Start a program on a node's machine, or on another for None, and let it join the queue."""
        self.programs.append(Program(self.cluster.client(node), node and f"node{node}", body))
        self.cluster.advance(0.2)
        return self.programs[-1]

    def queue(self):
        return [item.key for item in self.cluster.wait(self.operator.items("job/"))]

    def working_after(self, seconds):
        self.cluster.advance(seconds)
        return [program for program in self.programs if program.is_working]
