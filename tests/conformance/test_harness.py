"""The parts of the harness on which many cases rely, against the real node."""

from unittest import SkipTest

import attrs

from tests.tiers import thorough
from txvbcast.conformance.case import ConformanceCase
from txvbcast.conformance.inbox import AtLeast
from txvbcast.conformance.loop import Violation
from txvbcast.conformance.raw import raw_body, raw_datagram, raw_frame
from txvbcast.wire import messages as m
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.datagram import encode_datagram


@thorough
class HarnessTests(ConformanceCase):
    def test_simulated_master_keeps_the_node_through_a_restart_and_a_change_of_master(self) -> None:
        cluster = self.start_follower()
        cluster.master.replicate()
        cluster.restart()
        cluster.wait_normal()
        self.assertEqual(cluster.master.log.table.rows[3].incarnation, cluster.hello.incarnation)
        cluster[2].take_over()
        cluster.master.append()
        cluster.wait_normal()
        self.assertEqual(cluster.client().put("key", b"value", m.Mode.THREE_PHASE).seq, cluster[2].log.last)

    def test_simulated_followers_track_the_log_of_the_node_over_tls(self) -> None:
        cluster = self.start_master(node_id=2, tls=True)
        absent, client = cluster[3], cluster.client()
        absent.announce()
        absent.expect(m.Confirmed)
        absent.crash()
        client.put("key", b"value", m.Mode.TWO_PHASE)
        absent.wake()
        absent.connect()
        absent.resume()
        cluster.wait_until("the member to be normal", lambda: absent.standing is m.Standing.NORMAL)
        log = absent.log
        absent.expect(m.Heartbeat, committed=log.last, table_digest=log.table.digest, chain=log.hash_at(log.last))
        self.assertEqual(client.get("key", linearizable=True).value, b"value")

    def test_unmet_expectations_fail_and_an_expected_exit_does_not(self) -> None:
        cluster = self.start_follower()
        master = cluster.master
        self.assertRaises(Violation, master.expect, m.Stored, seq=AtLeast(99), timeout_s=0.05)
        self.assertRaises(TypeError, master.expect_none, m.Stored, sequence=1)
        master.replicate()
        self.assertRaises(Violation, master.expect_none, (m.Stored, m.HeartbeatReply))
        connection = cluster[2].link
        connection.send(raw_frame(m.StillThere(False), checksum=0))
        self.assertIn("closed", str(self.assertRaises(Violation, connection.expect, m.StillThere)))
        cluster.node.freeze()
        cluster.node.thaw()
        cluster.node.terminate()
        self.assertEqual(cluster.node.expect_exit(), 0)

    def test_features_that_are_optional_for_a_follower_skip_the_case(self) -> None:
        self.target = attrs.evolve(self.target, profile="follower")
        self.assertRaises(SkipTest, self.start_master)
        self.assertRaises(SkipTest, self.start_node, tls=True)
        self.assertRaises(SkipTest, self.start_node, node_id=2)
        self.assertRaises(SkipTest, self.start_node().client)

    def test_raw_encodings_are_valid_by_default(self) -> None:
        message = m.Inactive(1, 1, 1, 1, "freeze", 1000, 0, 0)
        self.assertEqual(raw_frame(message, body=raw_body(message)), encode_frame(message))
        self.assertEqual(raw_datagram(message, 1, "id"), encode_datagram(1, "id", message))
