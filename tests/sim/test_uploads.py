"""Snapshot uploads of an external resource manager on an overloaded node, in virtual time."""

from collections import Counter
from random import Random
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.trial import unittest

from tests.simulation.machines.loop_client import SimLoopClient
from tests.simulation.world import World
from txvbcast.builtin.external import upload_monitor
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.builtin.external.snapshot import FULL_FACTOR, STALLED_UPLOADS_MAX
from txvbcast.builtin.external.upload_monitor import UploadMonitor
from txvbcast.client import external_manager
from txvbcast.config import LimitsConfig, ProtocolConfig
from txvbcast.interfaces import Tx
from txvbcast.sim.client_links import ClientConditions, ClientLinks
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Mode

PENDING_MAX, KEEP_BYTES, TIMEOUT_S = 5, 30_000, 5.0


class Tally:
    """A resource manager that counts its transactions, and has a snapshot of several chunks."""

    name = "tally"

    def __init__(self) -> None:
        self.applied_seq = self.count = self.snapshots = 0

    def prepare(self, tx: Tx) -> bool:
        return True

    def abort(self, tx: Tx) -> None: ...

    def commit(self, tx: Tx) -> bytes:
        self.count += 1
        return b""

    def snapshot(self) -> bytes:
        self.snapshots += 1
        return (b"%d" % self.count).ljust(1 << 20)

    def restore(self, state: bytes, seq: int) -> None:
        self.count = int(state)


class Hosting(SimObserver):
    """Gives each node the node's side of :class:`Tally`."""

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.further_managers = self.make_managers

    def make_managers(self) -> list[Any]:
        self.manager = ExternalManager(Tally.name, KEEP_BYTES, waits=True)
        return [self.manager, self.manager.state]


class OverloadTests(unittest.SynchronousTestCase):
    """Callers keep ``limits.pending`` voted transactions outstanding, and take each free place at once."""

    def setUp(self) -> None:
        self.usual_check_s, self.check_s = upload_monitor.UPLOAD_CHECK_S, 5.0
        self.patch(upload_monitor, "UPLOAD_CHECK_S", self.check_s)
        self.patch(external_manager, "FIRST_ATTEMPTS", 0)  # these tests count the uploads that trim the outbox
        self.links, hosting = ClientLinks(Random(1), ClientConditions()), Hosting()
        config = attrs.evolve(ProtocolConfig(1, ()), limits=LimitsConfig(pending=PENDING_MAX))
        self.world = World(1, 1, config=config, observers=[hosting, self.links])
        self.state = hosting.manager.state
        UploadMonitor([self.state], self.world.nodes[1].clock)
        self.results: Counter[str] = Counter()
        self.world.run(2.0)

    def start_instance(self, number: int) -> tuple[SimLoopClient, Tally]:
        client, tally = SimLoopClient(number, self.links, self.links.addresses), Tally()
        serving = Deferred.fromCoroutine(client.serve(tally))
        self.addCleanup(self.assertNoResult, serving)
        return client, tally

    def start_callers(self) -> None:
        for _ in range(PENDING_MAX):
            self.call()

    def call(self) -> None:
        self.world.nodes[1].driver.submit(Tally.name, b"x", Mode.TWO_PHASE, TIMEOUT_S).addBoth(self.on_result)

    def on_result(self, result: object) -> None:
        kind = type(result.value if isinstance(result, Failure) else result).__name__
        self.results[kind] += 1
        self.world.clock.post(0.1 if kind == "Overloaded" else 0.0, self.call)

    def test_instance_votes_while_its_offer_finds_no_room_and_the_full_outbox_recovers(self) -> None:
        _, tally = self.start_instance(1)
        self.start_callers()
        self.world.run_until(lambda: self.state.is_full, TIMEOUT_S, "a full outbox")
        self.assertEqual(tally.snapshots, 0)
        self.world.run_until(lambda: tally.snapshots == 3, 4 * TIMEOUT_S, "further snapshots")
        self.assertGreater(self.state.seq, 0)
        self.assertEqual(self.results.keys(), {"Committed", "Overloaded"})

    def abandon_upload(self, number: int) -> None:
        """Start an instance, and kill it when the nodes have accepted its offer."""
        client, tally = self.start_instance(number)
        self.world.run_until(lambda: tally.snapshots, 60.0, "an accepted offer")
        client.kill()

    def test_full_outbox_recovers_after_its_uploader_has_died(self) -> None:
        self.start_callers()
        self.abandon_upload(1)
        self.assertTrue(self.state.is_full)
        self.start_instance(2)
        self.world.run_until(lambda: self.state.seq, 60.0, "a snapshot")
        committed = self.results["Committed"]
        self.world.run_until(lambda: self.results["Committed"] > committed, 60.0, "a commit")

    def test_outbox_recovers_again_after_each_completed_upload(self) -> None:
        self.start_callers()
        for number in range(STALLED_UPLOADS_MAX + 1):
            self.abandon_upload(2 * number)
            client, _ = self.start_instance(2 * number + 1)
            self.world.run_until(lambda before=self.state.seq: self.state.seq > before, 60.0, "a snapshot")
            client.kill()

    def test_outbox_stays_bounded_if_every_uploader_dies(self) -> None:
        self.start_callers()
        for number in range(STALLED_UPLOADS_MAX + 1):
            self.abandon_upload(number)
        kept_bytes = self.state.kept_bytes
        self.start_instance(100)
        self.world.run(60.0)
        self.assertEqual(self.state.kept_bytes, kept_bytes)
        self.assertLess(kept_bytes, (FULL_FACTOR + STALLED_UPLOADS_MAX + 1) * KEEP_BYTES)

    def test_upload_is_not_taken_over_during_a_snapshot_call_of_two_minutes(self) -> None:
        self.patch(upload_monitor, "UPLOAD_CHECK_S", self.usual_check_s)
        self.start_callers()
        self.abandon_upload(1)  # the node cannot tell this from a call that has not returned
        self.call = lambda: None
        self.world.run(120.0)
        self.assertTrue(self.state.is_full)

    def test_outbox_stays_full_while_a_slow_upload_makes_progress(self) -> None:
        self.start_callers()
        client, tally = self.start_instance(1)
        self.world.run_until(lambda: tally.snapshots, 60.0, "an accepted offer")
        kept_bytes, submit = self.state.kept_bytes, client.submit
        client.submit = lambda *args: deferLater(client.clock, 0.9 * self.check_s, submit, *args)
        self.world.run_until(lambda: self.state.seq or self.state.kept_bytes > kept_bytes, 60.0, "a snapshot")
        self.assertEqual((self.state.seq > 0, tally.snapshots), (True, 1))
