"""Back up and roll back a real QEMU guest that runs the Debian package and the real guest agent."""

from tests.cluster import debian_guest
from tests.cluster.guest_case import GuestCase
from tests.cluster.guest_rollback import WRITES
from tests.tiers import sensitive, thorough


@thorough
@sensitive
class GuestBackupTests(GuestCase):
    def test_backup_is_one_announced_absence_and_a_rollback_loses_no_write(self) -> None:
        observed = self.observe("tests.cluster.guest_rollback")

        self.assertEqual(observed["failures"], [])
        self.assertEqual(observed["frozen"], 1)
        self.assertNotIn(0, observed["written_during_stop"])
        self.assertEqual(observed["standings_during_stop"], ["inactive", "normal", "normal"])
        self.assertEqual(observed["leases"], [200, 200])
        standings = [each for each in observed["events"] if each.startswith("node_")]
        self.assertEqual(standings, ["node_inactive", "node_catching_up", "node_normal"])
        (absence,) = observed["history"]["absences"]
        self.assertEqual((absence["source"], absence["confirmed"], absence["outcome"]), ("freeze-hook", True, "done"))
        pauses = observed["history"]["pauses"]
        self.assertEqual(pauses["announced"], 1)
        self.assertEqual([each for each in pauses["unannounced"] if each >= absence["began"]], [])
        (backups,) = [each for each in observed["platform"]["pauses"] if each["pause"] == "backups"]
        self.assertEqual((backups["announced"], backups["last"]), ("yes", absence["began"]))
        self.assertEqual(observed["uuid"], debian_guest.UUID)
        self.assertEqual((observed["evidence_before"], backups["evidence"]), ("installed and tested", "seen working"))

        rollback = observed["rollback"]
        self.assertEqual(rollback["voters_in_snapshot"], [1, 2, 3])
        self.assertIn(rollback["first_read"], ("new", None))
        self.assertEqual(rollback["lost"], [])
        self.assertEqual(rollback["last_read"], "new")

        for name, reverts, generations in ("new_generation", 2, 3), ("same_generation", 1, 1):
            follower = observed[name]
            self.assertEqual(len(set(follower["generations"])), generations, follower)
            self.assertEqual(len(set(follower["disks"])), 1 + reverts, follower)
            self.assertEqual((follower["locks"], follower["holder"]), ([None] * reverts, "another holder"), name)
            self.assertEqual(follower["written"], [WRITES] * (1 + reverts), name)
            self.assertEqual(follower["wrong"], [], name)

        self.assertIs(observed["platform"]["vm_generation"]["visible"], True)
        kept = observed["no_revert"]
        self.assertEqual(kept["identities"], kept["identities"][:1] * 3)
        self.assertEqual((kept["vm_generation"]["sources"], kept["failed_reads"]), ([debian_guest.GENERATION_FILE], 0))
