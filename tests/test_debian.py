"""Install, upgrade, remove and purge the Debian package from ``scripts/deb``, in an isolated copy of this machine."""

from __future__ import annotations

import json
import os
import re
import runpy
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar

import click
from twisted.trial import unittest

from tests import ROOT, child_timeouts
from tests.blackbox import machine
from tests.tiers import extended

#: Mounts an overlay on the root file system, so that all changes disappear with the mount.
SETUP = """\
mount -t tmpfs tmpfs {folder}
mkdir {folder}/upper {folder}/work {folder}/root
mount -t overlay overlay -o lowerdir=/,upperdir={folder}/upper,workdir={folder}/work {folder}/root
cd {folder}/root
mount --rbind /dev dev
mount -t proc proc proc
mount -t tmpfs tmpfs run
mount -t tmpfs tmpfs tmp
ip link set lo up
exec chroot . sh -c 'echo ready; exec sleep infinity'
"""

#: A fake systemctl that records its arguments.
SYSTEMCTL = '#!/bin/sh\necho "$*" >>/tmp/asked'


def lack() -> str:
    """Return why this machine cannot run the test, or an empty string if it can."""
    if os.geteuid() != 0:
        return "only root can install packages"
    missing = [name for name in ("dpkg-deb", "adduser", "py3compile", "unshare", "ip") if shutil.which(name) is None]
    if missing:
        return f"not installed: {', '.join(missing)}"
    return machine.failure(["/usr/bin/python3", "-c", "import ensurepip, venv"])


class Machine:
    """A copy of this machine with its own files, processes and network."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        command = machine.isolated("sh", "-ec", SETUP.format(folder=folder))
        self._outer = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        assert self._outer.stdout is not None
        line = self._outer.stdout.readline()
        assert line == "ready\n", line + self._outer.stdout.read()
        (self._first,) = Path(f"/proc/{self._outer.pid}/task/{self._outer.pid}/children").read_text().split()

    def command(self, script: str) -> list[str]:
        """Return the command line that runs a script in the machine."""
        inside = ("nsenter", "--target", self._first, "--mount", "--net", "--pid", "--root", "--wd")
        return [*inside, "env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "bash", "-euc", script]

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        done = child_timeouts.run(self.command(script), 300, text=True)
        assert done.returncode == 0, f"{script}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def succeeds(self, script: str) -> bool:
        """Run a script, and return whether it succeeded."""
        return child_timeouts.run(self.command(script), 300).returncode == 0

    def end(self) -> None:
        """Kill all processes in the machine."""
        self._outer.kill()  # unshare ignores other signals
        self._outer.communicate()


def last_stage(containerfile: str) -> dict[str, str]:
    """Return the instructions of the last build stage, by name. The last instruction of each name wins."""
    lines = re.sub(r"(?m)^#.*\n|\\\n", "", containerfile).splitlines()
    begin = max(index for index, line in enumerate(lines) if line.startswith("FROM "))
    return dict(line.split(" ", 1) for line in lines[begin:] if line)


@click.group(name="keys")
def keys() -> None:
    """Keep keys."""


@keys.command()
@click.option("--times", default=3, show_default=True, help="How often.")
def turn(times: int) -> None:
    """Turn a key.

    .It is in C:\\keys, and
    'that is all.

    \b
    one  1
    .two 2
    """


class ManPageTests(unittest.SynchronousTestCase):
    def test_roff_control_characters_are_escaped_and_tables_are_kept(self) -> None:
        pages = runpy.run_path(str(ROOT / "debian/manpages.py"))
        (inner,) = pages["inner_contexts"](click.Context(keys, info_name="vbcast keys"))
        page = pages["page"](turn, inner)
        self.assertIn(".SH NAME\nvbcast\\-keys\\-turn \\- Turn a key\n", page)
        self.assertIn("\n\\&.It is in C:\\ekeys, and\n\\&'that is all.\n.PP\n.nf\none  1\n\\&.two 2\n.fi\n", page)
        self.assertIn(".TP\n\\fB\\-\\-times INTEGER\\fR\nHow often.  [default: 3]\n", page)
        self.assertTrue(page.endswith(".SH SEE ALSO\n\\fBvbcast\\-keys\\fR(1)\n"), page)


@extended
class DebianTests(unittest.TestCase):
    timeout = 600
    folder: ClassVar[Path]

    def setUp(self) -> None:
        if missing := lack():
            self.assertFalse(machine.is_reference(), missing)
            raise unittest.SkipTest(missing)
        folder = Path(self.mktemp()).absolute()
        built = subprocess.run([ROOT / "scripts/deb", folder], capture_output=True, text=True)
        self.assertEqual(built.returncode, 0, built.stderr)
        self.package = Path(built.stdout.splitlines()[-1])
        self.before = self.make_before(folder / "before")
        self.machine = Machine(folder / "machine")
        self.addCleanup(self.machine.end)

    def make_before(self, folder: Path) -> Path:
        """Build a copy of the package with a lower version and one extra file."""
        subprocess.run(["dpkg-deb", "--raw-extract", self.package, folder], check=True)
        control = folder / "DEBIAN/control"
        control.write_text(re.sub("(?m)^Version: .*", "Version: 0.0.1", control.read_text()))
        (folder / "usr/lib/txvbcast/lib/of_before.py").write_text("")
        subprocess.run(["dpkg-deb", "-Znone", "--build", folder], check=True, stdout=subprocess.DEVNULL)
        return folder.with_suffix(".deb")

    def install(self, package: Path) -> None:
        """Install a package, and check that dpkg prints no warning."""
        shutil.copy(package, f"/proc/{self.machine._first}/root/tmp/a.deb")
        self.assertNotIn("warning", self.machine.run("dpkg --install /tmp/a.deb"))

    def start(self) -> subprocess.Popen[bytes]:
        """Run the node as systemd would, and wait until it serves."""
        unit = self.machine.run("cat /lib/systemd/system/txvbcast@.service").replace("%i", "node1")
        user, command = (re.findall(f"(?m)^{key}=(.*)$", unit)[0] for key in ("User", "ExecStart"))
        as_user = f"exec setpriv --reuid={user} --regid={user} --init-groups"
        node = subprocess.Popen(self.machine.command(f"{as_user} {command} >/tmp/log 2>&1"))
        self.wait(lambda: self.machine.succeeds("vbcast status | grep 'node1) is normal; master is node 1'"))
        return node

    def wait(self, condition: Callable[[], bool]) -> None:
        """Poll until ``condition`` holds. This needs its own timeout, because trial's cannot interrupt it."""
        until_s = time.monotonic() + 60
        while not condition():
            self.assertLess(time.monotonic(), until_s, self.machine.run("cat /tmp/log"))
            time.sleep(0.1)

    def stop(self, node: subprocess.Popen[bytes]) -> None:
        """Stop the node with SIGTERM, as systemd would."""
        self.machine.run("kill $(cat /var/lib/txvbcast/node1/lock)")
        self.assertEqual(node.wait(60), 0)

    def test_package_can_be_installed_run_upgraded_removed_and_purged(self) -> None:
        run = self.machine.run
        self.install(self.before)
        self.assertIn("systemctl enable --now txvbcast@node1", run("vbcast create --host 127.0.0.1"))
        for words, completed in (("vbcast stat", "status"), ("vbcast kv pu", "put")):
            asked = f"COMP_WORDS=({words}) COMP_CWORD={words.count(' ')}; _vbcast_completion vbcast"
            script = f"source /usr/share/bash-completion/completions/vbcast; {asked}; echo ${{COMPREPLY[*]}}"
            self.assertEqual(run(script), f"{completed}\n")
        self.assertIn(".SH NAME\nvbcast\\-kv\\-put", run("zcat /usr/share/man/man1/vbcast-kv-put.1.gz"))
        node = self.start()
        run("vbcast kv put greeting hello")
        self.stop(node)
        run("test -e /usr/lib/txvbcast/lib/of_before.py")
        self.install(self.package)
        run("test ! -e /usr/lib/txvbcast/lib/of_before.py")
        node = self.start()
        self.assertEqual(run("vbcast kv get greeting"), "hello")
        self.stop(node)
        self.check_container()
        self.check_with_systemd()
        run("test ! -e /usr/lib/txvbcast; test -e /etc/txvbcast/node1.yaml; test -e /var/lib/txvbcast/node1/log.sqlite")
        run("dpkg --purge txvbcast; test ! -e /etc/txvbcast; test ! -e /var/lib/txvbcast")

    def check_container(self) -> None:
        """Check the Containerfile's user, command and health check against the package, which the image also uses."""
        stage = last_stage((ROOT / "Containerfile").read_text())
        command = [*json.loads(stage["ENTRYPOINT"]), *json.loads(stage["CMD"])]
        as_user = ["setpriv", f"--reuid={stage['USER']}", f"--regid={stage['USER']}", "--init-groups"]
        as_first = shlex.join(["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", *as_user, *command])
        node = subprocess.Popen(self.machine.command(f"exec {as_first} >/tmp/log 2>&1"))
        healthy = shlex.join([*as_user, *json.loads(stage["HEALTHCHECK"].partition("CMD ")[2])])
        self.wait(lambda: self.machine.succeeds(healthy))
        self.machine.run("kill $(pgrep --full '^/usr/lib/txvbcast/bin/python3 .*/twistd ')")
        self.assertEqual(node.wait(60), 0)

    def check_with_systemd(self) -> None:
        """Check that an upgrade restarts running nodes, and that removal stops them first."""
        run = self.machine.run
        run(f"echo '{SYSTEMCTL}' >/usr/local/bin/systemctl; chmod 755 /usr/local/bin/systemctl")
        run("mkdir -p /run/systemd/system; rm -f /usr/sbin/policy-rc.d")  # policy-rc.d would block service actions
        nodes, reloaded = "txvbcast@*.service", "--system daemon-reload"
        self.install(self.package)
        self.assertEqual(run("cat /tmp/asked; rm /tmp/asked").splitlines(), [reloaded, f"try-restart {nodes}"])
        self.assertNotIn("warning", run("dpkg --remove txvbcast"))
        self.assertEqual(run("cat /tmp/asked").splitlines(), [f"stop {nodes}", reloaded])
