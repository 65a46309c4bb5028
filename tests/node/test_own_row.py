"""Tests that a node's own row in its status shows what the node knows, and not what its outdated log says."""

from twisted.trial import unittest

from tests.simulation.machines.impairments import Machines
from tests.simulation.world import World
from txvbcast.api.dashboard.timeline import state_of
from txvbcast.cli.output.status_text import master_of, standing
from txvbcast.core.base.absence_policy import Policy
from txvbcast.core.base.notice import Notice
from txvbcast.core.base.states import OwnState
from txvbcast.wire.messages import Standing, StandingEntry
from txvbcast.wire.status import MemberStatus


def freeze(holdable: bool) -> Notice:
    policy = Policy(copying=False, during_copies=False, stalled_disk=False)
    return Notice("freeze", {}, "operator", holdable, expected_s=10.0, policy=policy)


class OwnRowTests(unittest.SynchronousTestCase):
    """Node 3 of three simulated nodes."""

    def setUp(self) -> None:
        self.world = World(1, 3)
        self.settle()

    def settle(self) -> None:
        self.world.run_until(lambda: self.world.quiet() and self.world.master() == 1, 30.0, "settled", every_s=0.05)

    def row(self, asked: int = 3) -> MemberStatus:
        return self.world.nodes[asked].driver.status()["members"][2]

    def wait_for(self, state: OwnState) -> None:
        self.world.run_until(lambda: self.world.nodes[3].driver.view.state is state, 5.0, state.value, every_s=0.0001)

    def write(self) -> None:
        for number in range(20):
            self.world.submit(1, b"k=%d" % number)
            self.world.run(0.05)

    def test_restarted_node_is_catching_up_until_it_has_the_missed_entries(self) -> None:
        self.world.crash(3)
        self.write()
        self.world.network.slow_s.update({(1, 3): 0.05, (2, 3): 0.05})
        self.world.restart(3)
        driver, missed = self.world.nodes[3].driver, self.world.nodes[1].driver.view.committed
        shown = set()

        def is_normal() -> bool:
            status, row = driver.status(), self.row()
            shown.add((row["standing"], standing(row, master_of(status)), state_of(row), row["queue_entries"]))
            return row["standing"] == "normal"

        self.world.run_until(is_normal, 10.0, "normal")
        self.assertGreaterEqual(driver.applied, missed)
        catching_up = "catching_up", "catching up", "catching_up", None
        self.assertEqual(shown, {catching_up, ("normal", "normal", "normal", 0)})

    def test_returning_node_shows_no_absence_although_its_log_still_has_one(self) -> None:
        absences = self.world.nodes[3].driver.absences
        absence = absences.hold(freeze(holdable=True))
        self.world.run_until(lambda: self.row(1)["standing"] == "inactive" and absence.change_id != 0, 5.0, "absent")
        self.world.run(0.5)
        self.assertEqual((self.row()["standing"], self.row()["kind"]), ("inactive", "freeze"))
        self.world.network.isolate(3)
        absences.end(absence.change_id)
        self.wait_for(OwnState.RETURNING)
        row = self.row()
        self.assertEqual((row["standing"], row["kind"], row["remaining_ms"]), ("catching_up", None, None))

    def test_fault_is_not_shown_after_it_has_ended(self) -> None:
        machines = Machines(self.world)
        machines.change(3, disk_hangs=True)
        for _ in range(3):
            self.write()
        self.assertEqual((self.row()["standing"], self.row()["fault"]), ("inactive", "disk"))
        self.world.network.isolate(3)
        machines.change(3, disk_hangs=False, links="isolated")
        self.wait_for(OwnState.RETURNING)
        row = self.row()
        self.assertEqual((row["standing"], row["fault"], row["unplanned"]), ("catching_up", None, False))

    def test_absent_node_is_inactive_although_it_replays_an_entry_that_lists_it_as_normal(self) -> None:
        """A new disk reads the entries about its predecessor, whose incarnations are higher than its own."""
        driver = self.world.nodes[3].driver
        driver.absences.hold(freeze(holdable=False))
        self.wait_for(OwnState.INACTIVE)
        driver.replica.peers[3].on_entry(StandingEntry(3, Standing.NORMAL, True, 99, 0), 0.0)
        self.assertEqual((self.row()["standing"], self.row()["kind"]), ("inactive", None))

    def test_leaving_node_is_inactive_from_its_announcement(self) -> None:
        """Clients resign their leadership when the row says so, which must not wait for the handover."""
        driver = self.world.nodes[1].driver
        driver.absences.hold(freeze(holdable=False))
        self.world.run_until(lambda: driver.view.is_away, 5.0, "leaving", every_s=0.0001)
        self.assertEqual((driver.view.state, driver.status()["members"][0]["standing"]), (OwnState.LEAVING, "inactive"))
