"""Support for tests of ``vbcast watch libvirt`` with real libvirt daemons and real nodes."""

import os
import signal
import subprocess
from pathlib import Path

from tests import ROOT
from tests.adapters import libvirt_daemons
from tests.adapters.libvirt_daemons import GUEST, GUEST_UUID, VBCAST, Daemon, guest_xml, require
from tests.cli.invocation import vbcast
from tests.cluster.running import ClusterCase
from tests.patience import WAIT_S


class Watcher:
    """A watcher's process and its log."""

    def __init__(self, log, words, environment):
        self._log = log
        with log.open("w") as output:
            self.process = subprocess.Popen(words, env=environment, stdin=subprocess.DEVNULL, stderr=output)

    @property
    def log(self):
        return self._log.read_text()

    def stop(self, number=signal.SIGTERM):
        if self.process.poll() is None:
            self.process.send_signal(number)
        return self.process.wait(WAIT_S)


class WatcherCase(ClusterCase):
    """A base class with a cluster, and a token that may announce only for the ``members``."""

    members = ("node1",)
    has_other_clients = True
    timeout = 3 * WAIT_S

    def setUp(self):
        require(libvirt_daemons.missing())
        super().setUp()
        self.hosts = self.enterContext(libvirt_daemons.directory())
        self.token = ""

    def host(self, name="a"):
        daemon = Daemon(self.hosts / name)
        self.addCleanup(daemon.kill)
        daemon.start()
        return daemon

    def run_cluster(self):
        super().run_cluster()
        if self.closed:
            self.admin("role", "add", "hosts")
            for member in self.members:
                self.admin("role", "allow", "hosts", "announce", member)
            self.admin("user", "add", "hypervisor", "--role", "hosts")
            self.token = max(self.admin("user", "token", "hypervisor").split(), key=len)
            self._wait_everywhere()

    def admin(self, *words):
        return vbcast("--node", self.cluster[2].api.url, "--cert", self.cluster.admin, *words).stdout

    def spawn(self, uri, *pairs, token=None):
        nodes = ",".join(self.cluster[k].api.url for k in (1, 3))  # the watcher finds node 2 itself
        environment = {"PYTHONPATH": str(ROOT), "PATH": os.environ["PATH"], "VBCAST_NODE": nodes}
        if self.closed:
            environment |= {"VBCAST_TOKEN": token or self.token, "VBCAST_CA": self.cluster.admin.with_name("ca.pem")}
        words = [VBCAST, "watch", "libvirt", "--uri", uri, *(pairs or [f"{GUEST_UUID}=node1"])]
        watcher = Watcher(Path(self.mktemp()).absolute(), words, environment)
        self.addCleanup(lambda: self.assertNotIn("Traceback", watcher.log))
        self.addCleanup(watcher.stop)
        return watcher

    def watch(self, daemon):
        watcher = self.spawn(daemon.uri)
        self.wait_logged(watcher, "connected to libvirt")
        return watcher

    def wait_logged(self, watcher, text, count=1):
        self.wait_until(repr(text), lambda: watcher.log.count(text) >= count or watcher.process.poll() is not None)
        self.assertGreaterEqual(watcher.log.count(text), count, watcher.log)

    def create(self, daemon, **options):
        with daemon.connection() as connection:
            connection.createXML(guest_xml(**options))

    def do(self, daemon, method, *arguments, guest=GUEST):
        with daemon.connection() as connection:
            getattr(connection.lookupByName(guest), method)(*arguments)

    def row(self):
        return self.cluster[3].status()["members"][0]

    def wait_absent(self, kind="suspend"):
        self.wait_until(f"node 1 is absent for {kind}", lambda: self.row()["kind"] == kind)
        self.wait_until("node 1 knows that", lambda: self.cluster[1].status()["state"] == "inactive")

    def announced(self, node_id):
        """Return the absences that a node has announced itself."""
        changes = self.cluster[node_id].api.get("/v1/inactive").objects("changes")
        return [each for each in changes if not each["adopted"]]

    def suspend_and_resume(self, daemon):
        self.do(daemon, "suspend")
        self.wait_absent()
        self.do(daemon, "resume")
        self.wait_home()

    def run_cluster_with(self, settings):
        for node in self.cluster.nodes.values():
            node.config.write_text(node.config.read_text() + settings + "\n")
        self.run_cluster()
