"""Tests of what the dashboard's stream reports about a simulated cluster."""

from itertools import combinations
from typing import Any

from twisted.trial import unittest

from tests.api.dashboard.test_dashboard import parse_events
from tests.node.test_own_row import freeze
from tests.simulation.world import World
from txvbcast.api.dashboard.contact import CAMPAIGN_TIMEOUTS
from txvbcast.api.dashboard.live import LiveFeed
from txvbcast.api.dashboard.timeline import SAMPLE_S
from txvbcast.core.base.notice import Notice


class SimulatedCase(unittest.SynchronousTestCase):
    """A cluster whose master is node 1, with a dashboard on every node."""

    def start(self, nodes: int = 3, witnesses: frozenset[int] = frozenset()) -> None:
        self.world = World(1, nodes, witnesses=witnesses)
        self.timeout_s = self.world.config.heartbeat.timeout_s
        self.feeds: dict[int, LiveFeed] = {}
        self.updates: dict[int, list[Any]] = {}
        for node_id in self.world.nodes:
            self.open(node_id)
        self.settle()
        self.world.run(2 * self.timeout_s)  # the followers have not heard from each other for longer than that
        for updates in self.updates.values():
            updates.clear()

    def settle(self) -> None:
        self.world.run_until(lambda: self.world.quiet() and self.world.master() == 1, 60.0, "settled", every_s=0.05)

    def open(self, node_id: int) -> None:
        node, updates = self.world.nodes[node_id], self.updates.setdefault(node_id, [])
        feed = self.feeds[node_id] = LiveFeed(node.driver, node_id, node.clock, node.clock.seconds)
        feed.start()
        feed.subscribe(lambda encode: updates.append(parse_events(encode(True))[0][1]))

    def whole(self, node_id: int) -> Any:
        return parse_events(self.feeds[node_id].full_state(True))[0][1]

    def lanes(self, node_id: int) -> dict[int, str]:
        """Return the current state in each lane that has one."""
        return {each["member"]: each["state"] for each in self.whole(node_id)["periods"] if each["until_ms"] is None}

    def ever_unreachable(self, node_id: int) -> set[int]:
        return {member for update in self.updates[node_id] for member in update["unreachable"]}


class LostMajorityTests(SimulatedCase):
    def test_any_two_frozen_or_crashed_nodes_are_shown_as_unreachable_until_they_return(self) -> None:
        for down in combinations((1, 2, 3), 2):
            for fail, recover in (World.freeze, World.thaw), (World.crash, World.restart):
                self.start()
                (survivor,) = {1, 2, 3}.difference(down)
                for node_id in down:
                    fail(self.world, node_id)
                self.world.run(2.5 * self.timeout_s + SAMPLE_S)
                self.assertEqual(self.updates[survivor][-1]["unreachable"], list(down), (down, fail))
                self.updates[survivor].clear()
                self.world.run(8 * self.timeout_s)
                self.assertEqual({tuple(each["unreachable"]) for each in self.updates[survivor]}, {down})
                self.assertEqual(self.lanes(survivor), {survivor: "normal"} | dict.fromkeys(down, "unlinked"))
                for node_id in down:
                    recover(self.world, node_id)
                self.settle()
                self.assertEqual(set(self.lanes(survivor).values()), {"normal"})

    def test_first_update_without_a_master_names_the_members_whose_silence_has_caused_that(self) -> None:
        for survivor, down, named in (1, (2, 3), [2, 3]), (3, (1, 2), [1]):
            self.start()
            for node_id in down:
                self.world.freeze(node_id)
            self.world.run(2 * self.timeout_s)
            self.assertEqual(next(each for each in self.updates[survivor] if not each["master"])["unreachable"], named)

    def test_members_of_a_minority_do_not_report_each_other(self) -> None:
        for minority in (1, 2), (4, 5):
            self.start(5)
            majority = sorted({1, 2, 3, 4, 5}.difference(minority))
            for node_id in majority:
                self.world.freeze(node_id)
            self.world.run(3 * self.timeout_s + SAMPLE_S)
            for node_id in minority:
                self.updates[node_id].clear()
            self.world.run(12 * self.timeout_s)
            for node_id in minority:
                self.assertEqual({tuple(each["unreachable"]) for each in self.updates[node_id]}, {tuple(majority)})

    def test_handover_reports_no_member(self) -> None:
        self.start(5)
        self.world.nodes[1].driver.move_master(2)
        self.world.run(4 * self.timeout_s)
        self.assertEqual(self.whole(5)["master"], 2)
        self.assertEqual([self.ever_unreachable(node_id) for node_id in self.feeds], [set()] * 5)

    def test_failover_reports_no_follower(self) -> None:
        self.start(5)
        self.world.freeze(1)
        self.world.run(4 * self.timeout_s)
        self.assertEqual(self.whole(5)["master"], 2)
        self.assertEqual([self.ever_unreachable(node_id) - {1} for node_id in (2, 3, 4, 5)], [set()] * 4)

    def test_witness_reports_silent_full_members_and_cannot_tell_about_another_witness(self) -> None:
        self.start(5, frozenset({4, 5}))
        for node_id in 1, 2, 3:
            self.world.freeze(node_id)
        self.world.run((CAMPAIGN_TIMEOUTS + 2) * self.timeout_s)
        self.assertEqual(self.lanes(5), {1: "unlinked", 2: "unlinked", 3: "unlinked", 5: "normal"})
        self.assertEqual(self.whole(5)["members"][3]["state"], "unknown")

    def test_failed_member_that_is_heard_again_is_shown_as_waiting(self) -> None:
        self.start(5)
        self.world.freeze(5)
        self.world.run(3 * self.timeout_s)
        for node_id in 2, 3, 4:
            self.world.freeze(node_id)
        self.world.run(3 * self.timeout_s)
        self.assertEqual(self.lanes(1)[5], "failed")
        self.world.thaw(5)
        self.world.run(3 * self.timeout_s)
        self.assertEqual(self.lanes(1)[5], "waiting")

    def test_silent_member_in_an_announced_absence_stays_inactive(self) -> None:
        self.start()
        self.world.nodes[3].driver.absences.hold(freeze(holdable=True))
        self.world.run(self.timeout_s)
        for node_id in 2, 3:
            self.world.freeze(node_id)
        self.world.run(4 * self.timeout_s)
        self.assertEqual(self.lanes(1), {1: "normal", 2: "unlinked", 3: "inactive"})

    def test_node_that_has_never_had_a_master_draws_the_silent_members(self) -> None:
        self.start()
        for node_id in 1, 2, 3:
            self.world.crash(node_id)
        self.world.restart(3)
        self.open(3)
        self.assertEqual(self.lanes(3), {})
        self.world.run((CAMPAIGN_TIMEOUTS + 1) * self.timeout_s)
        self.assertEqual(self.lanes(3), {1: "unlinked", 2: "unlinked"})


class OutcomeTests(SimulatedCase):
    def test_every_node_lists_the_outcome_of_an_absence_whoever_has_announced_it(self) -> None:
        self.start()
        own = freeze(holdable=True)
        by_proxy = Notice("freeze", {}, "operator", True, expected_s=10.0, member=3, policy=own.policy)
        outcomes = ["cancelled", "done", "failed", "done"]
        for announcer, notice in (3, own), (2, by_proxy):
            absences = self.world.nodes[announcer].driver.absences
            for outcome in outcomes:
                absence = absences.hold(notice)
                self.world.run(0.5)
                absences.end(absence.change_id, outcome)
                self.world.run(0.5)
        for node_id in self.feeds:
            listed = [each["outcome"] for each in reversed(self.whole(node_id)["absences"])]
            self.assertEqual(listed, 2 * outcomes, f"on node {node_id}")

    def test_change_that_is_cancelled_before_its_announcement_leaves_the_previous_outcome(self) -> None:
        self.start()
        absences = self.world.nodes[3].driver.absences
        completed = absences.hold(freeze(holdable=True))
        self.world.run(0.5)
        absences.end(completed.change_id, "done")
        self.settle()
        self.world.run(0.5)
        self.world.submit(3, b"k=1")  # the next announcement waits for this transaction
        self.world.run(0)
        absences.end(absences.hold(freeze(holdable=True)).change_id, "cancelled")
        self.world.run(0.5)
        self.assertEqual([each["outcome"] for each in self.whole(2)["absences"]], ["done"])
