"""The purge in ``debian/postrm``, in a mount namespace whose ``/etc`` and ``/var/lib`` are empty."""

import os
import re
import shlex
from typing import Final

from twisted.trial import unittest

from tests import ROOT, child_timeouts
from tests.blackbox import machine
from tests.patience import WAIT_S
from tests.tiers import thorough

#: ``node`` fills the package's directories. ``exposed`` lists the files that the service's user can read.
PRELUDE: Final = f"""\
mount -t tmpfs -o mode=755 etc /etc
mount -t tmpfs -o mode=755 lib /var/lib
mkdir /etc/txvbcast /var/lib/txvbcast
data=/var/lib/txvbcast/node1
volume() {{ mkdir -p "$1"; mount -t tmpfs -o "mode=750,uid=840,gid=840${{2:-}}" volume "$1"; }}
node() {{
    mkdir -p /etc/txvbcast/certs $data/states
    touch /etc/txvbcast/node1.yaml /etc/txvbcast/certs/ca-key.pem $data/log.sqlite $data/.hidden "$data/states/a b"
    find /var/lib/txvbcast -name '*.old-*' -prune -o -exec chown 840:840 {{}} +
}}
purge() {{ sh {shlex.quote(str(ROOT / "debian/postrm"))} purge; }}
inodes() {{ find /etc /var/lib -type f -printf '%D %i\\n' | sort; }}
files() {{ find /etc /var/lib -type f | LC_ALL=C sort; }}
exposed() {{
    cd /; setpriv --reuid 840 --regid 840 --clear-groups find /etc /var/lib -type f -readable 2>/dev/null || true
}}
"""
#: Purges, and checks that it has kept every file without copying it, and hidden it from the service's user.
PURGE: Final = 'before=$(inodes); purge; [ "$(inodes)" = "$before" ]; [ -z "$(exposed)" ]\n'


@thorough
class PurgeTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        if missing := "needs root" if os.geteuid() else machine.lack("namespaces"):
            raise unittest.SkipTest(missing)

    def shell(self, script: str) -> str:
        """Run a script that must succeed, and return its output with T in place of each time."""
        done = child_timeouts.run(machine.isolated("sh", "-exc", PRELUDE + script), WAIT_S, text=True)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return re.sub(r"\.old-\d{8}-\d{6}", ".old-T", done.stdout)

    def test_directories_are_renamed_and_reported(self) -> None:
        lines = self.shell(f"node; {PURGE} [ ! -e /etc/txvbcast ]; [ ! -e /var/lib/txvbcast ]").splitlines()
        self.assertEqual(lines[1:-1], ["  /etc/txvbcast.old-T", "  /var/lib/txvbcast.old-T"])
        self.assertIn("readable only by root", lines[0])
        self.assertIn("To erase them, run 'rm -r'", lines[-1])

    def test_host_without_nodes_keeps_nothing(self) -> None:
        self.assertEqual(self.shell("purge; purge; find /etc /var/lib -mindepth 1"), "")

    def test_earlier_purges_are_not_overwritten(self) -> None:
        clock = "mkdir /etc/bin; printf '#!/bin/sh\\n/bin/date -d @0 \"$@\"' >/etc/bin/date; chmod 711 /etc/bin/date"
        output = self.shell(f"{clock}; PATH=/etc/bin:$PATH; volume $data; node; {PURGE} node; {PURGE} files")
        self.assertEqual(output.count("/etc/txvbcast.old-T/certs/ca-key.pem"), 2)
        self.assertEqual(output.count("/var/lib/txvbcast/node1/node1.old-T/log.sqlite"), 2)

    def test_mount_points_at_any_depth_keep_their_path_owner_and_mode(self) -> None:
        mounts = "/etc/txvbcast/certs /var/lib/txvbcast $data/states"
        output = self.shell(f"""\
            volume /etc/txvbcast/certs; volume /var/lib/txvbcast
            mkdir -p /var/lib/other $data/states /var/lib/txvbcast/lost+found; mount --bind /var/lib/other $data/states
            node; modes=$(stat -c '%u %g %a' {mounts} $data)
            {PURGE}
            [ "$(stat -c '%u %g %a' {mounts} $data)" = "$modes" ]; [ -d /var/lib/txvbcast/lost+found ]
            for each in {mounts}; do mountpoint -q $each; done
            umount $data/states; files""")
        expected = [
            "/etc/txvbcast/certs/certs.old-T/ca-key.pem",
            "/etc/txvbcast/txvbcast.old-T/node1.yaml",
            "/var/lib/other/states.old-T/a b",
            "/var/lib/txvbcast/node1/node1.old-T/.hidden",
            "/var/lib/txvbcast/node1/node1.old-T/log.sqlite",
        ]
        self.assertEqual(output.splitlines()[-5:], expected)
        self.assertIn("\n  /var/lib/txvbcast/node1/states/states.old-T\n", output)

    def test_files_on_a_full_volume_are_renamed_in_place(self) -> None:
        fill = "volume $data ,nr_inodes=5; node; if mkdir $data/more; then exit 1; fi"
        output = self.shell(f"{fill}; {PURGE} LC_ALL=C ls -A $data")
        self.assertEqual(output.splitlines()[-3:], [".hidden.old-T", "log.sqlite.old-T", "states.old-T"])

    def test_data_behind_inner_links_is_reported(self) -> None:
        links = "mv $data '/var/lib/else where'; ln -s '../else where' $data; ln -s node1.yaml /etc/txvbcast/alias"
        lines = self.shell(f"node; {links}; purge; [ -e '/var/lib/else where/log.sqlite' ]").splitlines()
        self.assertIn("Symbolic links lead to these paths", lines[-2])
        self.assertEqual(lines[-1], "  /var/lib/else where")

    def test_tokens_of_watchers_are_kept_and_reported(self) -> None:
        settings = "/etc/txvbcast-watch/libvirt.env"
        self.assertEqual(self.shell("mkdir /etc/txvbcast-watch; purge"), "")
        output = self.shell(f"mkdir /etc/txvbcast-watch; touch {settings}; purge; [ -e {settings} ]")
        self.assertIn("tokens and passwords remain in /etc/txvbcast-watch", output)

    def test_destination_of_a_link_is_unchanged(self) -> None:
        link = "node; mv /var/lib/txvbcast /var/lib/elsewhere; ln -s elsewhere /var/lib/txvbcast"
        output = self.shell(f"{link}; purge; [ ! -e /var/lib/txvbcast ]; stat -c '%u %a' /var/lib/elsewhere")
        self.assertIn("/var/lib/elsewhere is unchanged", output)
        self.assertEqual(output.splitlines()[-1], "840 755")
