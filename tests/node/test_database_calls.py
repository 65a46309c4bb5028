"""Tests of the order in which a node calls a manager with a database, and of stopping it."""

from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial import unittest
from zope.interface import alsoProvides

from tests.core.samples import flight
from tests.node.database import Database, Table
from tests.node.test_snapshotter import Node, prefix
from txvbcast.client.external_manager import ExternalManagerRunner
from txvbcast.interfaces import IBatchResourceManager
from txvbcast.node.databases import database_calls
from txvbcast.node.databases.databases import STOP_S
from txvbcast.node.formats.snapshot_format import Loaded, chunks
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.wire.messages import Entry, Flight, Label, Mode, Refusal


def voted(number: int) -> Flight:
    return flight(number, items=(b"a",), labels=(Label(1, "table"),), mode=Mode.TWO_PHASE)


def snapshot() -> Loaded:
    """Return a snapshot at seq 5."""
    node = Node(Clock(), {})
    node.snapshotter.take_snapshot(prefix(5))
    node.settle()
    loaded = node.snapshotter.load((name, iter([node.files[name]])) for name in node.names.split())
    loaded.parts["table"] = dict(chunks(b"rows"))
    return loaded


class DatabaseCallsCase(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.database = Database()
        self.managers = ResourceManagers([Table(self.database)])
        self.successResultOf(self.managers.start_databases())
        self.votes: list[tuple[Refusal, ...]] = []

    def prepare(self, number: int) -> None:
        self.managers.prepare(voted(number), self.votes.append)

    def apply(self, number: int) -> Any:
        return self.managers.apply(Entry(1, 1, flight=voted(number)), False)

    def assert_calls(self, *calls: str) -> None:
        self.assertEqual((self.database.calls, self.database.mistakes), (["start", *calls], []))

    def begin_abort(self) -> None:
        self.database.held.add("abort")
        self.prepare(1)
        self.managers.release(voted(1).id)


class OrderTests(DatabaseCallsCase):
    def assert_waits_for_vote_and_abort(self, steps: Any, method: str) -> None:
        for calls in (["prepare"], ["prepare", "abort"]):
            next(steps)
            self.assert_calls(*calls)
            self.assertTrue(self.managers.databases.is_awaited())
            self.database.release(calls[-1])
        self.assertRaises(StopIteration, next, steps)
        self.assert_calls("prepare", "abort", method)
        self.assertEqual(self.votes, [()])

    def test_commit_waits_for_the_late_yes_of_a_released_flight_and_its_abort(self) -> None:
        self.database.held.add("prepare")
        self.begin_abort()
        self.assert_waits_for_vote_and_abort(self.apply(2), "commit")

    def test_restore_waits_for_every_vote_and_its_abort(self) -> None:
        self.database.held |= {"prepare", "abort"}
        self.prepare(1)
        self.assert_waits_for_vote_and_abort(self.managers.restore_databases(snapshot()), "restore")

    def test_commit_waits_for_its_own_vote_but_not_for_an_undecided_one(self) -> None:
        self.database.held.add("prepare")
        self.prepare(1)
        self.assertIsInstance(self.apply(2), ApplyResult)
        steps = self.apply(1)
        self.assert_calls("prepare", "commit")
        self.database.release()
        self.assertRaises(StopIteration, next, steps)
        self.assert_calls("prepare", "commit", "commit")

    def test_prepare_waits_for_an_abort_even_if_that_fails(self) -> None:
        self.begin_abort()
        self.prepare(2)
        self.assert_calls("prepare", "abort")
        self.database.failing.add("abort")
        self.database.release()
        self.assert_calls("prepare", "abort", "prepare")
        self.assertEqual(len(self.flushLoggedErrors(OSError)), 1)

    def test_outage_refuses_queued_and_new_votes_as_temporary(self) -> None:
        self.begin_abort()
        self.prepare(2)
        self.database.go_down()
        self.prepare(3)
        self.database.come_back()
        self.assertEqual([refusal.retry for (refusal,) in self.votes[1:]], [True, True])
        self.assert_calls("prepare", "abort")

    def test_status_shows_the_latest_reason_of_an_outage(self) -> None:
        self.database.go_down()
        self.database.status.unavailable("it has lost commits")
        self.assertIn("it has lost commits", self.database.status.to_json()["outage"])

    def test_votes_beyond_the_limit_are_refused(self) -> None:
        self.patch(database_calls, "CALLS_MAX", 2000)
        self.begin_abort()
        for number in range(2, 2002):
            self.prepare(number)
        self.assertEqual(self.votes[1:], [(Refusal(0, "resource manager table has too many pending calls", True),)])
        self.database.release()
        self.assertEqual(self.votes[2:], [()] * 1999)

    def test_unsupported_uses_are_rejected(self) -> None:
        table: Any = Table(Database())
        self.assertIn("inside the nodes", str(self.assertRaises(TypeError, ExternalManagerRunner, table)))
        alsoProvides(table, IBatchResourceManager)
        self.assertIn("IBatchResourceManager", str(self.assertRaises(TypeError, ResourceManagers, [table])))


class StopTests(DatabaseCallsCase):
    def stop(self) -> Deferred[None]:
        self.clock = Clock()
        return Deferred.fromCoroutine(self.managers.databases.stop(self.clock))

    def test_stop_waits_for_a_vote_even_during_an_outage(self) -> None:
        self.database.held.add("prepare")
        self.prepare(1)
        self.database.go_down()
        stopped = self.stop()
        self.assert_calls("prepare")
        self.database.release()
        self.clock.advance(0)
        self.successResultOf(stopped)
        self.assert_calls("prepare", "stop")
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_calls_that_hang_are_cancelled(self) -> None:
        self.database.held.add("stop")
        self.begin_abort()
        self.prepare(2)
        stopped = self.stop()
        self.clock.advance(STOP_S)
        self.assertNoResult(stopped)
        self.clock.advance(STOP_S)
        self.successResultOf(stopped)
        self.assert_calls("prepare", "abort", "stop")

    def test_failure_is_logged(self) -> None:
        self.database.failing.add("stop")
        self.successResultOf(self.stop())
        self.assertEqual(len(self.flushLoggedErrors(OSError)), 1)
