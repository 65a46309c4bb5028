"""With a watcher on each host, a master in a real guest gets through every planned pause, and a fault is no worse."""

from tests.guest.domain import OPERATIONS, PAUSE_S
from tests.guest.lab import SILENT, WATCHED
from tests.guest.lab_case import TOLERANCE_S, LabCase
from tests.tiers import exclusive, thorough


@thorough
@exclusive
class PauseTests(LabCase):
    def test_watcher_prevents_harm_from_planned_pauses_and_delays_no_failover_after_a_full_disk(self) -> None:
        trials = [f"{WATCHED}:{operation}" for operation in (*OPERATIONS, "full_disk")]
        *watched, full, silent_full, control = self.run_trials(*trials, f"{SILENT}:full_disk", f"{SILENT}:suspend")

        for each in watched:
            details = "\n".join([f"{each['operation']}, with logs in {self.directory}:", *each["timeline"]])
            self.assertTrue(each["announced"], f"nothing was announced during {details}")
            self.assertEqual((each["failed_writes"], each["lost_writes"]), (0, 0), f"writes suffered during {details}")
            self.assertFalse(each["was_marked_failed"], f"the member was marked failed during {details}")
            self.assertFalse(each["was_lease_lost"], f"the lease was lost during {details}")
        # The control shows that the lab detects the harm that the watcher prevents.
        self.assertTrue(control["was_marked_failed"] and control["was_lease_lost"], control)
        self.assertEqual(control["lost_writes"], 0)

        self.assertEqual((full["lost_writes"], silent_full["lost_writes"]), (0, 0))
        self.assertEqual((full["announced"], full["was_marked_failed"]), ([], True), full)
        limit_s = silent_full["failover_s"] + TOLERANCE_S
        self.assertLessEqual(full["failover_s"], limit_s, (full, silent_full))
        # The lease has survived an announced suspension of PAUSE_S, so announcing the fault would exceed the limit.
        self.assertGreater(PAUSE_S, limit_s)
