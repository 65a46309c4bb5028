"""An announced absence in which the node's process ends: real processes, and the database on the disk."""

from __future__ import annotations

import contextlib
from typing import Any

from tests.cluster.running import ClusterCase
from txvbcast.core.restarts import BEGUN
from txvbcast.store import absence_history, database_open


class Restarted(ClusterCase):
    """Node 3 says that its machine is rebooted."""

    def past(self) -> list[dict[str, Any]]:
        """The absences that node 3 remembers."""
        return self.cluster[3].api.get("/v1/inactive/history").field("absences", list)

    def is_noted(self) -> bool:
        """Whether node 3 has on its disk that an absence has begun: that goes with the next entry."""
        connection, _ = database_open.open_for_reading(self.cluster[3].data_dir)
        with contextlib.closing(connection):
            found, _ = absence_history.read(connection)
        return bool(found) and found[-1].outcome == BEGUN

    def reboot(self, is_killed: bool) -> None:
        """The whole of it, without a word at the end."""
        node = self.cluster[3]
        answer = node.api.send("POST", "/v1/inactive", body={"kind": "reboot"})
        self.assertTrue(answer.field("confirmed", bool), answer.to_json())
        if is_killed:
            self.wait_until("it is noted", self.is_noted)
            node.kill()
        else:
            node.stop()
        self.restart(3)
        self.wait_home()

    def test_recorded(self) -> None:
        """Whether it was stopped or killed; once, also after more restarts."""
        self.start()
        for number, is_killed in enumerate((False, True)):
            self.reboot(is_killed)
            self.cluster[3].stop()
            self.restart(3)
            self.wait_home()
            past = self.past()
            self.assertEqual(len(past), number + 1, past)
            told = {name: past[-1][name] for name in ("kind", "source", "outcome", "confirmed", "announced_ms")}
            expected = {"kind": "reboot", "source": "operator", "outcome": "done", "confirmed": True}
            self.assertEqual(told, {**expected, "announced_ms": 120_000})
            self.assertGreater(past[-1]["actual_ms"], 0)
