"""Tests of how a late node handles the heartbeats that have piled up."""

from typing import Any

from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from tests.simulation.world import World
from txvbcast.core.base.effects import Send, SendDatagram
from txvbcast.core.base.inputs import Received
from txvbcast.core.node_states.liveness import LONG_STOP_S
from txvbcast.node.heartbeat_queue import merged
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Heartbeat, HeartbeatReply, Lag, Probe, QuorumCheck, QuorumCheckReply, Standing


def heartbeat(beat: int, epoch: int = 1, **fields: Any) -> Heartbeat:
    return replace(Heartbeat(epoch, beat, 0, 0, 0, Standing.NORMAL, 1, 0, ""), **fields)


class MergeTests(SynchronousTestCase):
    def test_highest_epoch_and_beat_wins_in_either_order(self) -> None:
        for older, newer in ((heartbeat(1), heartbeat(2)), (heartbeat(9, urgent=True), heartbeat(1, epoch=2))):
            self.assertEqual((merged(older, newer), merged(newer, older)), (newer, newer))

    def test_extra_heartbeat_wins_and_keeps_what_only_the_round_carried(self) -> None:
        carried = {"urgent": True, "state_sum": "a checksum", "check_sums": ("a group",), "lags": (Lag(2, 7),)}
        result = merged(heartbeat(5, **carried), heartbeat(5, standing=Standing.FAILED))
        self.assertEqual(result, heartbeat(5, standing=Standing.FAILED, **carried))

    def test_later_report_of_no_lags_wins(self) -> None:
        self.assertEqual(merged(heartbeat(1, lags=(Lag(2, 7),)), heartbeat(2, lags=())).lags, ())


class Steps(SimObserver):
    """Records what node 3 handles and sends."""

    def __init__(self) -> None:
        self.handled: list[Any] = []
        self.sent: list[Any] = []

    def on_step(self, node, event, effects) -> None:
        if node.node_id == 3:
            self.handled += [event.message] if isinstance(event, Received) else []
            self.sent += [each for each in effects if isinstance(each, Send | SendDatagram)]


class LateNodeTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.steps = Steps()
        self.world = World(1, 3, observers=(self.steps,))
        self.world.run_until(self.world.quiet, 10.0, "the cluster has a master")
        self.driver = self.world.nodes[3].driver

    def stop_for(self, seconds: float) -> None:
        self.world.freeze(3)
        self.world.run(seconds)
        self.steps.handled.clear()
        self.steps.sent.clear()

    def resume(self) -> None:
        self.world.thaw(3)
        self.world.run(1e-6)

    def handled(self, kind: type) -> list[Any]:
        return [each for each in self.steps.handled if isinstance(each, kind)]

    def replies(self, kind: type) -> list[type]:
        return [type(each) for each in self.steps.sent if isinstance(each.message, kind)]

    def test_only_the_latest_heartbeat_of_datagrams_and_link_is_handled(self) -> None:
        self.stop_for(0.49)
        self.resume()
        latest = self.world.nodes[1].driver.replica.heartbeats.beat
        self.assertEqual([each.beat for each in self.handled(Heartbeat)], [latest])
        self.assertEqual(self.replies(HeartbeatReply), [SendDatagram, Send])

    def test_each_stop_is_still_reported(self) -> None:
        before = self.driver.node_metrics.events["own_standing"]
        for _ in range(3):
            self.stop_for(0.33)
            self.resume()
            self.world.run(0.01)
        self.assertEqual(self.driver.node_metrics.events["own_standing"] - before, 3)

    def test_every_quorum_check_is_answered(self) -> None:
        self.stop_for(0.3)
        for nonce in (1000, 1001):
            self.world.network.send(1, 3, QuorumCheck(self.driver.view.promised, nonce))
        self.world.run(0.01)
        self.resume()
        self.assertEqual(len(self.replies(QuorumCheckReply)), 2)

    def test_heartbeat_is_handled_before_a_later_probe_of_its_sender(self) -> None:
        self.stop_for(0.3)
        self.world.network.send(1, 3, Probe(self.driver.view.promised, 1))
        self.world.run(0.002)
        self.resume()
        self.assertEqual([type(each) for each in self.handled(Heartbeat | Probe)], [Heartbeat, Probe])

    def test_heartbeat_that_was_read_before_the_tick_is_dropped_after_a_long_stop(self) -> None:
        stale = replace(self.handled(Heartbeat)[-1], beat=1000)
        self.stop_for(LONG_STOP_S + 1)
        self.driver.peers.received(1, stale)
        self.resume()
        self.assertLess(self.driver.replica.follower.beat, stale.beat)

    def test_node_that_is_punctual_again_replies_at_once(self) -> None:
        self.stop_for(0.3)
        self.resume()
        self.world.run(1.0)
        self.steps.sent.clear()
        self.driver.peers.received(1, self.handled(Heartbeat)[-1])
        self.assertEqual(self.replies(HeartbeatReply), [SendDatagram])
