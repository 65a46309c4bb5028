"""With a watcher on each host, a master in a real guest gets through every pause that libvirt causes."""

from __future__ import annotations

from pathlib import Path

from twisted.trial import unittest

from tests.guest.domain import OPERATIONS
from tests.guest.lab import SILENT, WATCHED
from tests.guest.launch import lack, run_lab
from tests.tiers import exclusive, thorough


@thorough
@exclusive
class PauseTests(unittest.SynchronousTestCase):
    def test_watched_pauses_fail_no_write_and_keep_the_member_and_its_lease(self) -> None:
        if why := lack():
            raise unittest.SkipTest(why)
        directory = Path(self.mktemp()).absolute()
        directory.mkdir()
        trials = [*(f"{WATCHED}:{operation}" for operation in OPERATIONS), f"{SILENT}:suspend"]
        with (directory / "lab.log").open("w") as output:
            status, results = run_lab(directory, trials, output)
        self.assertEqual(status, 0, (directory / "lab.log").read_text())

        *watched, control = results
        self.assertEqual([each["operation"] for each in watched], list(OPERATIONS))
        for each in watched:
            details = "\n".join([f"{each['operation']}, with logs in {directory}:", *each["timeline"]])
            self.assertTrue(each["announced"], f"nothing was announced during {details}")
            self.assertEqual((each["failed_writes"], each["lost_writes"]), (0, 0), f"writes suffered during {details}")
            self.assertFalse(each["was_marked_failed"], f"the member was marked failed during {details}")
            self.assertFalse(each["was_lease_lost"], f"the lease was lost during {details}")
        # The control shows that the lab detects the harm that the watcher prevents.
        self.assertTrue(control["was_marked_failed"] and control["was_lease_lost"], control)
        self.assertEqual(control["lost_writes"], 0)
