"""Tests of the judgement of the members' health, and of the reasons why mastership stays where it is."""

import attrs
import msgspec

from tests.sim.health_cases import SHORT, SLOW_DISK, STARVED, HealthCase
from txvbcast.config import MasterConfig, ProtocolConfig
from txvbcast.core.base.inputs import Slowness
from txvbcast.core.terms.mandate import Mandate
from txvbcast.wire.messages import Handoff, HandoverWhy


class SuccessorTests(HealthCase):
    def successor(self, measurements, nodes=3):
        """Return the member to which master 1 hands over at once for an absence."""
        self.start(nodes)
        for node_id, measured in measurements.items():
            self.measure(node_id, measured)
        self.announce(1)
        self.world.run(0.05)
        (successor,) = self.handovers()
        return successor

    def test_absence_prefers_a_healthy_member(self):
        for measured in (SHORT, SLOW_DISK, Slowness(lossy_links=frozenset({3}))):
            self.assertEqual(self.successor({2: measured}), 3, measured)
        self.assertEqual(self.successor({1: Slowness(slow_links=frozenset({2}))}), 3)

    def test_absence_takes_the_lowest_id_if_all_are_slow_or_a_report_is_missing(self):
        self.assertEqual(self.successor({2: SHORT, 3: SHORT}), 2)
        self.assertEqual(self.successor({1: SLOW_DISK, 2: SLOW_DISK, 3: SLOW_DISK}), 2)
        self.assertEqual(self.successor({2: None}), 2)

    def test_slowness_of_all_does_not_hide_a_starved_member(self):
        self.assertEqual(self.successor({1: SLOW_DISK, 2: Slowness(cpu=True, disk=True), 3: SLOW_DISK}), 3)

    def test_slow_master_prefers_a_healthy_member_to_an_equally_slow_one(self):
        self.assertEqual(self.successor({1: SHORT, 2: SHORT}), 3)

    def test_slow_link_to_a_starved_member_does_not_make_that_member_the_successor(self):
        self.assertEqual(self.successor({2: SHORT, 3: Slowness(slow_links=frozenset({2}))}), 3)

    def test_link_fault_that_the_master_shares_does_not_count(self):
        lossy = Slowness(lossy_links=frozenset({4}))
        self.assertEqual(self.successor({1: lossy, 2: lossy}, nodes=4), 2)

    def test_normal_member_goes_before_a_healthy_one_that_is_being_copied(self):
        self.start()
        self.measure(3, SHORT)
        self.world.nodes[2].sink.begin("migrate_out", {"expected_s": 900}, "job", False, copying=True)
        self.world.run(0.2)
        self.announce(1)
        self.world.run(0.2)
        self.assertEqual(self.handovers(), [3])

    def test_shutdown_avoids_a_member_whose_disk_has_just_begun_to_hang(self):
        self.start()
        self.machines.change(2, disk_hangs=True)
        self.world.submit(1, b"k=1")
        self.world.run(0.2)
        self.world.stop(1)
        self.world.run(0.05)
        self.assertEqual(self.handovers(), [3])

    def test_absent_and_starved_masters_avoid_a_higher_id_with_repeated_pauses(self):
        for leave in (lambda: self.announce(1), lambda: self.measure(1, STARVED)):
            self.start(config=ProtocolConfig(1, (), master=MasterConfig(handback_delay_s=1.0)))
            self.pause_twice(2)
            leave()
            self.world.run(0.2)
            self.assertEqual(self.handovers(), [3])


class HandbackTests(HealthCase):
    def return_with(self, measurements, **master):
        """Let node 1 return from an absence with these measurements, and wait for longer than the handback delay."""
        self.start(config=ProtocolConfig(1, (), master=MasterConfig(**master)))
        self.announce(1)
        self.world.run(0.2)
        self.assertEqual(self.reasons(2)["handback"], "member_absent 1")
        for node_id, measured in measurements.items():
            self.measure(node_id, measured)
        self.world.nodes[1].sink.end("job", "done")
        self.world.run(0.5)
        self.assertEqual(self.reasons(2)["handback"], "handback_delay 1")
        self.world.run(1.5)

    def test_handback_waits_until_the_member_is_healthy(self):
        for measurements, code in (
            ({1: SHORT}, "short_of_cpu"),
            ({1: SLOW_DISK, 2: SHORT}, "slow_disk"),
            ({1: Slowness(slow_links=frozenset({3}))}, "poor_links"),
            ({2: Slowness(slow_links=frozenset({1}))}, "distant"),
        ):
            self.return_with(measurements)
            self.assertEqual(self.reasons(2)["handback"], f"{code} 1")
            for node_id in measurements:
                self.measure(node_id, Slowness())
            self.assertEqual(self.handovers(), [2, 1])

    def test_shared_slowness_and_a_missing_report_postpone_nothing(self):
        distant = {1: Slowness(slow_links=frozenset({2, 3})), 2: Slowness(slow_links=frozenset({1, 3}))}
        for measurements in ({1: SHORT, 2: SHORT}, {1: SLOW_DISK, 2: SLOW_DISK}, distant, {1: None}):
            self.return_with(measurements)
            self.assertEqual(self.handovers(), [2, 1], measurements)

    def test_master_at_a_remote_site_hands_back_although_it_has_a_neighbour(self):
        self.start(5)
        for node_id in self.world.nodes:
            self.measure(node_id, Slowness(slow_links=frozenset({4, 5} if node_id < 4 else {1, 2, 3})))
        for node_id in (3, 2, 1):
            self.announce(node_id)
            self.world.run(0.2)
        for node_id in (1, 2, 3):
            self.world.nodes[node_id].sink.end("job", "done")
        self.world.run(2)
        self.assertEqual(self.handovers(), [4, 1])

    def test_configured_delay_overrides_health(self):
        self.return_with({1: SHORT}, handback_delay_s=1.0)
        self.assertEqual(self.handovers(), [2, 1])

    def test_failed_handbacks_never_keep_an_absent_master_from_its_only_successor(self):
        self.return_with({1: SHORT})
        for _ in range(2):
            self.world.nodes[2].driver.replica.health.failed.add(1)
        self.measure(1, Slowness())
        self.assertEqual(self.reasons(2)["handback"], "failed_takeover 1")
        self.announce(3)
        self.world.run(0.2)
        self.announce(2)
        self.world.run(0.2)
        self.assertEqual(self.handovers(), [2, 1])


class ProbationTests(HealthCase):
    def starve(self, node_id):
        self.measure(node_id, STARVED)
        self.measure(node_id, Slowness())

    def test_successor_leaves_after_15_s_of_good_health_and_the_next_after_30_s(self):
        self.start()
        self.starve(1)
        for master, probation_s, moves in ((2, 15, [2, 1]), (1, 30, [2, 1, 2])):
            self.world.run(probation_s - 1)
            self.assertEqual(self.reasons(master)["leave"], "probation")
            self.world.run(1)
            self.assertEqual(self.reasons(master)["leave"], "not_starved")
            self.starve(master)
            self.assert_moves(*moves, within_s=0)
        self.assertEqual(self.reasons(2), {"handback": "relieved_starved", "leave": "probation"})

    def test_lack_of_cpu_or_of_measurements_restarts_the_probation(self):
        for measured in (SHORT, None):
            self.start()
            self.starve(1)
            self.world.run(10)
            self.measure(2, measured)
            self.measure(2, Slowness())
            self.world.run(10)
            self.starve(2)
            self.assert_moves(2, within_s=0)

    def test_probation_doubles_up_to_ten_minutes_and_ends_with_another_kind_of_handover(self):
        mandate, probations_s = Mandate(), []
        for _ in range(8):
            mandate = mandate.passed_on(HandoverWhy.STARVED)
            probations_s.append(mandate.probation_ms / 1000)
        self.assertEqual(probations_s, [15, 30, 60, 120, 240, 480, 600, 600])
        self.assertEqual(mandate.passed_on(HandoverWhy.ABSENCE), Mandate())
        self.assertEqual(mandate.passed_on(HandoverWhy.OPERATOR), Mandate(sticky=True))

    def assert_node_2_stays(self):
        self.world.run(17)
        self.measure(2, STARVED)
        self.assertEqual((self.handovers(), self.reasons(2)), ([2], {"handback": "chosen", "leave": "chosen"}))

    def test_master_that_an_operator_chose_stays(self):
        self.start()
        self.machines.move_master(2)
        self.assert_node_2_stays()

    def test_successor_stays_if_either_side_lacks_the_field(self):
        self.start()
        driver = self.world.nodes[2].driver

        def without_probation(peer, message, received=driver.peers.received):
            is_handoff = isinstance(message, Handoff)
            received(peer, msgspec.structs.replace(message, probation_ms=msgspec.UNSET) if is_handoff else message)

        self.patch(driver.peers, "received", without_probation)
        self.starve(1)
        self.assert_node_2_stays()


class ReasonTests(HealthCase):
    def test_healthy_cluster_gives_the_usual_reasons(self):
        self.start()
        self.assertEqual(self.reasons(1), {"handback": "lowest_id", "leave": "not_starved"})
        self.assertEqual(
            self.world.nodes[2].driver.status()["master_reasons"],
            [{"decision": "campaign", "code": "has_master", "node_id": 1, "detail": "node 1 is the master"}],
        )

    def test_starved_master_names_what_keeps_it(self):
        self.start()
        self.measure(2, SLOW_DISK)
        for measured, reason in ((None, "no_report 3"), (SHORT, "short_of_cpu 3"), (SLOW_DISK, "slow_disk 2")):
            self.measure(3, measured)
            self.measure(1, STARVED)
            self.assertEqual(self.reasons(1)["leave"], reason)
        self.announce(3)
        self.world.run(0.1)
        self.assertEqual(self.reasons(1)["leave"], "member_absent 3")

    def test_settings_are_given_as_reasons(self):
        self.start()
        self.announce(1)
        self.world.run(0.2)
        driver = self.world.nodes[2].driver
        driver.reconfigure(attrs.evolve(driver.config, master=MasterConfig(handback=False, leave_when_starved=False)))
        self.assertEqual(self.reasons(2), {"handback": "disabled", "leave": "disabled"})

    def test_followers_without_a_master_say_why_they_do_not_claim(self):
        self.start(5, witnesses=frozenset({5}))
        for node_id in (1, 2, 3):
            self.machines.change(node_id, process="frozen")
        seen = set()
        for _ in range(30):
            self.world.run(0.05)
            seen.add(self.reasons(4)["campaign"])
        self.assertEqual(seen, {"has_master 1", "awaiting_turn", "no_support"})
        self.assertEqual(self.reasons(5), {"campaign": "not_voter"})
