"""Run the libvirt hooks under Debian's AppArmor profile for libvirtd, in a guest with Debian's kernel.

A copy of the shell stands in for the daemon, and a script that vetoes for ``vbcast``. ``logger`` and syslog are real.
"""

import gzip
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final
from unittest import mock

from twisted.trial import unittest

from tests.adapters.qemu_guest import GuestMissing, cpio_archive, guest
from tests.cli.invocation import vbcast
from tests.patience import WAIT_S
from tests.tiers import thorough
from txvbcast.cli.absences import hook_script

#: The directory of each installation. The last one lacks its interpreter.
INSTALLATIONS: Final = {"package": "/usr/lib/txvbcast/bin", "venv": "/opt/my env=1/bin", "broken": "/opt/broken/bin"}
HOOKS: Final = ("libvirt", "libvirt-turn")
#: The programs that the scripts use.
TOOLS: Final = ("sh", "mkdir", "rm", "find", "sed", "grep", "timeout", "logger")
INIT: Final = f"""\
#!/bin/busybox sh
export PATH=/usr/bin:/bin
busybox mount -t proc proc /proc; busybox mount -t sysfs sys /sys; busybox mount -t devtmpfs dev /dev
busybox mount -t securityfs none /sys/kernel/security
busybox ln -s /usr/bin/sh /bin/sh
busybox ln -s /usr/bin/sh {INSTALLATIONS["package"]}/python
busybox syslogd -n -O /tmp/syslog &
/usr/sbin/apparmor_parser --skip-cache --add /etc/apparmor.d/usr.sbin.libvirtd
until [ -e /dev/log ]; do busybox sleep 1; done
/usr/sbin/libvirtd -c {INSTALLATIONS["package"]}/vbcast
echo "control: $?"
for hook in /etc/libvirt/hooks/qemu.d/*; do
    /usr/sbin/libvirtd -c '"$0" web1 migrate begin - && "$0" web1 prepare begin -; exit $?' "$hook" </dev/null
    echo "${{hook##*/}}: $?"
done
logger -t vbcast last
until grep -q 'vbcast: last' /tmp/syslog; do busybox sleep 1; done
busybox cat /tmp/syslog
busybox poweroff -f
"""


@thorough
class AppArmorTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        if shutil.which("qemu-system-x86_64") is None:
            raise unittest.SkipTest("needs qemu-system-x86_64")
        try:
            self.guest = guest()
        except GuestMissing as missing:
            raise unittest.SkipTest(str(missing)) from missing
        self.enterContext(mock.patch.dict(os.environ))
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.files = {"/init": INIT.encode()}

    def add_program(self, source: str | Path, name: str) -> None:
        libraries = re.findall(r"(/\S+) \(0x", subprocess.check_output(["ldd", source], text=True))
        self.files |= {name: Path(source).read_bytes(), **{each: Path(each).read_bytes() for each in libraries}}

    def add_apparmor(self) -> None:
        packages = "apparmor", "libvirt-daemon", "libvirt-daemon-system"  # the profile's package depends on the release
        subprocess.run(["apt-get", "download", *packages], cwd=self.folder, capture_output=True, check=True)
        unpacked = self.folder / "unpacked"
        for package in self.folder.glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", package, unpacked], check=True)
        for path in unpacked.glob("etc/apparmor.d/**"):
            if path.is_file():
                self.files[f"/{path.relative_to(unpacked)}"] = path.read_bytes()
            else:  # the profile includes directories that are empty
                self.files[f"/{path.relative_to(unpacked)}/.keep"] = b""
        self.files["/etc/apparmor.d/local/usr.sbin.libvirtd"] = b""
        self.add_program(next(unpacked.glob("**/sbin/apparmor_parser")), "/usr/sbin/apparmor_parser")

    def add_hooks(self, installation: str, directory: str) -> None:
        interpreter = "/nowhere/python" if installation == "broken" else f"{INSTALLATIONS['package']}/python"
        program = f"#!{interpreter}\necho 'vetoed by {installation}' >&2\nexit {hook_script.REFUSED_STATUS}\n"
        self.files[f"{directory}/vbcast"] = program.encode()
        self.patch(hook_script, "own_program", lambda: f"{directory}/vbcast")
        (settings := self.folder / "libvirt.env").write_text("VBCAST_NODE=127.0.0.1:1\nWATCH=web1=node1\n")
        self.files[str(settings)] = settings.read_bytes()
        options = ("--state", "/tmp/state", "--node", "127.0.0.1:1"), ("--settings", str(settings))
        for hook, more in zip(HOOKS, options, strict=True):
            script = self.folder / f"{installation}-{hook}"
            vbcast("hook", hook, "--install", "--veto", "--path", str(script), *more)
            self.files[f"/etc/libvirt/hooks/qemu.d/{script.name}"] = script.read_bytes()

    def boot(self) -> str:
        folders = sorted({str(parent)[1:] for name in self.files for parent in Path(name).parents[:-1]})
        added = cpio_archive(folders, {name[1:]: content for name, content in self.files.items()})
        initramfs = self.folder / "initramfs"
        initramfs.write_bytes(self.guest.initramfs.read_bytes() + gzip.compress(added, 1))
        command = ["qemu-system-x86_64", "-m", "256", "-nic", "none", "-display", "none", "-serial", "stdio"]
        command += ["-no-reboot", "-kernel", str(self.guest.kernel), "-initrd", str(initramfs)]
        command += ["-append", "console=ttyS0 quiet panic=-1"]
        return subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, errors="replace", timeout=WAIT_S)

    def test_hooks_start_any_installation_and_log_a_broken_one(self) -> None:
        self.add_apparmor()
        self.add_program("/bin/sh", "/usr/sbin/libvirtd")
        for tool in TOOLS:
            self.add_program(f"/usr/bin/{tool}", f"/usr/bin/{tool}")
        for installation, directory in INSTALLATIONS.items():
            self.add_hooks(installation, directory)
        console = self.boot()
        self.assertIn("control: 126\n", console)  # the profile forbids the daemon itself to start vbcast
        for hook in HOOKS:
            for installation in "package", "venv":
                self.assertIn(f"vetoed by {installation}\n{installation}-{hook}: 1\n", console)
            self.assertIn(f"broken-{hook}: 1\n", console)
        self.assertEqual(len(re.findall("user.err vbcast: .* web1 was rejected .*/opt/broken/", console)), 2, console)
