"""``vbcast platform`` reports whether the VM generation is visible, and its set-up makes it so, in a fake root."""

import json
import shutil

from tests.cli.test_platform import PlatformCase, install_logind, make_qemu_guest
from txvbcast.admin_client.status_fields import complete
from txvbcast.cli.platform.vm_generation import of_status
from txvbcast.config.file import load
from txvbcast.runtime.machine_id import QEMU_FILE

UNIT_LINK = "/etc/systemd/system/basic.target.wants/txvbcast-vm-generation.service"


class VmGenerationTests(PlatformCase):
    def setUp(self) -> None:
        super().setUp()
        make_qemu_guest(self.machine)
        self.machine.write(QEMU_FILE, "id", 0o400)

    def test_plain_setup_leaves_access_to_the_nodes_unit(self) -> None:
        self.set_up()
        self.assertFalse(self.machine.has(UNIT_LINK))
        self.assertIn("VM generation: unknown; start the node", self.vbcast("platform"))

    def test_container_that_has_the_file_may_see_the_generation(self) -> None:
        self.machine.write("/.dockerenv", "", 0o644)
        self.assertIn("VM generation: unknown; start the node", self.vbcast("platform"))

    def test_remedy_depends_on_whether_the_vm_has_the_device(self) -> None:
        status = complete({"adapters": [{"adapter": "pause", "generation_sources": []}]})
        self.assertIn("setup --vm-generation", of_status(self.machine, status).remedy)
        self.machine.path(QEMU_FILE).unlink()
        self.assertIn("give this VM a generation ID", of_status(self.machine, status).remedy)

    def test_kubevirt_guest_is_not_advised_to_get_a_generation_id(self) -> None:
        status = complete({"adapters": [{"adapter": "pause", "generation_sources": []}]})
        self.machine.write("/sys/class/dmi/id/sys_vendor", "KubeVirt\n", 0o644)
        self.assertIn("setup --vm-generation", of_status(self.machine, status).remedy)  # a sidecar has added one
        self.machine.path(QEMU_FILE).unlink()
        self.assertRegex(of_status(self.machine, status).remedy, "^run 'vbcast new-disk'")
        shutil.rmtree(self.machine.path("/sys/firmware"))  # the kernel module is not loaded
        self.assertRegex(of_status(self.machine, status).remedy, "^run 'vbcast new-disk'")

    def test_option_can_be_previewed_repeated_and_undone(self) -> None:
        install_logind(self.machine)
        before = self.files()
        planned = self.set_up("--vm-generation", "--dry-run")
        self.assertEqual(self.files(), before)
        self.assertEqual(self.set_up("--vm-generation"), planned)
        self.assertEqual(self.machine.path(QEMU_FILE).stat().st_mode & 0o777, 0o444)
        self.assertIn(f"chmod 0444 {QEMU_FILE}", self.machine.read(UNIT_LINK))
        self.assertIsNone(json.loads(self.vbcast("platform", "--json"))["vm_generation"]["visible"])
        self.assertEqual(self.set_up("--vm-generation") + self.set_up(), [])
        self.set_up("--undo")
        self.assertEqual(self.machine.path(QEMU_FILE).stat().st_mode & 0o777, 0o444)  # the node still needs it
        self.machine.path(QEMU_FILE).chmod(0o400)
        self.assertEqual((self.files(), self.machine.has(UNIT_LINK)), (before, False))

    def test_undo_removes_the_file_that_an_earlier_release_has_added(self) -> None:
        base, mark = self.config.read_text(), "  # added by 'vbcast platform setup --vm-generation'\n"
        for head, added, tail in (
            ("\n- plugin: pause\n", f"  options: {{generation_files: [{QEMU_FILE}]}}{mark}", ""),
            ("\n- plugin: pause\n  options:\n    generation_files:\n", f"    - {QEMU_FILE}{mark}", "    - /mine\n"),
            (" [{plugin: pause, options: {", f"generation_files: [{QEMU_FILE}],{mark}  ", "}}]\n"),
        ):
            self.config.write_text(f"{base}adapters:{head}{added}{tail}")
            self.assertIn(QEMU_FILE, load(self.config).adapters[0].options["generation_files"])
            self.set_up("--undo")
            self.assertEqual(self.config.read_text(), f"{base}adapters:{head}{tail}")

    def test_vm_without_the_device_is_left_unchanged(self) -> None:
        self.machine.path(QEMU_FILE).unlink()
        before = self.files()
        self.assertIn("has no VM generation ID", self.vbcast("platform", "setup", "--vm-generation", code=1))
        self.assertEqual(self.files(), before)

    def test_only_a_source_that_the_node_reads_counts(self) -> None:
        cases = ([QEMU_FILE], True), ([], False), (["/var/lib/cloud/data/instance-id"], False), (None, None)
        for sources, visible in cases:
            status = complete({"adapters": [{"adapter": "pause", "where": QEMU_FILE, "generation_sources": sources}]})
            self.assertIs(of_status(self.machine, status).visible, visible)
