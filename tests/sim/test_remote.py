"""Tests that real client sessions fail over between simulated nodes, and that each request takes effect once."""

from collections.abc import Callable
from random import Random

import attrs
from twisted.trial import unittest

from tests.simulation.options import Options
from tests.simulation.swarm import Swarm
from tests.simulation.workloads.remote import RemoteClient
from tests.simulation.world import World
from tests.tiers import thorough
from txvbcast.api.native.session import ClientConnection
from txvbcast.client.batch import Batch
from txvbcast.client.transactions import Transactions
from txvbcast.errors import Committed
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.client_links import ClientConditions, ClientLinks
from txvbcast.wire.messages import Label, Mode

#: Seconds between two transactions of a steady load.
EVERY_S = 0.01
#: The client's timeout, in seconds.
TIMEOUT_S = 4.0


class ClientFixture:
    """A settled three-node cluster with node 1 as master, and a client connected to node ``at``.

    :ivar outcomes: the outcomes of the client's transactions.
    :ivar used: the nodes that the client has used, in order.
    """

    def __init__(self, at: int, conditions: ClientConditions | None = None, seed: int = 1) -> None:
        self.links = ClientLinks(Random(f"links {seed}"), conditions or ClientConditions(silent_death=0.0))
        self.world = World(seed, 3, observers=(self.links,))
        self.world.run_until(self.world.quiet, 10.0, "settled")
        first, *others = self.links.addresses[at - 1 :] + self.links.addresses[: at - 1]
        self.program = RemoteClient(1, self.links, [first, *others])
        self.program.start()
        self.world.run_until(lambda: self.program.session.node_id == at, 1.0, "the client uses its node")
        self.outcomes: list[Outcome] = []
        self.used = [at]
        self._loaded = False

    def load(self, mode: Mode = Mode.BROADCAST) -> None:
        """Start submitting a transaction every :data:`EVERY_S`."""
        self._loaded = True
        self._next(mode)

    def _next(self, mode: Mode) -> None:
        if self._loaded:
            payload = b"k=%d" % len(self.outcomes)
            self.outcomes += self.program.submit([payload], mode, TIMEOUT_S)
            if self.program.session.node_id not in (0, self.used[-1]):
                self.used.append(self.program.session.node_id)
            self.world.clock.post(EVERY_S, self._next, mode)

    def end(self) -> None:
        """Stop the load, wait for all responses, and run the final checks.

        :raises Violation: if an invariant is violated.
        """
        self._loaded = False
        self.world.run_until(self.world.quiet, 60.0, "all is answered and settled", 0.05)
        self.world.check()

    @property
    def kinds(self) -> set[str]:
        """The kinds of outcome that the client has received."""
        return {outcome.kind for outcome in self.outcomes}

    def longest_gap_s(self) -> float:
        """Return the longest time between two consecutive commits."""
        committed_s = sorted(outcome.ended_s for outcome in self.outcomes if outcome.kind == "committed")
        return max(later_s - sooner_s for sooner_s, later_s in zip(committed_s, committed_s[1:], strict=False))


class FailOverTests(unittest.SynchronousTestCase):
    """Single faults while a client submits a steady load."""

    def play(
        self, at: int, act: Callable[[ClientFixture], None], mode: Mode = Mode.BROADCAST, seconds: float = 3.0
    ) -> ClientFixture:
        """Call ``act`` after half a second of load, continue the load, and assert that everything commits."""
        fixture = ClientFixture(at)
        fixture.load(mode)
        fixture.world.run(0.5)
        act(fixture)
        fixture.world.run(seconds)
        for node_id, node in fixture.world.nodes.items():
            if node.running and node.frozen:
                fixture.world.thaw(node_id)
            elif not node.running:
                fixture.world.restart(node_id)
        fixture.end()
        self.assertEqual(fixture.kinds, {"committed"})
        self.assertGreater(len(fixture.outcomes), 200)
        return fixture

    def test_client_fails_over_when_its_follower_crashes_in_every_mode(self) -> None:
        for mode in Mode:
            fixture = self.play(3, lambda fixture: fixture.world.crash(3), mode)
            self.assertNotEqual(fixture.used[-1], 3)

    def test_client_fails_over_when_its_master_crashes(self) -> None:
        fixture = self.play(1, lambda fixture: fixture.world.crash(1))
        self.assertEqual(fixture.used[0], 1)
        self.assertGreater(len(fixture.used), 1)

    def test_client_stays_on_its_follower_when_master_crashes(self) -> None:
        fixture = self.play(3, lambda fixture: fixture.world.crash(1))
        self.assertEqual(fixture.used, [3])

    def test_handover_does_not_disturb_client_on_any_node(self) -> None:
        for at in (1, 2, 3):
            moved: list[None] = []

            def act(fixture: ClientFixture, moved: list[None] = moved) -> None:
                fixture.world.nodes[1].driver.move_master(2).addCallback(moved.append)

            fixture = self.play(at, act)
            self.assertEqual(moved, [None])
            self.assertEqual(fixture.used, [at])
            self.assertLess(fixture.longest_gap_s(), 0.1)

    def test_client_moves_before_an_announced_absence_without_a_gap(self) -> None:
        for at in (1, 3):

            def act(fixture: ClientFixture, at: int = at) -> None:
                fixture.world.nodes[at].driver.absences.begin("freeze", 3.0, holdable=True, wait_s=1.0).addCallback(
                    lambda change: self.go(fixture, at)
                )

            fixture = self.play(at, act, seconds=2.0)
            self.assertNotEqual(fixture.used[1], at)
            self.assertLess(fixture.longest_gap_s(), 0.1)

    def go(self, fixture: ClientFixture, at: int) -> None:
        """Assert that the client has already left node ``at``, then freeze the node."""
        self.assertNotEqual(fixture.program.session.node_id, at)
        fixture.world.freeze(at)

    def test_client_moves_before_a_clean_shutdown_without_a_gap(self) -> None:
        def act(fixture: ClientFixture) -> None:
            fixture.world.stop(1).addCallback(lambda _: fixture.world.crash(1))
            fixture.world.run(0.005)
            self.assertNotEqual(fixture.program.session.node_id, 1)

        self.assertLess(self.play(1, act).longest_gap_s(), 0.1)

    def test_client_leaves_frozen_node_after_its_silence_timeout(self) -> None:
        fixture = self.play(3, lambda fixture: fixture.world.freeze(3))
        self.assertNotEqual(fixture.used[1], 3)
        self.assertGreater(fixture.longest_gap_s(), 0.3)
        self.assertLess(fixture.longest_gap_s(), 1.2)

    def test_client_recovers_when_host_dies_without_closing_the_connection(self) -> None:
        fixture = ClientFixture(3, ClientConditions(silent_death=1.0))
        fixture.load()
        fixture.world.run(0.2)
        fixture.world.crash(3)
        fixture.world.run(2.0)
        fixture.world.restart(3)
        fixture.end()
        self.assertEqual(fixture.kinds, {"committed"})

    def test_client_notices_every_crash_after_faults_stop(self) -> None:
        fixture = ClientFixture(3, ClientConditions(silent_death=1.0))
        fixture.links.stop_faults()
        fixture.world.crash(3)
        fixture.world.run(0.1)
        self.assertIn(fixture.program.session.node_id, (1, 2))

    def test_retries_over_breaking_connections_take_effect_once(self) -> None:
        fixture = ClientFixture(2, ClientConditions(link_break=0.02))
        fixture.load()
        fixture.world.run(5.0)
        fixture.end()
        self.assertEqual(fixture.kinds, {"committed"})
        self.assertGreater(len(fixture.used), 5)
        repeats = [entry for entry in fixture.world.logs()[1] if entry.flight is not None]
        self.assertGreater(len(repeats), len(fixture.outcomes))  # some are in the log twice but took effect once

    def test_paused_client_does_not_time_out_its_node(self) -> None:
        fixture = ClientFixture(2)
        fixture.load()
        fixture.world.run(0.2)
        fixture.program.pause(2.0)
        fixture._loaded = False
        fixture.world.run(3.0)
        fixture.end()
        self.assertEqual((fixture.kinds, fixture.program.session.node_id), ({"committed"}, 2))


class UnknownOutcomeTests(unittest.SynchronousTestCase):
    def test_retry_with_request_id_takes_effect_exactly_once(self) -> None:
        for committed_before in (True, False):
            fixture = ClientFixture(3)
            (outcome,) = fixture.program.submit([b"k=first"], timeout_s=0.3)
            if committed_before:
                applied = fixture.world.nodes[1].recorder.applied
                fixture.world.run_until(lambda there=applied: bool(there), 1.0, "the master applies it", 0.0001)
            for node_id in (1, 2, 3):
                fixture.world.freeze(node_id)
            fixture.world.run(2.0)
            self.assertEqual(outcome.kind, "OutcomeUnknown")
            assert outcome.request_id is not None
            for node_id in (1, 2, 3):
                fixture.world.thaw(node_id)
            fixture.world.run_until(
                lambda fixture=fixture: fixture.program.session.node_id != 0, 10.0, "connected again"
            )
            (again,) = fixture.program.submit([b"k=again"], timeout_s=10.0, request_ids=[outcome.request_id])
            fixture.end()
            self.assertIsInstance(again.answer, Committed)
            assert isinstance(again.answer, Committed)
            applied = [payload for _, payload in fixture.world.nodes[1].recorder.applied]
            self.assertEqual(len(applied), 1)
            self.assertEqual(again.answer.result, b"done " + applied[0])


#: A fault profile that makes clients fail over. It is small, so that many seeds can be run.
PROFILE = attrs.evolve(
    Options.draw(2),
    nodes=3, seconds=8.0, preset="test", faults=("crashed", "frozen", "announced", "isolated"), fault_every_s=0.8,
    rate=20.0, modes=tuple(Mode), refusal=0.0, vote_s=0.0, retries=0.0, reads=0.0, programs=3, pending=10_000,
    flights=8, flight_bytes=1 << 20, planned_floor=1, last_man_standing=False, inactive_s=0.0,
    kv_clients=False, aimed=False,
)  # fmt: skip


class StrandedClientTests(unittest.SynchronousTestCase):
    def test_only_a_client_that_can_know_no_remaining_node_is_excused(self) -> None:
        fixture = ClientFixture(1)
        links, (first, second, _) = fixture.links, fixture.links.addresses
        informed = RemoteClient(2, links, [first])
        informed.start()
        fixture.world.run_until(lambda: informed.session.node_id == 1, 1.0, "the client uses its node")
        clients = informed, RemoteClient(3, links, [first, second]), RemoteClient(4, links, [first])
        self.assertEqual([each.is_stranded for each in clients], [False, False, False])
        fixture.world.retire(1)
        self.assertEqual([each.is_stranded for each in clients], [False, False, True])


@thorough
class CheckTests(unittest.SynchronousTestCase):
    """The checks of a random run detect bugs in clients and nodes."""

    def violation(self, seeds: int = 25) -> str:
        """Run seeds and return the first violation, or an empty string."""
        for seed in range(seeds):
            try:
                Swarm(seed, PROFILE).run()
            except Violation as violation:
                return str(violation)
        return ""

    def test_correct_code_causes_no_violation(self) -> None:
        self.assertEqual(self.violation(10), "")

    def test_node_that_drops_request_ids_violates_invariant_5(self) -> None:
        self.patch(ClientConnection, "_labels", lambda _, wanted, user: (Label(len(wanted.payloads), wanted.rm),))
        self.assertRegex(self.violation(), r"^invariant 5: .*applied (more than once|\d+ times)")

    def test_failure_reported_while_an_attempt_may_commit_violates_invariant_4(self) -> None:
        self.patch(Batch, "may_commit", lambda batch, place: False)
        self.assertRegex(self.violation(), "^invariant 4: .* was reported as ")

    def test_never_reporting_unknown_outcomes_violates_invariant_15(self) -> None:
        self.patch(Transactions, "_fail_as_unknown", lambda transactions, batch, reason: None)
        self.assertRegex(self.violation(), "^invariant 15: .*clients are waiting for a response")

    def test_wrong_results_violate_invariant_3(self) -> None:
        deliver = Transactions._deliver_committed

        def swap(
            self: Transactions, batch: Batch, place: int, seq: int, index: int, results: tuple[bytes, ...]
        ) -> None:
            deliver(self, batch, place, seq, index, tuple(b"done k=other" for _ in results))

        self.patch(Transactions, "_deliver_committed", swap)
        self.assertRegex(self.violation(), "^invariant 3: .* was reported as committed with ")

    def test_result_delivered_twice_is_a_violation(self) -> None:
        self.patch(Transactions, "_mark_reported", lambda transactions, batch, place, count: None)
        self.assertRegex(self.violation(), "a client received two results for ")
