"""The released files on Debian 12 and 13 without Python, and on a host that has the last release's package."""

import functools
import re
import shutil
from pathlib import Path
from typing import Final

from twisted.trial import unittest

from tests.cluster.debian_guest import base_system
from tests.debian_package import WATCHER, HostCase, build, code_blocks
from tests.released.trees import LAST_RELEASE, extract
from tests.tiers import thorough

HOOK: Final = "/etc/qemu/fsfreeze-hook.d/txvbcast"
PLUGINS: Final = """\
resource_managers: [{name: kv, plugin: kv}, {name: counter, plugin: counter, options: {limit: 10}}]
adapters: [{plugin: markers, options: {folder: /var/lib/txvbcast}}]
"""


@functools.cache
def package() -> Path:
    """Return a second revision of the package, with the default compression. All tests of this process share it."""
    return build(Path("package").absolute(), variables={"REVISION": "2"})  # in trial's temporary directory


@thorough
class HostsWithoutPythonTests(HostCase):
    def test_package_has_its_revision_and_at_most_45_mb(self) -> None:
        self.assertRegex(package().name, r"^txvbcast_[\d.]+-2_\w+\.deb$")
        self.assertLessEqual(package().stat().st_size, 45_000_000)

    def test_package_and_tar_file_run_on_debian_12(self) -> None:
        self.check_release("bookworm")

    def test_package_and_tar_file_run_on_debian_13(self) -> None:
        self.check_release("trixie")

    def check_release(self, release: str) -> None:
        if shutil.which("mmdebstrap") is None:
            raise unittest.SkipTest("not installed: mmdebstrap")
        self.boot(base_system(release, "systemd-sysv,dbus,adduser,ca-certificates,libvirt0"))
        run = self.host.run
        self.assertEqual(run("find /usr /opt -type f \\( -name 'python3*' -executable -o -name 'libpython*' \\)"), "")
        self.install(package())
        run("vbcast create --host 127.0.0.1")
        self.check_node("/usr/lib/txvbcast/bin")
        run("dpkg --purge txvbcast; test ! -e /usr/lib/txvbcast; userdel txvbcast")
        run(self.unpack_tar(package()))
        self.check_node("/opt/txvbcast/bin")

    def check_node(self, programs: str) -> None:
        run = self.host.run
        self.host.wait(f"{programs}/vbcast kv put greeting hello")
        run(f"systemctl restart txvbcast@node1; systemctl start txvbcast-renew@node1.service; {programs}/vbcast wait")
        self.assertEqual(run(f"{programs}/vbcast kv get greeting").strip(), "hello")
        run(f"{programs}/python3 -c 'import ssl; assert ssl.create_default_context().get_ca_certs()'")
        run(
            f"""{programs}/python3 -c 'import libvirt, psycopg; libvirt.open("test:///default").lookupByName("test")'"""
        )


@thorough
class LastReleaseTests(HostCase):
    def test_host_with_plugin_hook_and_watcher_is_upgraded_and_rolled_back(self) -> None:
        extract(self.folder / "released", LAST_RELEASE)
        old = build(self.folder / "old", self.folder / "released")
        self.boot()
        run = self.host.run
        self.install(old)
        self.install_plugin(self.copy_plugin())
        self.set_up_host()
        run("systemctl enable --now txvbcast-backup.timer")
        self.check_host("old")
        files = "find /usr/lib/txvbcast ! -path '*/__pycache__*' | sort"
        before, pids = run(files), self.pids()

        self.install(package())
        self.assertFalse(pids & self.pids())
        self.assertEqual(run("dpkg --verify txvbcast"), "")
        self.check_host("new")

        pids = self.pids()
        self.install(old)
        self.assertFalse(pids & self.pids())
        self.assertEqual(run(files), before)
        self.check_host("back")

        self.install(package())
        self.assertEqual(self.service("ActiveState", "txvbcast-backup.timer"), "active")

    def set_up_host(self) -> None:
        run = self.host.run
        run(f"vbcast create --host 127.0.0.1 --no-start; echo '{PLUGINS}' >>/etc/txvbcast/node1.yaml")
        run("systemctl enable --now txvbcast@node1")
        self.host.wait("vbcast kv put greeting hello")
        # A member that never starts stands for the hosts that are not upgraded yet, so the feature level stays.
        run("vbcast members add 2 127.0.0.2:8410 --learner")
        # vbcast platform setup installs no hook in a container.
        script = "from txvbcast.cli.platform.hook_script import HookScript as S; print(S('/usr/bin/vbcast').text)"
        run(f'install -D <(/usr/lib/txvbcast/bin/python3 -c "{script}") {HOOK}')
        grant, files, settings, _, _ = code_blocks("adapters/libvirt.md", "Set-up")
        token = max(run(grant).split(), key=len)
        run(f"cd /etc/txvbcast/certs; {files}")
        settings = re.sub("(?m)^WATCH=.*", "WATCH=--uri test:///default test=node1", settings)
        self.configure_watcher("libvirt", settings, token)
        run(f"systemctl enable --now {WATCHER}")

    def pids(self) -> set[str]:
        return {self.service("MainPID"), self.service("MainPID", WATCHER)}

    def check_host(self, name: str) -> None:
        """Check that the node serves, that the hook and the plugin's adapter announce, and that the watcher runs."""
        run = self.host.run
        self.assert_serves()
        self.assertIn("counter", run("vbcast status --json"))
        self.host.wait(f"journalctl _PID={self.service('MainPID', WATCHER)} | grep 'connected to libvirt'")
        run(f"{HOOK} freeze")
        self.assertIn("freeze-hook", run("vbcast inactive list --json"))
        run(f"{HOOK} thaw; vbcast wait; touch /var/lib/txvbcast/{name}.maintenance")
        self.host.wait(f"test -e /var/lib/txvbcast/{name}.go")
        run(f"rm /var/lib/txvbcast/{name}.maintenance; vbcast wait")
