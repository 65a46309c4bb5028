"""A node's memory use while it catches up does not grow with the amount of data that it missed."""

import base64
import os

from tests.cluster.closed_loop import ClosedLoopCase
from tests.tiers import thorough
from txvbcast.deploy.local_cluster import LocalNode

#: Half of the missed data must exceed the fixed buffers of a catch-up. A slow disk fills the stream's window of 8 MiB,
#: and writing that window copies it twice, so the node then needs about 35 MiB.
MISSED = 512
VALUE_BYTES = 1 << 18


def peak_bytes(node: LocalNode) -> int:
    """Return the peak resident memory of a node's process."""
    with open(f"/proc/{node.pid}/status", encoding="ascii") as lines:
        (peak,) = (int(line.split()[1]) for line in lines if line.startswith("VmHWM:"))
    return peak * 1024


@thorough
class LongAbsenceTests(ClosedLoopCase):
    """Three nodes, one of which misses 128 MiB."""

    def test_catch_up_from_a_new_master_and_replay_use_little_memory(self) -> None:
        for each in self.make().nodes.values():  # a snapshot would shorten the transfer and the replay
            each.config.write_text(each.config.read_text() + "snapshot_every: 1GiB\n")
        self.run_cluster()
        node = self.cluster[3]
        before = peak_bytes(node)
        node.stop()
        self.fill_the_log()
        self.cluster[1].api.send("POST", "/v1/master", body={"to": 2})
        self.wait_until("node 2 is master", lambda: self.cluster.master() == 2)
        self.restart(3)
        self.wait_until("node 3 is back", self.cluster.settled)
        self.assertEqual(self.events(3, "master_changed")[0]["node_id"], 2)
        self.assertLess(peak_bytes(node) - before, MISSED * VALUE_BYTES / 2)
        node.stop()  # replaying a long log at startup must stay within the same limit
        self.restart(3)
        self.wait_until("node 3 is back again", self.cluster.settled)
        self.assertLess(peak_bytes(node) - before, MISSED * VALUE_BYTES / 2)

    def fill_the_log(self) -> None:
        """Grow the log with invalid payloads. Real puts would also grow the key history."""
        for _ in range(MISSED):
            payload = base64.b64encode(b"\xc1" + os.urandom(VALUE_BYTES)).decode()  # not a valid key-value operation
            self.cluster[1].api.send("POST", "/v1/tx", body={"rm": "kv", "payload_b64": payload}, wait_s=10.0)
