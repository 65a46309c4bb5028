"""Tests of ``vbcast platform`` and its set-up, on a fake ``/sys`` and ``/etc``. No node runs."""

import contextlib
import io
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

from twisted.trial import unittest

from tests.tiers import extended
from txvbcast.admin_client.status_fields import complete
from txvbcast.cli.absences.installation import own_program, owner_of
from txvbcast.cli.main import main
from txvbcast.cli.platform import coverage, guest_agents, setup
from txvbcast.cli.platform.adapter_list import with_adapters, without_added
from txvbcast.cli.platform.coverage import AdapterView, Coverage, report
from txvbcast.cli.platform.guest_agents import RUN_SETUP
from txvbcast.cli.platform.hook_script import HookScript
from txvbcast.cli.platform.machine import AGENT_PORT, ROOT_VARIABLE, Machine, Platform
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.errors import ConfigError

CONF, SCRIPT = "/etc/qemu/qemu-ga.conf", "/etc/qemu/fsfreeze-hook.d/txvbcast"
DISPATCHER = """\
#!/bin/sh
FSFREEZE_D=$(dirname -- "$0")/fsfreeze-hook.d
for each in "$FSFREEZE_D"/*; do "$each" "$@"; done
"""
#: The script of 0.13.0.
SILENT_SCRIPT = """\
#!/bin/sh
# Written by 'vbcast platform setup'. Remove it only with 'vbcast platform setup --undo':
# the QEMU guest agent fails every backup if its configured hook is missing.
case "$1" in
    freeze | thaw | freezeFail) [ -x {program} ] && {program} hook "$1" ;;
    check) {program} hook "$@" ;;
esac
exit 0
"""


def put(machine: Machine, name: str, text: str = "") -> None:
    """Create an executable file."""
    machine.write(name, text, 0o755)


def make_qemu_guest(machine: Machine) -> None:
    """Install the guest agent as Debian does: with a dispatcher that is not enabled."""
    put(machine, "/sys/class/dmi/id/sys_vendor", "QEMU\n")
    put(machine, "/usr/sbin/qemu-ga")
    put(machine, AGENT_PORT)
    put(machine, "/etc/qemu/fsfreeze-hook", DISPATCHER)


def install_logind(machine: Machine) -> None:
    for name in ("/lib/systemd/systemd-logind", "/usr/bin/dbus-daemon", "/usr/lib/polkit-1/polkitd"):
        put(machine, name)


class PlatformCase(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.mktemp()).resolve()
        self.machine = Machine(self.directory / "root")
        self.machine.root.mkdir(parents=True)
        self.port, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        (self.config,) = write_cluster(self.directory / "home", 1, ["127.0.0.1"], self.port, "test", insecure=True)
        shutil.rmtree(load(self.config).data_dir)  # its owner, who runs these tests, would count as the node's user
        variables = {
            ROOT_VARIABLE: str(self.machine.root),
            "VBCAST_HOME": str(self.config.parent),
            "VBCAST_NODE": f"127.0.0.1:{self.port + 12}",
        }
        self.enterContext(mock.patch.dict(os.environ, variables))
        self.patch(coverage, "find_spec", lambda name: name)
        for module in (setup, guest_agents):  # any user may own this checkout
            self.patch(module, "owner_of", lambda program: 0)

    def vbcast(self, *words: str, code: int = 0) -> str:
        out = io.StringIO()
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err := io.StringIO()):
            self.assertEqual(main(words), code, err.getvalue())
        return err.getvalue() if code else out.getvalue()

    def set_up(self, *words: str) -> list[str]:
        return json.loads(self.vbcast("--json", "platform", "setup", *words))["changes"]

    def files(self) -> dict[Path, tuple[bytes, int]]:
        return {each: (each.read_bytes(), each.stat().st_mode) for each in self.directory.rglob("*") if each.is_file()}

    def pauses(self, *adapters: AdapterView, absences: Any = ()) -> dict[str, Coverage]:
        return {each.pause: each for each in report(self.machine, adapters, absences).pauses}

    def assert_backups_need(self, remedy: str) -> None:
        self.assertEqual(self.pauses()["backups"].announced, "no")
        self.assertIn(remedy, self.pauses()["backups"].remedy)


class ReportTests(PlatformCase):
    def test_platform_is_detected_from_local_files(self) -> None:
        dmi = "/sys/class/dmi/id/"
        hyperv = {f"{dmi}sys_vendor": "Microsoft Corporation", f"{dmi}product_name": "Virtual Machine"}
        cases = {
            Platform.NONE: {f"{dmi}sys_vendor": "Dell Inc."},
            Platform.OTHER: {"/proc/cpuinfo": "flags\t\t: fpu hypervisor sse"},
            Platform.QEMU: {f"{dmi}sys_vendor": "Hetzner", AGENT_PORT: ""},
            Platform.PROXMOX: {f"{dmi}sys_vendor": "QEMU", f"{dmi}bios_vendor": "Proxmox distribution of EDK II"},
            Platform.OPENSTACK: {f"{dmi}product_name": "OpenStack Nova"},
            Platform.KUBEVIRT: {f"{dmi}sys_vendor": "KubeVirt"},
            Platform.VMWARE: {f"{dmi}sys_vendor": "VMware, Inc."},
            Platform.HYPERV: hyperv,
            Platform.AZURE: {**hyperv, f"{dmi}chassis_asset_tag": "7783-7084-3265-9085-8269-3286-77"},
            Platform.GCE: {f"{dmi}product_name": "Google Compute Engine"},
            Platform.AWS: {f"{dmi}sys_vendor": "Xen", f"{dmi}bios_version": "4.11.amazon"},
            Platform.XEN: {"/sys/hypervisor/type": "xen"},
            Platform.CONTAINER: {f"{dmi}sys_vendor": "QEMU", "/.dockerenv": ""},
        }
        self.assertEqual(set(cases), set(Platform))
        for platform, files in cases.items():
            machine = Machine(self.directory / platform.name)
            for name, text in files.items():
                machine.write(name, f"{text}\n")
            self.assertEqual(machine.platform(), platform)
            self.assertIn(platform.value, report(machine, []).brief)

    def test_unprepared_guest_is_told_what_to_do(self) -> None:
        make_qemu_guest(self.machine)
        out = self.vbcast("platform")
        self.assertRegex(out, r"(?s)^Platform: QEMU.*backups +no +unknown")
        self.assertIn(f"For backups, snapshots: {RUN_SETUP}", out)
        self.assertIn("For migrations: on Proxmox VE, run 'vbcast watch proxmox'", out)
        self.assertRegex(" ".join(out.split()), "run 'vbcast watch libvirt' on each hypervisor .* may be invisible")

    def test_libvirt_adapter_counts_only_for_what_it_sees_of_this_node(self) -> None:
        put(self.machine, "/sys/class/dmi/id/sys_vendor", "QEMU\n")
        text = self.config.read_text()
        for options, expected in [
            ("{members: [web1=node1]}", ["no", "best effort"]),
            ("{members: [web1=node1], domains: [web9]}", ["no", "best effort"]),
            ("{members: [web2=node2], domains: []}", ["no", "no"]),
            ("{}", ["best effort", "best effort"]),
        ]:
            self.config.write_text(f"{text}adapters: [{{plugin: libvirt, options: {options}}}]\n")
            found = json.loads(self.vbcast("platform", "--json"))["pauses"]
            self.assertEqual([each["announced"] for each in found[1:3]], expected, options)

    def test_running_adapter_in_own_guest_counts_only_for_migrations(self) -> None:
        make_qemu_guest(self.machine)
        adapter = {"adapter": "libvirt-2", "kinds": ["snapshot", "migrate_out"], "own_kinds": ["migrate_out"]}
        found = self.pauses(*coverage.running_adapters(complete({"adapters": [adapter]})))
        self.assertEqual((found["snapshots"].by, found["migrations"].by), ("", "the libvirt adapter"))

    def test_watcher_counts_for_the_pauses_that_this_node_has_seen_it_announce(self) -> None:
        make_qemu_guest(self.machine)
        for watcher in ("libvirt-watcher host1", "proxmox-watcher", "vcenter-watcher", "kubevirt-watcher"):
            source = f"node 2: {watcher} migrate_out [hypervisor]"
            found = self.pauses(absences=[{"kind": "migrate_out", "source": source, "began": 1.0, "outcome": "done"}])
            self.assertEqual(
                (found["snapshots"].announced, found["migrations"].verdict), ("no", "best effort (seen working)")
            )

    def test_adapter_counts_only_for_its_kinds_and_while_it_is_connected(self) -> None:
        make_qemu_guest(self.machine)
        found = self.pauses(AdapterView("proxmox", ["migrate_out"]), AdapterView("logind", problem="access denied"))
        self.assertEqual([each.announced for each in found.values()], ["no", "no", "best effort", "no"])
        self.assertEqual(found["reboots"].remedy, "repair the logind adapter: access denied")

    def test_latest_announcement_of_each_pause_is_shown(self) -> None:
        absences = [
            {"kind": "snapshot", "source": "freeze-hook", "began": 1.0, "outcome": "done"},
            {"kind": "snapshot", "source": "operator", "began": 2.0, "outcome": "done"},
            {"kind": "freeze", "source": "azure", "began": 3.0, "outcome": "done"},
            {"kind": "reboot", "source": "logind", "began": 4.0, "outcome": "cancelled"},
        ]
        self.assertEqual([each.last for each in self.pauses(absences=absences).values()], [1.0, 2.0, 3.0, None])

    def test_script_of_a_cloud_backup_counts_if_it_calls_the_hook(self) -> None:
        put(self.machine, "/sys/class/dmi/id/product_name", "Google Compute Engine\n")
        put(self.machine, "/etc/google/snapshots/pre.sh", "#!/bin/sh\n# vbcast hook freeze\n")
        self.assert_backups_need("have the backup software run")
        put(self.machine, "/etc/google/snapshots/pre.sh", "#!/bin/sh\nvbcast hook freeze || true\n")
        self.assertEqual(self.pauses()["backups"].announced, "yes")


class SetupTests(PlatformCase):
    def setUp(self) -> None:
        super().setUp()
        make_qemu_guest(self.machine)

    def test_setup_can_be_previewed_repeated_and_undone(self) -> None:
        install_logind(self.machine)
        put(self.machine, CONF, "[general]\nverbose=true\n")
        before = self.files()
        planned = self.set_up("--dry-run")
        self.assertEqual((len(planned), self.files()), (3, before))
        self.assertEqual(self.set_up(), planned)
        self.assertEqual([each.plugin for each in load(self.config).adapters], ["logind"])
        found = json.loads(self.vbcast("platform", "--json"))["pauses"]
        self.assertEqual([each["announced"] for each in found], ["yes", "partly", "no", "yes"])
        self.assertIn("Nothing to change.", self.vbcast("platform", "setup"))
        self.assertEqual(len(self.set_up("--undo")), 3)
        self.assertEqual((self.set_up("--undo"), self.files()), ([], before))

    def test_options_before_the_subcommand_apply_to_it(self) -> None:
        other = Machine(self.directory / "other")
        make_qemu_guest(other)
        self.assertTrue(json.loads(self.vbcast("platform", "--json", "--root", str(other.root), "setup"))["changes"])
        self.assertEqual((other.has(SCRIPT), self.machine.has(SCRIPT)), (True, False))

    def test_dormant_hooks_stay_dormant(self) -> None:
        put(self.machine, "/etc/qemu/fsfreeze-hook.d/mysql", "#!/bin/sh\n")
        self.set_up()
        self.assertEqual(self.machine.read(CONF).splitlines()[1:], ["[general]", f"fsfreeze-hook={SCRIPT}"])
        self.set_up("--undo")
        self.assertFalse(self.machine.has(CONF, SCRIPT))

    def test_enabled_dispatcher_only_gets_the_script(self) -> None:
        put(self.machine, "/etc/qemu-ga/fsfreeze-hook", DISPATCHER)
        put(self.machine, "/etc/sysconfig/qemu-ga", "FSFREEZE_HOOK_PATHNAME=/etc/qemu-ga/fsfreeze-hook\n")
        self.assertEqual(self.set_up(), ["write /etc/qemu-ga/fsfreeze-hook.d/txvbcast"])
        self.assertEqual(self.pauses()["backups"].announced, "yes")
        self.assertEqual(self.set_up("--undo"), ["remove /etc/qemu-ga/fsfreeze-hook.d/txvbcast"])

    def test_dispatcher_of_another_directory_is_kept_and_does_not_count(self) -> None:
        self.set_up()
        put(self.machine, CONF, "[general]\nfsfreeze-hook = /etc/qemu/fsfreeze-hook\n")
        self.assertEqual(self.pauses()["backups"].announced, "yes")
        custom = DISPATCHER.replace('$(dirname -- "$0")', "/opt")
        put(self.machine, "/etc/qemu/fsfreeze-hook", custom)
        self.assertEqual(self.set_up(), [])
        self.assert_backups_need("add this line")
        put(self.machine, "/etc/qemu/fsfreeze-hook", custom + self.pauses()["backups"].remedy.rpartition(": ")[2])
        self.assertEqual(self.pauses()["backups"].announced, "yes")

    def test_command_line_of_the_agent_overrides_its_configuration(self) -> None:
        self.set_up()
        put(self.machine, "/proc/1/cmdline", "init\0")
        self.assert_backups_need("start the service")
        put(self.machine, "/proc/7/cmdline", "/usr/sbin/qemu-ga\0-F/dev/null\0")
        self.assert_backups_need("/dev/null, is not a program")

    def test_foreign_script_of_the_same_name_is_neither_replaced_nor_activated(self) -> None:
        put(self.machine, SCRIPT, "#!/bin/sh\n")
        self.assertEqual((self.set_up(), self.set_up("--undo")), ([], []))
        self.assert_backups_need("someone else's hook")

    def test_agent_without_a_channel_does_not_count(self) -> None:
        self.machine.path(AGENT_PORT).unlink()
        self.set_up()
        self.assert_backups_need("enable the guest agent in the VM's settings")

    def test_agent_is_restarted_and_a_failure_restores_its_configuration(self) -> None:
        put(self.machine, "/proc/7/cmdline", "/usr/sbin/qemu-ga\0")
        put(self.machine, "/run/systemd/system/unit")
        self.patch(Machine, "is_live", True)
        os.environ["PATH"] = str(self.machine.path("/bin"))
        put(self.machine, "/bin/systemctl", '#!/bin/sh\necho "refused $*" >&2; exit 1\n')
        self.assertIn("refused restart qemu-guest-agent", self.vbcast("platform", "setup", code=1))
        self.assertFalse(self.machine.has(CONF))
        put(self.machine, "/bin/systemctl", "#!/bin/sh\n")
        self.assertIn("and restart qemu-guest-agent", self.vbcast("platform", "setup"))
        self.assertEqual(self.pauses()["backups"].announced, "yes")

    def test_configuration_keeps_any_encoding_that_the_node_accepts(self) -> None:
        put(self.machine, "/sys/class/dmi/id/sys_vendor", "VMware, Inc.\n")
        put(self.machine, "/usr/bin/vmtoolsd")
        text = self.config.read_text()
        for encoding in ("utf-8-sig", "utf-16"):
            self.config.write_text(text, encoding)
            self.set_up()
            self.assertIn("plugin: vmware", self.config.read_text(encoding))
            self.set_up("--undo")
            self.assertEqual(self.config.read_bytes(), text.encode(encoding))

    def test_vmware_gets_the_script_and_its_adapter(self) -> None:
        put(self.machine, "/sys/class/dmi/id/sys_vendor", "VMware, Inc.\n")
        self.assert_backups_need("install open-vm-tools")
        put(self.machine, "/usr/bin/vmtoolsd")
        expected = [f"add the adapter vmware to {self.config}", "write /etc/vmware-tools/backupScripts.d/txvbcast"]
        self.assertEqual(self.set_up(), expected)
        self.assertEqual(self.pauses()["backups"].announced, "yes")
        put(self.machine, "/etc/vmware-tools/tools.conf", "[vmbackup]\nexecScripts=false\n")
        self.assert_backups_need("execScripts")

    def test_create_names_the_platform_and_sets_it_up_only_with_the_option(self) -> None:
        words = ["create", "--host", "127.0.0.1", "--port", str(self.port + 10), "--home"]
        out = self.vbcast(*words, str(self.directory / "first"))
        self.assertRegex(out, "Platform: QEMU.*not announced: backups.*\nRun 'vbcast platform setup'")
        self.assertFalse(self.machine.has(CONF, SCRIPT))
        out = self.vbcast(*words, str(self.directory / "second"), "--setup-platform")
        self.assertRegex(out, f"(?s)Done: write {SCRIPT}.*; installed: backups;")

    def test_repeated_create_completes_the_setup_of_an_existing_node(self) -> None:
        words = ["create", "--json", "--if-missing", "--host", "127.0.0.1", "--port", str(self.port + 10)]
        words += ["--home", str(self.directory / "first")]
        self.vbcast(*words)
        changed = [json.loads(self.vbcast(*words, "--setup-platform"))["changed"] for _ in range(2)]
        self.assertEqual((changed, self.machine.has(SCRIPT)), ([True, False], True))

    def test_script_succeeds_if_the_program_fails_or_is_gone(self) -> None:
        program = self.machine.path("/opt/it's here/vbcast")
        put(self.machine, SCRIPT, HookScript(str(program), account=4242).text)
        put(self.machine, "/opt/it's here/vbcast", '#!/bin/sh\necho "$VBCAST_NODE_USER: $*"; exit 1\n')
        run = [self.machine.path(SCRIPT), "freezeFail"]
        self.assertEqual(subprocess.check_output(run, stderr=subprocess.DEVNULL), b"4242: hook freezeFail\n")
        program.unlink()
        self.assertEqual(subprocess.check_output(run, stderr=subprocess.DEVNULL), b"")
        self.assert_backups_need(RUN_SETUP)
        self.set_up()
        self.assertIn(str(Path(sys.executable).with_name("vbcast")), self.machine.read(SCRIPT))


class EvidenceTests(PlatformCase):
    def setUp(self) -> None:
        super().setUp()
        make_qemu_guest(self.machine)
        self.set_up()

    def backups(self, uid: int) -> Coverage:
        """Return the coverage if a user's node is said to run at an address where nothing listens."""
        return report(self.machine, [], nodes={f"127.0.0.1:{self.port + 12}": uid}).pauses[0]

    def test_source_is_only_installed_until_it_has_announced_itself(self) -> None:
        for hook, adapter, verdict in ("operator", "operator", "installed"), ("freeze-hook", "logind", "seen working"):
            past = [{"kind": "snapshot", "source": hook, "began": 1}, {"kind": "reboot", "source": adapter, "began": 2}]
            found = self.pauses(AdapterView("logind"), absences=past)
            self.assertEqual([found[each].verdict for each in ("backups", "reboots")], [verdict] * 2)

    def test_hook_that_does_not_trust_the_nodes_user_does_not_count(self) -> None:
        self.assertEqual(self.backups(4242), Coverage("backups", "no", remedy=RUN_SETUP))
        put(self.machine, SCRIPT, 'vbcast hook "$1"\n')
        self.assertIn("set VBCAST_NODE_USER=4242", self.backups(4242).remedy)

    def test_hook_that_fails_its_test_does_not_count(self) -> None:
        put(self.machine, SCRIPT, HookScript(own_program(), os.geteuid()).text)
        found = self.backups(os.geteuid())
        self.assertEqual(found.announced, "no")
        self.assertIn("does not reach the node (vbcast hook: no node is running", found.remedy)

    def test_silent_script_of_an_earlier_version_is_still_tested_and_gets_replaced(self) -> None:
        put(self.machine, SCRIPT, HookScript(own_program(), os.geteuid()).outdated_text)
        self.assertIn("does not reach the node", self.backups(os.geteuid()).remedy)
        put(self.machine, SCRIPT, SILENT_SCRIPT.format(program=shlex.quote(own_program())))
        self.assertEqual((self.pauses()["backups"].announced, self.pauses()["backups"].remedy), ("yes", RUN_SETUP))
        self.assertEqual((self.set_up(), self.pauses()["backups"].remedy), ([f"write {SCRIPT}"], ""))

    def test_hook_that_runs_as_a_third_user_does_not_count(self) -> None:
        put(self.machine, SCRIPT, HookScript("/bin/true", owner=4243, account=4242).text)
        self.assertEqual(self.backups(4242).announced, "no")
        self.assertEqual(self.backups(4243).announced, "yes")

    def test_program_that_an_image_names_is_not_run(self) -> None:
        put(self.machine, "/program", '#!/bin/sh\ntouch "$0.ran"\n')
        put(self.machine, SCRIPT, HookScript(str(self.machine.path("/program")), os.geteuid()).text)
        self.assertEqual((self.backups(os.geteuid()).evidence, self.machine.has("/program.ran")), ("installed", False))

    def test_setup_takes_the_user_of_the_running_node_and_keeps_it_afterwards(self) -> None:
        with mock.patch.object(setup, "nodes_to_reach", return_value={"127.0.0.1:1": 4242}):
            self.assertEqual(self.set_up(), [f"write {SCRIPT} for the node of user 4242"])
        self.assertEqual(self.set_up(), [])

    def test_selinux_boolean_is_named_while_it_confines_the_hook(self) -> None:
        for enforce, boolean, is_named in ("1", "0 0", True), ("1", "1 1", False), ("0", "0 0", False):
            put(self.machine, "/sys/fs/selinux/enforce", enforce)
            put(self.machine, "/sys/fs/selinux/booleans/virt_qemu_ga_run_unconfined", boolean)
            self.assertEqual("setsebool -P virt_qemu_ga_run_unconfined on" in self.pauses()["backups"].remedy, is_named)

    def test_vsphere_backups_also_need_the_vcenter_watcher_or_adapter(self) -> None:
        put(self.machine, "/sys/class/dmi/id/sys_vendor", "VMware, Inc.\n")
        put(self.machine, "/usr/bin/vmtoolsd")
        self.set_up()
        self.assertIn("run 'vbcast watch vcenter'", self.pauses()["backups"].remedy)
        watched = {"kind": "snapshot", "source": "node 2: vcenter-watcher snapshot", "began": 1.0, "outcome": "done"}
        self.assertEqual(self.pauses(absences=[watched])["backups"].remedy, "")
        self.assertEqual(self.pauses(AdapterView("vcenter"))["backups"].remedy, "")

    def test_hook_on_kubevirt_gets_a_time_limit(self) -> None:
        put(self.machine, "/sys/class/dmi/id/sys_vendor", "KubeVirt\n")
        self.assertEqual(self.pauses()["backups"].remedy, RUN_SETUP)
        self.set_up()
        self.assertIn("VBCAST_HOOK_LIMIT=3s ", self.machine.read(SCRIPT))
        self.assertEqual(self.pauses()["backups"].remedy, "")

    @extended
    def test_program_in_a_users_directory_runs_as_that_user(self) -> None:
        if os.geteuid():
            raise unittest.SkipTest("needs root")
        home = Machine(Path(self.enterContext(tempfile.TemporaryDirectory(dir="/tmp"))))
        put(home, "/vbcast", "#!/bin/sh\nid -u; id -G\n")
        os.chown(home.root, 4242, 4242)
        self.patch(setup, "own_program", lambda: str(home.path("/vbcast")))
        self.patch(setup, "owner_of", owner_of)
        self.assertEqual(self.set_up(), [f"write {SCRIPT}, to run as 4242, who owns this installation"])
        self.assertEqual(subprocess.check_output([self.machine.path(SCRIPT), "freeze"], env={}), b"4242\n4242\n")


class AdapterListTests(unittest.SynchronousTestCase):
    path = Path("node1.yaml")

    def test_block_lists_are_restored_exactly(self) -> None:
        for text in ("a: 1\n", "adapters:\na: 1\n", "adapters: # x\n- plugin: qmp\n", "adapters:\n   - {plugin: x}\n"):
            edited = with_adapters(self.path, text, ["gce", "logind"])
            self.assertEqual((edited.count("plugin: logind"), without_added(self.path, edited)), (1, text))

    def test_flow_lists_keep_their_items(self) -> None:
        for items in ("", "{plugin: qmp}"):
            edited = with_adapters(self.path, f"adapters: [{items}]", ["gce"])
            self.assertEqual(without_added(self.path, edited), f"adapters: [\n  {items}]")

    def test_undo_keeps_items_that_were_added_later(self) -> None:
        edited = with_adapters(self.path, "a: 1\n", ["gce"]) + "  - plugin: qmp\n"
        self.assertEqual(without_added(self.path, edited), "a: 1\nadapters:\n  - plugin: qmp\n")

    def test_edit_that_would_change_anything_else_is_refused(self) -> None:
        self.assertRaises(ConfigError, with_adapters, self.path, "{a: 1}\n", ["gce"])
        edited = with_adapters(self.path, "a: 1\n", ["gce"]) + "    kinds: [redeploy]\n"
        self.assertRaises(ConfigError, without_added, self.path, edited)
