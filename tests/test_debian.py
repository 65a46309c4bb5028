"""Install, upgrade, remove and purge the Debian package from ``scripts/deb``, under systemd in a container."""

import json
import os
import re
import runpy
import shlex
import subprocess
from pathlib import Path
from typing import Final

import click
from twisted.trial import unittest

from tests import ROOT, container
from tests.debian_package import WATCHER, HostCase, build, code_blocks
from tests.docs.pages import blocks
from tests.tiers import extended

UUID: Final = "/sys/class/dmi/id/product_uuid"
PYTHON: Final = "/usr/lib/txvbcast/bin/python3"

#: Uses the parts of Python that have paths compiled in.
USE_PYTHON: Final = """\
import importlib, pathlib, ssl, sys, uuid, zoneinfo
import libvirt
for module in pathlib.Path(ssl.__file__).with_name("lib-dynload").iterdir():
    importlib.import_module(module.name.partition(".")[0])
assert sys.version_info[:2] == (3, 15), sys.version
assert len(ssl.create_default_context().get_ca_certs()) == 1
assert "/usr/share/zoneinfo" in zoneinfo.TZPATH
uuid.uuid1()
libvirt.open("test:///default")
"""

JOB_VARIABLES: Final = "PYTHONHOME=/usr PYTHONPATH=."
#: Writes the modules of a job that is meant for another Python, and a ``.tac`` file that extends a bundled namespace.
JOB_FILES: Final = """\
mkdir -p attr click cryptography google zope
for module in {attr,click,cryptography,google,zope}/__init__ json sitecustomize usercustomize; do
    echo "raise SystemExit('imported $module')" >$module.py
done
echo 'VALUE = 7' >zope/portion.py
cat >job.tac <<'END'
import google.protobuf
from twisted.application.service import Application
from twisted.internet import reactor
application = Application("job")
reactor.callWhenRunning(lambda: print("portion is", __import__("zope.portion").portion.VALUE))
reactor.callWhenRunning(reactor.stop)
END
"""


def recipe(platform: str) -> list[str]:
    """Return the code blocks of a watcher's set-up."""
    return code_blocks(f"adapters/{platform}.md", "Set-up")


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


class RelocationTests(unittest.SynchronousTestCase):
    def relocated(self, content: bytes) -> bytes:
        function = runpy.run_path(str(ROOT / "debian/bundle_python.py"))["relocated"]
        return bytes(function(content, b"/python", b"/usr/lib/txvbcast"))

    def test_only_paths_below_the_prefix_are_rewritten(self) -> None:
        others = b" bin/python /python3 /python.old"
        self.assertEqual(
            self.relocated(b"'/python' -L/python/lib /python/share/zoneinfo:/python/ssl/certs2" + others),
            b"'/usr/lib/txvbcast' -L/usr/lib/txvbcast/lib /usr/share/zoneinfo:/usr/lib/txvbcast/ssl/certs2" + others,
        )

    def test_strings_of_a_binary_keep_their_offsets(self) -> None:
        def binary(*strings: bytes) -> bytes:
            return b"".join(each.ljust(40, b"\0") for each in strings)

        self.assertEqual(
            self.relocated(binary(b"/python/ssl/cert.pem", b'DIR: "/python/ssl"', b"/python/ssl/certs", b"next")),
            binary(b"/etc/ssl/certs/ca-certificates.crt", b'DIR: "/usr/lib/txvbcast/ssl"', b"/etc/ssl/certs", b"next"),
        )

    def test_string_without_room_for_its_new_path_is_an_error(self) -> None:
        self.assertRaises(ValueError, self.relocated, b"/python".ljust(len("/usr/lib/txvbcast"), b"\0") + b"next\0")


@extended
class RefusedBuildTests(HostCase):
    def test_build_that_would_give_an_incomplete_package_is_refused(self) -> None:
        for variables, reason in (
            ({"PKG_CONFIG_LIBDIR": str(self.folder), "PKG_CONFIG_PATH": ""}, "apt-get install libvirt-dev"),
            ({"PYTHON": "/usr/bin/python3"}, "PYTHON=/usr/bin/python3 must be a portable Python"),
            ({"REVISION": "1-a"}, "REVISION must be a positive number, not '1-a'"),
        ):
            command = [ROOT / "scripts/deb", self.folder]
            built = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
            self.assertEqual((built.returncode, list(self.folder.iterdir())), (1, []))
            self.assertIn(reason, built.stderr)


@extended
class DebianTests(HostCase):
    def setUp(self) -> None:
        super().setUp()
        self.package = build(self.folder)
        self.before = self.make_before(self.folder / "before")
        self.boot()

    def make_before(self, folder: Path) -> Path:
        """Build a copy of the package with a lower version, and a unit that does not copy the UUID.

        Its Python also searches ``/srv``, so an upgrade can lose a plugin.
        """
        subprocess.run(["dpkg-deb", "--raw-extract", self.package, folder], check=True)
        control, unit = folder / "DEBIAN/control", folder / "lib/systemd/system/txvbcast@.service"
        control.write_text(re.sub("(?m)^Version: .*", "Version: 0.0.1", control.read_text()))
        unit.write_text(unit.read_text().replace("\nExecStart=", "\nExecStartPre=\nExecStart="))
        (packages,) = folder.glob("usr/lib/txvbcast/lib/*/site-packages")
        (packages / "host.pth").write_text("/srv\n")
        subprocess.run(["dpkg-deb", "-Znone", "--build", folder], check=True, stdout=subprocess.DEVNULL)
        return folder.with_suffix(".deb")

    def test_package_can_be_installed_run_upgraded_removed_and_purged(self) -> None:
        self.host.run(f"mount -t tmpfs tmpfs /sys/class; install -D -m 400 <(echo first-uuid) {UUID}")
        self.host.run("rm -rf /usr/bin/python3* /usr/local/bin/python3*; mount -t tmpfs tmpfs /opt")
        self.check_installation()
        self.check_upgrade()
        self.check_backup_timer()
        self.check_python()
        self.check_callers_environment("/usr/lib/txvbcast/bin")
        self.check_plugin_on_pythonpath()
        self.check_watcher()
        self.check_sandbox_and_logind()
        self.check_clone()
        self.check_container_image()
        self.check_removal_and_reinstallation()
        self.check_purge()
        self.check_tar_file()

    def check_installation(self) -> None:
        run = self.host.run
        self.install(self.before)
        self.assertIn("Started the service txvbcast@node1", run("vbcast create --host 127.0.0.1"))
        self.host.wait("vbcast kv put greeting hello")
        self.assertEqual(self.service("ActiveState", "txvbcast-renew@node1.timer"), "active")
        run("systemctl start txvbcast-renew@node1.service")
        for words, completed in (("vbcast stat", "status"), ("vbcast kv pu", "put")):
            asked = f"COMP_WORDS=({words}) COMP_CWORD={words.count(' ')}; _vbcast_completion vbcast"
            script = f"source /usr/share/bash-completion/completions/vbcast; {asked}; echo ${{COMPREPLY[*]}}"
            self.assertEqual(run(script), f"{completed}\n")
        self.assertIn(".SH NAME\nvbcast\\-kv\\-put", run("zcat /usr/share/man/man1/vbcast-kv-put.1.gz"))
        drivers = "import psycopg, pymysql; print(psycopg.pq.__impl__, psycopg.__file__, pymysql.__file__)"
        self.assertRegex(run(f"/usr/lib/txvbcast/bin/python3 -c '{drivers}'"), r"^binary( /usr/lib/txvbcast/\S+){2}$")
        run("test -e /usr/lib/txvbcast/lib/python3*/site-packages/twisted/words/__pycache__")  # compiled, though unused

    def check_upgrade(self) -> None:
        """An upgrade restarts only running nodes. The UUID becomes readable, and the disk keeps its identity."""
        run, wheel = self.host.run, self.copy_plugin()
        run(f"{PYTHON} -m zipfile -e {wheel} /srv")
        run("echo 'adapters: [{plugin: markers, options: {folder: /srv}}]' >>/etc/txvbcast/node1.yaml")
        run("echo 'adapters: [{plugin: unused}]' >/etc/txvbcast/draft.yaml")
        run("test ! -e /run/txvbcast@node1/product_uuid; systemctl enable txvbcast@stopped")
        pid, disk = self.service("MainPID"), self.disk_id()
        self.check_upgrade_that_would_lose_a_plugin()
        self.assertEqual(self.service("MainPID"), pid)
        self.install_plugin(wheel)
        run("dpkg --configure txvbcast; rm /etc/txvbcast/draft.yaml")
        self.assertNotEqual(self.service("MainPID"), pid)
        self.assert_serves()
        self.assertEqual(run("runuser -u txvbcast cat /run/txvbcast@node1/product_uuid"), "first-uuid\n")
        self.assertEqual(self.disk_id(), disk)
        self.assertEqual(self.service("ActiveState", "txvbcast@stopped"), "inactive")
        run("systemctl disable txvbcast@stopped")

    def check_backup_timer(self) -> None:
        """The manual's command enables the timer. Its service waits for the lock, and keeps the newest files."""
        run, timer = self.host.run, "txvbcast-backup.timer"
        self.assertEqual(self.service("UnitFileState", timer), "disabled")
        run("systemd-analyze verify /lib/systemd/system/txvbcast-backup.*")
        run(re.findall(f"(?m)^host1# (.*{timer})$", (ROOT / "docs/operations/backup-restore.md").read_text())[0])
        self.assertEqual(self.service("ActiveState", timer), "active")
        override = "/etc/systemd/system/txvbcast-backup.service.d/override.conf"
        run(f"install -D -m 644 <(printf '[Service]\\nEnvironment=KEEP=1') {override}; systemctl daemon-reload")
        queued = "until [ $(vbcast kv list --prefix txvbcast-backup/ | grep -c backup/) = 2 ]; do sleep 0.2; done"
        waits = f'systemctl start --no-block txvbcast-backup; {queued}; test -z "$(ls /var/backups/txvbcast)"'
        run(f"vbcast kv lock txvbcast-backup -- sh -ec {shlex.quote(waits)}")
        self.host.wait("systemctl show --value --property ActiveState txvbcast-backup | grep -x inactive")
        (first,) = run("ls /var/backups/txvbcast").split()
        (second,) = run("systemctl start txvbcast-backup; ls /var/backups/txvbcast").split()
        self.assertNotEqual(first, second)
        run("systemctl restart txvbcast@node1")
        self.assert_serves()
        self.assertIn("the last complete backup", run("vbcast doctor || true"))

    def check_upgrade_that_would_lose_a_plugin(self) -> None:
        """It fails before the restart."""
        run, lost = self.host.run, "plugins:\n  'markers', among the adapters of /etc/txvbcast/node1.yaml\nInstall"
        self.host.copy_in(self.package, "/tmp/a.deb")
        run("mkdir /usr/local/lib/txvbcast; cp -r /srv/twisted /usr/local/lib/txvbcast")  # without what it imports
        self.assertIn(lost, run("! dpkg --install /tmp/a.deb"))
        self.assertRegex(self.package_state(), r"^[\d.]+-\d+ half-configured$")

    def check_python(self) -> None:
        """Python uses the host's CAs and nothing of the builder's, and needs no newer glibc than the package does."""
        run = self.host.run
        run("cp /etc/txvbcast/certs/ca.pem /etc/ssl/certs/ca-certificates.crt")
        run(f"strace -f -o /tmp/trace -e %file {PYTHON} -I -W error -c {shlex.quote(USE_PYTHON)}")
        paths = set(re.findall('"(/[^"]+)"', self.host.read("/tmp/trace").decode()))
        system = re.compile(r"/(dev|etc|lib|proc|selinux|sys|usr(?!/local/)|usr/local/lib/txvbcast|var/lib)\b")
        self.assertEqual({each for each in paths if not system.match(each)}, set())
        symbols = run("find /usr/lib/txvbcast -type f -name '*.so*' -exec objdump -T {} +")
        needed = max(map(int, re.findall(r"\*UND\*.*\(GLIBC_2\.(\d+)", symbols)))
        self.assertIn(f"libc6 (>= 2.{needed})", run("dpkg-query --show --showformat '${Depends}' txvbcast"))
        self.assertNotIn("code object from /", run(f"runuser -u txvbcast -- {PYTHON} -v /usr/bin/vbcast status"))
        run(f"{PYTHON} -O -c 'import json'")  # adds bytecode, which the removal must delete

    def check_callers_environment(self, programs: str) -> None:
        """The programs and their own children start with a job's variables, and pass those on unchanged."""
        run = self.host.run
        run(f"mkdir -p /srv/job; cd /srv/job; {JOB_FILES}")
        caller = f"cd /srv/job; env {JOB_VARIABLES} {programs}"
        printed = run(f"{caller}/vbcast kv lock job -- env").split()
        self.assertEqual(sorted(each for each in printed if each.startswith(("PYTHON", "LC_"))), JOB_VARIABLES.split())
        self.assertIn("portion is 7", run(f"{caller}/twistd --nodaemon --pidfile= --rundir=/ --python $PWD/job.tac"))
        run(f"{caller}/vbcast conformance --timeout 100 --start-timeout 100 FRAME-5")

    def check_plugin_on_pythonpath(self) -> None:
        """The service finds a plugin there, beside libraries of another Python, and so does the upgrade's check."""
        run, override = self.host.run, "/etc/systemd/system/txvbcast@node1.service.d/job.conf"
        settings = "[Service]\\nEnvironment=PYTHONHOME=/usr PYTHONPATH=/srv/job:/srv/plugins"
        run(f"mv /usr/local/lib/txvbcast /srv/plugins; install -D -m 644 <(printf '{settings}') {override}")
        run("systemctl daemon-reload; systemctl restart txvbcast@node1")
        self.assert_serves()
        pid = self.service("MainPID")
        run("/var/lib/dpkg/info/txvbcast.postinst configure 0.0.1")
        self.assertNotEqual(self.service("MainPID"), pid)
        run(f"mv /srv/plugins /usr/local/lib/txvbcast; rm {override}; systemctl daemon-reload")
        run("systemctl restart txvbcast@node1")
        self.assert_serves()

    def check_watcher(self) -> None:
        """The watcher is off, until the manual's commands start it. It runs on through the following steps."""
        run = self.host.run
        self.assertEqual(
            [self.service(each, WATCHER) for each in ("UnitFileState", "ActiveState")], ["disabled", "inactive"]
        )
        self.assertIn("libvirt-guests.service", self.service("Before", WATCHER).split())
        grant, files, settings, start, _ = recipe("libvirt")
        token = max(run(grant).split(), key=len)
        run(f"cd /etc/txvbcast/certs; {files}")
        settings = re.sub("(?m)^WATCH=.*", "WATCH=--uri test:///default gone=node9 test=node1", settings)

        self.configure_watcher("libvirt", settings, token[:-4] + "AAAA")
        self.assert_start_fails(WATCHER, "the cluster rejected the watcher")
        self.configure_watcher("libvirt", settings, token)
        run("chmod 600 /etc/txvbcast-watch/ca.pem")
        self.assert_start_fails(WATCHER, "ca.pem.*Permission denied")
        run("chmod 644 /etc/txvbcast-watch/ca.pem")
        self.host.wait(f"journalctl --unit {WATCHER} | grep 'connected to libvirt'")  # the unit has retried
        self.host.wait(f"journalctl --unit {WATCHER} | grep 'node9.*no such member'")

        run(f"systemctl stop {WATCHER} txvbcast@node1")
        run(re.sub("(?m)^apt.*", "", start))
        self.assertEqual(run(f"ps -o user= -p {self.service('MainPID', WATCHER)}"), "txvbcast\n")
        run("systemctl start txvbcast@node1")
        self.check_management_watchers(token)

    def check_management_watchers(self, token: str) -> None:
        """The manual's settings start the other units, although their platform is down, once the secret is usable."""
        run, ca = self.host.run, "/etc/txvbcast/certs/ca.pem"
        run(f"install -D {ca} /etc/pve/pve-root-ca.pem; cp {ca} /tmp/vcenter-ca.pem")
        for platform, secret in (("proxmox", "proxmox.token"), ("vcenter", "vcenter.password")):
            unit, (files, settings) = f"txvbcast-watch-{platform}", recipe(platform)
            run("cd /tmp; " + re.sub("(?m)^pveum.*\n", "", files))
            self.configure_watcher(platform, re.sub(r"https://\S+", "https://127.0.0.1:1", settings), token)
            self.assert_start_fails(unit, f"{secret} must contain the credential")
            run(f"echo 'a@pve!b=c' >/etc/txvbcast-watch/{secret}; systemctl restart {unit}")
            self.host.wait(f"journalctl --unit {unit} | grep 'cannot watch {platform}.*refused'")
            run(f"systemctl is-active {unit}; systemctl stop {unit}")

    def assert_start_fails(self, unit: str, reason: str) -> None:
        """The start is repeated, because a busy machine can make the watcher take its node for unreachable."""
        self.host.wait(f"systemctl stop {unit}; ! systemctl start {unit}")
        self.host.wait(f"journalctl --unit {unit} | grep '{reason}'")

    def disk_id(self) -> str:
        return str(json.loads(self.host.run("vbcast status --json"))["disk_id"])

    def check_sandbox_and_logind(self) -> None:
        """The manual's commands enable the sandbox, in which the node serves, reloads and gets a delay lock."""
        run = self.host.run
        page = (ROOT / "docs/operations/install.md").read_text()
        (commands,) = [each for each in re.findall("(?s)```\n(.*?)```", page) if "sandbox.conf" in each]
        run(r"sed -i 's/^adapters: \[/&{plugin: logind}, /' /etc/txvbcast/node1.yaml")
        run(commands.replace("sudo ", ""))
        self.assert_serves()
        self.assertIn("NoNewPrivs:\t1\n", run(f"cat /proc/{self.service('MainPID')}/status"))
        run("systemd-analyze security --threshold=30 txvbcast@node1")
        self.host.wait("systemd-inhibit --list | grep txvbcast")
        run("rm -f /bin/kill; systemctl reload txvbcast@node1")
        self.host.wait("journalctl --unit txvbcast@node1 | grep 'reloaded the configuration'")

    def check_clone(self) -> None:
        """After a crash, systemd restarts the node, which detects that the UUID has changed."""
        disk = self.disk_id()
        self.host.run(f"echo second-uuid >{UUID}; kill -KILL {self.service('MainPID')}")
        self.host.wait("journalctl --unit txvbcast@node1 | grep \"was 'first-uuid' and is 'second-uuid'\"")
        self.host.wait("systemctl is-active txvbcast@node1")
        self.assert_serves()
        self.assertNotEqual(self.disk_id(), disk)

    def check_container_image(self) -> None:
        """Check the Containerfile's user, command and health check against the package, which the image also uses."""
        self.host.run("systemctl stop txvbcast@node1")
        self.assertEqual(self.service("Result"), "success")
        stage = last_stage((ROOT / "Containerfile").read_text())
        command = [*json.loads(stage["ENTRYPOINT"]), *json.loads(stage["CMD"])]
        self.assertRegex((ROOT / "Containerfile").read_text(), f"useradd .*--uid {stage['USER']} .* txvbcast\n")
        as_user = ["setpriv", "--reuid=txvbcast", "--regid=txvbcast", "--init-groups"]
        as_first = shlex.join(["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", *as_user, *command])
        node = subprocess.Popen(self.host.command(f"exec {as_first} >/tmp/log 2>&1"))
        self.host.wait(shlex.join([*as_user, *json.loads(stage["HEALTHCHECK"].partition("CMD ")[2])]))
        self.host.run("kill $(pgrep --full '^/usr/lib/txvbcast/bin/python3 .*/twistd ')")
        self.assertEqual(node.wait(container.TIMEOUT_S), 0)
        self.host.run("systemctl start txvbcast@node1")

    def check_removal_and_reinstallation(self) -> None:
        """Removal stops the node and keeps its files. The next installation starts the node again."""
        run = self.host.run
        self.assertNotIn("warning", run("dpkg --remove txvbcast"))
        self.assertEqual(self.service("ActiveState"), "inactive")
        self.assertEqual(self.service("ActiveState", "txvbcast-renew@node1.timer"), "inactive")
        self.assertEqual(self.service("ActiveState", "txvbcast-backup.timer"), "inactive")
        self.assertEqual(self.service("ActiveState", WATCHER), "inactive")
        run("test ! -e /usr/lib/txvbcast; test -e /etc/txvbcast/node1.yaml; test -e /var/lib/txvbcast/node1/log.sqlite")
        self.install(self.package)
        self.assert_serves()
        self.assertEqual(self.service("ActiveState", "txvbcast-backup.timer"), "active")

    def check_purge(self) -> None:
        """A purge sets the node aside, and the manual's commands put it back."""
        run = self.host.run
        run("vbcast backup /tmp/backup")
        disk = self.disk_id()
        self.assertIn("/etc/txvbcast.old-", run("dpkg --purge txvbcast"))
        self.install(self.package)
        self.assertEqual(run("find /etc/txvbcast /var/lib/txvbcast -mindepth 1; pgrep --uid txvbcast || true"), "")
        page = (ROOT / "docs/operations/upgrading.md").read_text()
        (commands,) = [each for each in blocks(page) if ".old-TIME" in each]
        run(commands.replace("TIME", "*").replace("nodeK", "node1"))
        self.assert_serves()
        self.assertEqual(self.disk_id(), disk)
        run("dpkg --purge txvbcast; test ! -e /etc/txvbcast; test ! -e /var/lib/txvbcast")
        self.assertEqual(run("find /etc/systemd/system -lname '*txvbcast*'; pgrep --uid txvbcast || true"), "")

    def check_tar_file(self) -> None:
        """With only the tar file, ``--systemd`` installs the account and the units."""
        run = self.host.run
        self.unpack_tar(self.package)
        run("userdel txvbcast; ln -s /opt/txvbcast/bin/vbcast /usr/bin")
        restore = "vbcast restore /tmp/backup --host 127.0.0.1 --systemd"
        self.assertIn("belongs to another user", run(f"chown 1234 /opt/txvbcast; ! {restore}"))
        self.assertIn("cannot run txvbcast", run(f"chown 0 /opt/txvbcast; chmod 700 /opt/txvbcast; ! {restore}"))
        run("test ! -e /etc/txvbcast; chmod 755 /opt/txvbcast")
        run("mount --mkdir -t tmpfs -o mode=755 volume /var/lib/txvbcast/node1")
        run("mkdir /var/lib/txvbcast/node1/lost+found")
        self.assertIn("Started the service txvbcast@node1", run(f"umask 077; {restore}"))
        self.assert_serves()
        self.check_callers_environment("/opt/txvbcast/bin")
        self.assertEqual((self.service("User"), self.service("UnitFileState")), ("txvbcast", "enabled"))
        self.assertIn("/var/lib/txvbcast/node1", self.service("RequiresMountsFor"))
        run("systemctl start txvbcast-renew@node1.service; vbcast reset --yes")
        self.assertEqual((self.service("ActiveState"), self.service("UnitFileState")), ("inactive", "disabled"))
        run("cd /var/lib/txvbcast/node1; test -e node1.old-*/log.sqlite -a ! -e log.sqlite -a -O lost+found")
        run(f"rm -r /etc/txvbcast/certs; {restore} --no-start")
        create = "vbcast create --host 127.0.0.1 --systemd --home '/srv/a %n $b'"
        self.assertIn("remove it if it is unused", run(f"! {create}"))
        run(f"rm /etc/systemd/system/txvbcast@.service; {create}; test -e /srv/a*/node1/log.sqlite")
