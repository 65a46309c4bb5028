"""The manual's procedure upgrades a busy cluster of the last release, and rolls it back.

The three hosts of :class:`.UpgradeCase` also run ``kv lead`` and a freeze hook. A hypervisor runs a watcher, and a
libvirt guest without an operating system that stands for the first host.
"""

import itertools
import signal
from contextlib import contextmanager

from twisted.trial import unittest

from tests import ROOT
from tests.adapters import libvirt_daemons
from tests.adapters.libvirt_daemons import GUEST, GUEST_UUID, Daemon, guest_xml
from tests.docs.pages import DOCS
from tests.patience import WAIT_S
from tests.released.trees import RELEASED_LEVEL
from tests.released.upgrade_case import BACKUP, CHECK, NODES, STATUS, WAIT, UpgradeCase
from tests.tiers import thorough
from txvbcast.wire.messages import LEVEL

#: The leader's command. The kernel's lock on a file shows an overlap, and the slow exit widens one.
JOB = """\
#!/bin/sh
exec 9>../job.lock
flock --nonblock 9 || echo "overlap $1 $VBCAST_LOCK_TOKEN" >>../leaders.txt
trap 'sleep 0.5; exit' TERM
echo "leads $1 $VBCAST_LOCK_TOKEN" >>../leaders.txt
while :; do sleep 0.2; done
"""
#: Prints the script that ``vbcast platform setup`` installs.
PRINT_HOOK = "import sys; from txvbcast.cli.platform.hook_script import *; print(HookScript(sys.argv[1]).text)"


class TextTests(unittest.SynchronousTestCase):
    def test_manual_has_the_tested_steps_in_their_order(self):
        rest = (DOCS / "operations/upgrading.md").read_text().partition("## Rolling upgrade")[2].partition("\n#")[0]
        for step in f"`{STATUS}`", "take a backup", f"`{WAIT}`":
            _, found, rest = rest.partition(step)
            self.assertTrue(found, step)


@thorough
class RollingUpgradeTests(UpgradeCase):
    def test_upgrade_loses_no_write_and_runs_one_leader(self):
        with self.busy():
            self.prepare()
            self.pause_hosts()
            for k in NODES:
                self.assertEqual(self.level(), RELEASED_LEVEL)
                self.change_version(k, ROOT)
                self.pause_hosts()
            self.assertEqual(self.level(), LEVEL)
            self.upgrade_other_machines()
            self.pause_hosts()
            if LEVEL == RELEASED_LEVEL:  # only then can a cluster roll back after its last node
                for k in NODES:
                    self.change_version(k, self.released)
                self.pause_hosts()

    def test_rollback_works_until_all_nodes_run_this_version_together(self):
        with self.busy():
            self.prepare()
            for k, tree in (1, ROOT), (2, ROOT), (1, self.released), (3, ROOT):
                self.change_version(k, tree)
            self.pause_hosts()
            for k in 2, 3:
                self.change_version(k, self.released)
            self.assertEqual(self.level(), RELEASED_LEVEL)
            self.pause_hosts()

    # --- the procedure ---

    def prepare(self):
        """Check the cluster, and take a backup."""
        self.assertEqual(self.level(), RELEASED_LEVEL)
        self.hosts[1].run(CHECK)
        self.assertNotIn("Warning", self.hosts[1].run(BACKUP).stderr)

    def change_version(self, k, tree):
        """Upgrade a host, or roll it back."""
        host = self.hosts[k]
        host.stop("lead")
        host.stop("node")
        self.wait_for_writes()
        host.install(tree)
        self.install_hook(host)
        self.start_node(k)
        host.run(WAIT)
        self.start_lead(k)
        self.wait_for_writes()

    def upgrade_other_machines(self):
        """Restart the watcher and the instances with this version."""
        self.hypervisor.install(ROOT)
        self.hypervisor.stop("watcher")
        self.start_watcher()
        for k, host in self.hosts.items():
            host.stop("instances")
            self.start_instances(k)
            self.wait_for_writes()
        self.assertNotIn("Warning", self.hosts[1].run(BACKUP).stderr)

    # --- the cluster ---

    def setUp(self):
        libvirt_daemons.require(libvirt_daemons.missing())
        super().setUp()
        (self.directory / "leaders.txt").touch()
        for k, host in self.hosts.items():
            host.write_script("job", JOB)
            self.install_hook(host)
            self.start_lead(k)
        self.set_up_hypervisor()

    def set_up_hypervisor(self):
        for command in "role add hosts", "role allow hosts announce", "user add hypervisor --role hosts":
            self.hosts[1].run(f"vbcast {command}")
        self.hypervisor = self.add_machine(
            "hypervisor",
            VBCAST_TOKEN=max(self.hosts[1].run("vbcast user token hypervisor").stdout.split(), key=len),
            VBCAST_CA=str(self.admin.with_name("ca.pem")),
            VBCAST_NODE=",".join(api.url for api in self.apis.values()),
        )
        self.libvirt = Daemon(self.enterContext(libvirt_daemons.directory()))
        self.addCleanup(self.libvirt.kill)
        self.libvirt.start()
        with self.libvirt.connection() as connection:
            connection.createXML(guest_xml())
        self.watcher_starts = itertools.count(1)
        self.start_watcher()

    def install_hook(self, host):
        host.write_script("freeze-hook", host.run(f"python -c '{PRINT_HOOK}' {host.directory}/bin/vbcast").stdout)

    def start_lead(self, k):
        self.hosts[k].start("lead", *f"vbcast kv lead scheduler --runs-on node{k} -- job {k}".split())

    def start_watcher(self):
        self.hypervisor.start("watcher", "vbcast", "watch", "libvirt", "--uri", self.libvirt.uri, f"{GUEST_UUID}=node1")
        starts = next(self.watcher_starts)
        self.wait_until("it watches", lambda: self.hypervisor.log("watcher").count("connected to libvirt") == starts)

    # --- the leader and the pauses ---

    @contextmanager
    def busy(self):
        with super().busy():
            yield
        self.check_leaders()

    def leaders(self):
        """Return the event, the host and the fencing token of each start of the job."""
        lines = map(str.split, (self.directory / "leaders.txt").read_text().splitlines())
        return [(event, int(k), int(token)) for event, k, token in lines]

    def pause_hosts(self):
        """Pause the leader's host as a backup does, and the first host as its hypervisor does."""
        self.wait_until("a leader runs", self.leaders)
        k = self.leaders()[-1][1]
        self.assertEqual(self.hosts[k].run("freeze-hook freeze").stderr, "")
        self.stay_paused(k, "snapshot")
        self.assertEqual(self.hosts[k].run("freeze-hook thaw").stderr, "")
        self.hosts[k].run(WAIT)
        with self.libvirt.connection() as connection:
            connection.lookupByName(GUEST).suspend()
            self.stay_paused(1, "suspend")
            connection.lookupByName(GUEST).resume()
        self.hosts[1].run(WAIT)

    def stay_paused(self, k, kind):
        """Freeze a host once its absence is known and another host leads, while the others keep committing."""
        other = self.apis[k % len(NODES) + 1]

        def row():
            return other.get("/v1/status", wait_s=WAIT_S).objects("members")[k - 1]

        self.wait_until(f"node {k} is absent for {kind}", lambda: row()["kind"] == kind)
        self.wait_until("another host leads", lambda: self.leaders()[-1][1] != k)
        self.hosts[k].signal_all(signal.SIGSTOP)
        try:
            self.wait_for_writes()
            self.assertEqual(row()["standing"], "inactive")
        finally:
            self.hosts[k].signal_all(signal.SIGCONT)

    def check_leaders(self):
        events, _, tokens = zip(*self.leaders(), strict=True)
        self.assertEqual(set(events), {"leads"})
        self.assertEqual(list(tokens), sorted(set(tokens)))
