"""Each sign of a rollback, on its own, keeps a real guest from outvoting acknowledged writes (``rollback.py``)."""

from typing import Any

from tests.guest.lab import SILENT, WATCHED
from tests.guest.lab_case import LabCase
from tests.guest.rollback import WRITES
from tests.tiers import exclusive, thorough
from txvbcast.runtime.machine_id import QEMU_FILE


@thorough
@exclusive
class RollbackTests(LabCase):
    def assert_saved_by(self, result: dict[str, Any], sign: str) -> None:
        self.assertEqual(result["lost_writes"], 0, result)
        self.assertIn(sign, next(iter(result["evidence"]), ""), result)

    def test_revert_loses_no_write_if_it_is_reported_or_changes_the_vm_generation(self) -> None:
        trials = f"{WATCHED}:revert", f"{SILENT}:revert", f"{SILENT}:revert_with_genid"
        reported, control, with_genid = self.run_trials(*trials)

        self.assert_saved_by(reported, "user watcher reported a revert of its VM")
        self.assert_saved_by(with_genid, f"the content of {QEMU_FILE} changed")
        self.assertEqual(control["lost_writes"], WRITES, control)

    def test_restored_disk_loses_no_write_if_its_vm_snapshot_was_quiesced(self) -> None:
        quiesced, control = self.run_trials(f"{SILENT}:restore_quiesced", f"{SILENT}:restore")

        self.assert_saved_by(quiesced, "its log ends within an absence for a VM snapshot")
        self.assertEqual(control["lost_writes"], WRITES, control)
