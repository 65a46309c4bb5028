"""An announced absence during which the node's process exits is recorded in its absence history."""

import contextlib
from typing import Any

from tests.cluster.running import ClusterCase
from tests.tiers import extended
from txvbcast.core.absences.restarts import BEGUN
from txvbcast.store import absence_history, database_open


@extended
class RebootTests(ClusterCase):
    def past(self) -> list[dict[str, Any]]:
        """Return the absence history of node 3."""
        return self.cluster[3].api.get("/v1/inactive/history").field("absences", list)

    def is_stored(self) -> bool:
        """Return whether node 3 has stored the start of the absence, which is written with the next entry."""
        connection, _ = database_open.open_for_reading(self.cluster[3].data_dir)
        with contextlib.closing(connection):
            found, _ = absence_history.read(connection)
        return bool(found) and found[-1].outcome == BEGUN

    def reboot(self, is_killed: bool) -> None:
        """Announce a reboot of node 3 and restart it, without ending the absence explicitly."""
        node = self.cluster[3]
        answer = node.api.send("POST", "/v1/inactive", body={"kind": "reboot"})
        self.assertTrue(answer.field("confirmed", bool), answer.to_json())
        if is_killed:
            self.wait_until("the absence is stored", self.is_stored)
            node.kill()
        else:
            node.stop()
        self.restart(3)
        self.wait_home()

    def test_reboot_is_recorded_once_whether_the_node_was_stopped_or_killed(self) -> None:
        self.start()
        for number, is_killed in enumerate((False, True)):
            self.reboot(is_killed)
            self.cluster[3].stop()
            self.restart(3)
            self.wait_home()
            past = self.past()
            self.assertEqual(len(past), number + 1, past)
            recorded = {name: past[-1][name] for name in ("kind", "source", "outcome", "confirmed", "announced_ms")}
            expected = {"kind": "reboot", "source": "operator", "outcome": "done", "confirmed": True}
            self.assertEqual(recorded, {**expected, "announced_ms": 120_000})
            self.assertGreater(past[-1]["actual_ms"], 0)
