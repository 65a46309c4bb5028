"""Tests of the absences that platforms announce: their votes, leases and turns."""

from itertools import permutations, product

import attrs
from twisted.trial import unittest

from tests.simulation.faults.platform_operations import RESUME_S
from tests.simulation.options import Options
from tests.simulation.swarm import Swarm
from tests.simulation.workloads.lease_holders import TTL_S, Holders
from tests.simulation.world import World
from txvbcast.api.http.health import why_not_ready
from txvbcast.config import InactivityConfig, ProtocolConfig, QuorumConfig
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence import policy
from txvbcast.sim.base.network import Conditions
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Mode

OPERATOR = Notice("snapshot", {}, "operator", holdable=False, expected_s=300.0, policy=policy.OPERATOR)
COPY = attrs.evolve(OPERATOR, source="vcenter", policy=policy.COPY)
HOOK = attrs.evolve(OPERATOR, source="hook", holdable=True, hold_s=100.0, policy=policy.HOOK)
VMOTION = attrs.evolve(HOOK, source="vmware", policy=policy.VMOTION)


class PlatformCase(unittest.SynchronousTestCase):
    def start(self, nodes=3, seed=1, udp=True, witnesses=(), observers=(), **settings):
        conditions = Conditions(datagram_loss=0.0 if udp else 1.0)
        config = ProtocolConfig(1, (), **settings)
        world = self.world = World(
            seed, nodes, conditions, config=config, observers=observers, witnesses=frozenset(witnesses)
        )
        world.run_until(lambda: world.quiet() and world.master() == 1, 30.0, "node 1 is master", 0.05)
        return world

    def begin(self, notice, *node_ids, gap_s=0.2):
        absences = {}
        for node_id in node_ids:
            absences[node_id] = self.world.nodes[node_id].driver.absences.hold(notice)
            self.world.run(gap_s)
        return absences

    def begin_for(self, notice, member, proxy):
        return self.world.nodes[proxy].driver.absences.hold(attrs.evolve(notice, member=member))

    def voters(self):
        return self.world.nodes[self.world.master()].driver.view.table.voters


class VoteTests(PlatformCase):
    def test_overlapping_announcements_take_no_vote(self):
        for order in permutations((1, 2, 3)):
            self.start()
            self.begin(COPY, *order)
            self.assertEqual(self.voters(), (1, 2, 3))

    def test_operators_absences_take_no_vote_even_with_two_slots(self):
        self.start(inactivity=InactivityConfig(at_once=2))
        absences = self.begin(OPERATOR, 3, 2)
        self.assertEqual((self.voters(), absences[3].confirmed, absences[2].confirmed), ((1, 2, 3), True, False))

    def test_any_minority_is_confirmed(self):
        self.start(5, inactivity=InactivityConfig(at_once=2))
        absences = self.begin(OPERATOR, 1, 2)
        self.assertEqual([each.confirmed for each in absences.values()], [True, True])

    def test_proxy_announcement_takes_no_vote(self):
        self.start()
        for member in (2, 3):
            self.begin(attrs.evolve(COPY, member=member), 1)
        self.assertEqual(self.voters(), (1, 2, 3))

    def test_witness_counts_as_a_third_member(self):
        self.start(witnesses=[3])
        self.begin(COPY, 3, 2)
        self.assertEqual(self.voters(), (1, 2, 3))

    def test_configured_quorum_rules_take_votes(self):
        for settings in (
            {"quorum": QuorumConfig(planned_floor=1)},
            {"quorum": QuorumConfig(last_man_standing=True)},
        ):
            self.start(**settings)
            self.begin(COPY, 3, 2)
            self.assertEqual(self.voters(), (1,), settings)

    def test_stand_in_of_a_pair_gives_up_its_vote_when_the_other_returns(self):
        world = self.start(nodes=2, quorum=QuorumConfig(planned_floor=1))
        copies = self.begin(COPY, 2, 1)
        self.assertEqual(self.voters(), (1,))
        copies[2].end("done")
        world.run(1.0)
        self.assertEqual(self.voters(), (2,))

    def test_no_write_fails_if_the_only_normal_member_stops_while_it_takes_over(self):
        for stop in (World.crash, World.freeze):
            world = self.start()
            self.begin(COPY, 3)
            self.begin(COPY, 1, gap_s=0.0)
            world.run_until(
                lambda: not self.world.nodes[1].driver.replica.mastership.is_leading, 1.0, "the handover", 0.0001
            )
            stop(world, 2)
            outcomes = [world.submit(node_id, b"%d" % node_id) for node_id in (1, 3)]
            world.run(RESUME_S)
            self.assertEqual([each.kind for each in outcomes], ["committed"] * 2)

    def test_random_operations_keep_the_invariants(self):
        for seed in range(4):
            options = Options.draw(seed).with_platform_operations(rolls_back=seed == 0)
            world = Swarm(seed, attrs.evolve(options, seconds=12.0, kv_clients=False)).run()
            self.assertIn("node_inactive", [event["kind"] for _, _, event in world.events])


class DatagramSenders(SimObserver):
    def __init__(self):
        self.senders = []

    def on_delivery(self, sender, to, sent_s, message, by_link):
        if not by_link:
            self.senders.append(sender)


class UnsafeAbsenceTests(PlatformCase):
    """The quorum needs the paused member, in a pair or in a cluster of four with a failed member."""

    def stall_s(self, nodes, node_id, pause_s, lead_s=None, loses_packets=False):
        """Pause a member, ``lead_s`` after an announcement. Return how long after the pause writes commit again."""
        world = self.start(nodes)
        if nodes == 4:
            world.crash(4)
            world.run(1.5)
        if lead_s is not None:
            self.begin(OPERATOR, node_id, gap_s=lead_s)
        world.freeze(node_id, loses_packets)
        world.run(pause_s)
        world.thaw(node_id)
        resumed_s = world.clock.seconds()
        while not any(each.kind == "committed" for each in world.outcomes):
            self.assertLess(world.clock.seconds(), resumed_s + RESUME_S)
            world.submit(3 - node_id, b"k=%d" % len(world.outcomes), Mode.TWO_PHASE)
            world.run(0.02)
        self.assertEqual(len(self.voters()), nodes)
        return world.clock.seconds() - resumed_s

    def test_writes_resume_as_soon_as_after_a_silent_pause(self):
        for case in product((2, 4), (1, 2), (0.6, 1.5)):
            limit_s = self.stall_s(*case) + self.world.config.heartbeat.interval_s
            for lead_s in (0.002, 0.3):  # a master is paused during its handover, or after it
                self.assertLess(self.stall_s(*case, lead_s), limit_s, (case, lead_s))

    def test_writes_resume_at_once_wherever_the_pause_ends_in_the_successors_pre_vote(self):
        heartbeat = ProtocolConfig(1, ()).heartbeat
        for step in range(20):
            pause_s = 1.2 + step * heartbeat.timeout_s / 20
            self.assertLess(self.stall_s(2, 1, pause_s, 0.3, loses_packets=True), heartbeat.timeout_s / 2, pause_s)

    def test_resumed_member_sends_a_datagram_so_that_its_link_is_redialled_at_once(self):
        for pause_s in (1.5, 6.0):
            datagrams = DatagramSenders()
            world = self.start(2, observers=[datagrams])
            self.begin(OPERATOR, 1)
            world.freeze(1, loses_packets=True)
            world.run(pause_s)
            datagrams.senders.clear()
            world.thaw(1)
            world.run(world.config.heartbeat.interval_s / 2)
            self.assertEqual(datagrams.senders[:1], [1], pause_s)

    def test_writes_commit_through_both_nodes_of_a_pair_until_the_pause(self):
        for absent in ((1,), (2,), (1, 2), (2, 1)):
            world = self.start(2)
            absences = self.begin(OPERATOR, *absent)
            outcomes = [world.submit(k, b"%d %s" % (k, mode.value.encode()), mode) for k in (1, 2) for mode in Mode]
            world.run(0.3)
            self.assertEqual({each.kind for each in outcomes}, {"committed"})
            self.assertTrue(all(each.unsafe for each in absences.values()))


class LeaseTests(PlatformCase):
    def start_with_leases(self, **options):
        self.holders = Holders()
        self.start(observers=[self.holders], **options).run(2.0)
        return self.world

    def test_dead_holder_loses_its_lease_on_time(self):
        for udp in (True, False):
            world = self.start_with_leases(udp=udp)
            self.begin(COPY, 3, 1)
            world.crash(2)
            world.restart(2)
            world.run(TTL_S + 2.0)
            self.assertEqual(self.holders.ended, 1)

    def test_overlapping_absence_of_another_source_suspends_the_leases(self):
        world = self.start_with_leases()
        self.begin(COPY, 3)
        others = self.begin(OPERATOR, 3)
        world.crash(2)
        world.run(TTL_S + 1.0)
        self.assertEqual(self.holders.ended, 0)
        others[3].end("done")
        world.run(TTL_S + 1.0)
        self.assertEqual(self.holders.ended, 1)

    def test_paused_holder_keeps_its_lease(self):
        for copied in ((3,), (1, 2, 3), (3, 2, 1)):
            for loses_packets in (False, True):
                world = self.start_with_leases()
                self.begin(COPY, *copied)
                world.freeze(3, loses_packets)
                world.run(2 * TTL_S)
                world.thaw(3, clock_stood=loses_packets)
                world.run(TTL_S)
                self.assertEqual(self.holders.ended, 0)

    def test_frozen_disk_suspends_the_leases(self):
        world = self.start_with_leases()
        self.begin(COPY, 3)
        world.disk_factor[3] = 1e6
        world.crash(2)
        world.restart(2)
        world.run(2 * TTL_S)
        self.assertEqual(self.holders.ended, 0)


class ReadinessTests(PlatformCase):
    def ready(self):
        return [k for k in self.world.serving if not why_not_ready(self.world.nodes[k].driver.view)]

    def test_copied_member_is_ready_only_while_no_other_is_normal(self):
        world = self.start()
        copies = self.begin(COPY, 1, 2)
        self.assertEqual(self.ready(), [3])
        self.begin(COPY, 3)
        self.assertEqual(self.ready(), [1, 2, 3])
        self.begin(OPERATOR, 2)
        self.assertEqual(self.ready(), [1, 3])
        copies[1].end("done")
        world.run(1.0)
        self.assertEqual(self.ready(), [1])

    def test_normal_witness_does_not_keep_copied_members_from_being_ready(self):
        self.start(witnesses=(3,))
        self.begin(COPY, 1, 2)
        self.assertEqual(self.ready(), [1, 2])

    def test_copied_member_without_a_quorum_is_not_ready(self):
        world = self.start()
        self.begin(COPY, 1, 2, 3)
        world.network.isolate(2)
        world.run(5.0)
        self.assertEqual(self.ready(), [1, 3])


class TurnTests(PlatformCase):
    def take_turns(self, notice, gap_s):
        return self.await_turns(self.begin(notice, 1, 2, 3, gap_s=gap_s))

    def await_turns(self, absences):
        """Pause each node soon after its release, when it must not be master. Return the masters at the releases."""
        world, masters = self.world, {}
        waiting = {node_id: absence.go for node_id, absence in absences.items()}
        while waiting:
            world.run_until(lambda: any(each.called for each in waiting.values()), 3.0, "a turn", 0.01)
            (node_id,) = (each for each in waiting if waiting[each].called)
            self.assertEqual(self.successResultOf(waiting.pop(node_id)).unsafe, "")
            masters[node_id] = world.master()
            world.run(0.5)
            self.assertNotIn(world.master(), (0, node_id))
            world.freeze(node_id)
            outcome = world.submit(node_id % 3 + 1, b"%d" % node_id)
            world.run(2.0)
            self.assertEqual(outcome.kind, "committed")
            self.assertFalse(any(each.called for each in waiting.values()))
            world.thaw(node_id)
            absences[node_id].end("done")
        return masters

    def test_hook_is_not_announced_if_the_quorum_needs_its_own_member(self):
        world = self.start()
        self.begin(COPY, 1)
        world.crash(3)
        world.run(3.0)
        self.assertIsNone(self.begin(HOOK, 2, gap_s=3.0)[2].record)

    def test_hooks_take_turns_during_copies_and_none_pauses_the_master(self):
        for seed, copied in enumerate(((1, 2, 3), (3, 2, 1), (2, 3), (2,), ())):
            for gap_s in (0.0, 0.2):
                self.start(seed=seed)
                self.begin(COPY, *copied, gap_s=gap_s)
                for node_id, master in self.take_turns(HOOK, gap_s).items():
                    self.assertNotIn(master, (0, node_id))

    def test_hooks_take_turns_with_a_configured_floor(self):
        self.start(quorum=QuorumConfig(planned_floor=2))
        self.begin(COPY, 1, 2, 3)
        self.assertEqual(len(self.take_turns(HOOK, 0.0)), 3)

    def test_vmotions_take_turns_with_and_without_a_second_adapter(self):
        for copied in ((1, 2, 3), ()):
            self.start()
            self.begin(COPY, *copied)
            self.assertEqual(len(self.take_turns(VMOTION, 0.0)), 3)

    def test_proxied_migrations_take_turns_while_their_sources_announce_them(self):
        for seed, (source_first, shift) in enumerate(product((True, False), (1, 2))):
            world = self.start(seed=seed)
            announcements = ((COPY, shift), (VMOTION, 3 - shift))[:: 1 if source_first else -1]
            for notice, by in announcements:  # at the same moment, so that their keys collide
                held = {k: self.begin_for(notice, k, (k + by - 1) % 3 + 1) for k in (1, 2, 3)}
                if notice is VMOTION:
                    absences = held
            self.assertEqual(len(self.await_turns(absences)), 3)
            self.assertEqual([event for _, _, event in world.events if event["kind"] == "node_failed"], [])

    def test_turn_waits_until_the_log_has_it_if_another_announcement_took_its_key(self):
        for copied in ((), (2,)):  # it is confirmed, or only has its turn
            world = self.start()
            self.begin(COPY, *copied)
            absences, turns = world.nodes[2].driver.absences, []

            def hold(absences=absences, turns=turns, view=world.nodes[2].driver.view):
                absence = absences.hold(attrs.evolve(VMOTION, member=3))
                absence.on_clearance(lambda why: turns.append((view.table[3].traits.has_turn, why.unsafe)))

            world.freeze(2)
            world.nodes[2].deliver(hold)  # it runs before the node reads the other announcement
            self.begin_for(COPY, 3, 1)
            world.run(0.05)
            world.thaw(2)
            world.run(3.0)
            self.assertEqual(turns, [(True, "")])

    def test_second_announcer_takes_the_turn_over_without_waiting(self):
        world = self.start()
        hook = self.begin_for(VMOTION, 3, 1)
        world.run(1.0)
        waiting = self.begin_for(VMOTION, 2, 1).go
        watcher = self.begin_for(attrs.evolve(VMOTION, source="watcher", hold_s=0.001), 3, 2)
        world.run(0.1)
        hook.end("done")
        world.run(10.0)
        self.assertNoResult(waiting)
        watcher.end("failed")
        world.run(3.0)
        self.assertEqual(self.successResultOf(waiting).unsafe, "")

    def test_hook_does_not_wait_for_a_vmotion(self):
        self.start()
        self.begin(VMOTION, 3)
        self.assertEqual(self.successResultOf(self.begin(HOOK, 2, gap_s=1.0)[2].go).unsafe, "")

    def test_hook_waits_while_a_copied_member_is_paused(self):
        world = self.start()
        self.begin(COPY, 3)
        world.freeze(3)
        world.run(1.0)
        released = self.begin(HOOK, 2, gap_s=2.0)[2].go
        self.assertNoResult(released)
        world.thaw(3)
        world.run(2.0)
        self.assertEqual(self.successResultOf(released).unsafe, "")

    def test_other_callers_wait_for_a_copy(self):
        self.start()
        self.begin(COPY, 3)
        self.assertNoResult(self.begin(attrs.evolve(HOOK, policy=policy.OPERATOR), 2, gap_s=3.0)[2].go)

    def test_hook_waits_if_the_copied_member_alone_is_no_quorum(self):
        world = self.start()
        self.begin(COPY, 3)
        world.crash(2)
        world.run(3.0)
        hook = self.begin(HOOK, 1, gap_s=5.0)[1]
        self.assertNoResult(hook.go)
