"""The manual's procedure upgrades a busy cluster of the last release, and rolls it back.

Three hosts each run a node with an SQL manager, instances of two external managers, ``kv lead`` and a freeze hook. A
hypervisor runs a watcher, and a libvirt guest without an operating system that stands for the first host. The last
release writes all files, with TLS, and the commands on the hosts have no credentials.
"""

from __future__ import annotations

import itertools
import json
import shutil
import signal
from collections import Counter
from contextlib import closing, contextmanager
from pathlib import Path
from time import monotonic, sleep

import apsw
from twisted.trial import unittest

from tests import ROOT
from tests.adapters import libvirt_daemons
from tests.adapters.libvirt_daemons import GUEST, GUEST_UUID, Daemon, guest_xml
from tests.cluster.forked import POLL_INTERVAL_S
from tests.cluster.load import COMMITTED, UNKNOWN, Load, Submission, put
from tests.cluster.running import set_long_heartbeat_timeout
from tests.docs.pages import DOCS
from tests.patience import WAIT_S
from tests.released.hosts import Host
from tests.released.trees import LAST_RELEASE, RELEASED_LEVEL, tree_of
from tests.tiers import thorough
from txvbcast.admin_client.http_client import Api
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.wire.messages import LEVEL

HERE = Path(__file__).parent
NODES = (1, 2, 3)
#: The external managers. The second needs no vote.
EXTERNAL = ("orders", "mail")
MANAGERS = ("kv", "ledger", *EXTERNAL)

# The procedure's commands.
STATUS = "vbcast --json status"
CHECK = "vbcast check-corruption"
BACKUP = "vbcast backup FILE"
WAIT = "vbcast wait --all --timeout 10m"

SETTINGS = """
snapshot_every: 40KiB
resource_managers:
  - {name: kv, plugin: kv}
  - {name: ledger, plugin: ledger, options: {url: "sqlite://DATABASE"}}
  - {name: orders, plugin: program}
  - {name: mail, plugin: program, options: {default_mode: broadcast}}
"""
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


def write_to(rm, k):
    """Return a write through node ``k`` whose key or payload is its request ID."""
    write = put(k)
    return write if rm == "kv" else Submission(write.request_id, k, rm, write.request_id.encode(), write.mode)


class TextTests(unittest.SynchronousTestCase):
    def test_manual_has_the_tested_steps_in_their_order(self):
        rest = (DOCS / "operations/upgrading.md").read_text().partition("## Rolling upgrade")[2].partition("\n#")[0]
        for step in f"`{STATUS}`", "take a backup", f"`{WAIT}`":
            _, found, rest = rest.partition(step)
            self.assertTrue(found, step)


@thorough
class RollingUpgradeTests(unittest.SynchronousTestCase):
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

    def level(self):
        return json.loads(self.hosts[1].run(STATUS).stdout)["level"]

    # --- the cluster ---

    def setUp(self):
        libvirt_daemons.require(libvirt_daemons.missing())
        self.released = tree_of(LAST_RELEASE)
        self.directory = Path(self.mktemp()).absolute()
        self.base_port, claim = claim_base_port(len(NODES))
        self.addCleanup(claim.close)
        self.machines = []
        self.hosts = {k: self.add_machine(f"host{k}", VBCAST_NODE=self.address(k)) for k in NODES}
        self.hosts[1].run(f"vbcast init ../cluster --nodes {len(NODES)} --base-port {self.base_port}")
        self.admin = self.directory / "cluster/certs/admin.pem"
        self.credentials = ClientCredentials(cert=self.admin)
        self.apis = {k: Api(f"https://{self.address(k)}", self.credentials) for k in NODES}
        set_long_heartbeat_timeout(map(self.config, NODES))
        (self.directory / "leaders.txt").touch()
        for k in NODES:
            self.set_up_host(k)
            self.start_node(k)
        self.hosts[1].run(WAIT)
        for k in NODES:
            self.start_instances(k)
            self.start_lead(k)
        self.set_up_hypervisor()

    def add_machine(self, name, **variables):
        host = Host(self.directory / name, variables)
        host.install(self.released)
        self.machines.append(host)
        self.addCleanup(host.stop_all)
        return host

    def set_up_host(self, k):
        host, config = self.hosts[k], self.config(k)
        (plugins := host.directory / "twisted/plugins").mkdir(parents=True)
        shutil.copy(HERE / "ledger_plugin.py", plugins)
        with closing(apsw.Connection(str(host.directory / "ledger.db"))) as database:
            database.execute("CREATE TABLE entries (number INTEGER PRIMARY KEY, name TEXT)")
        config.write_text(config.read_text() + SETTINGS.replace("DATABASE", str(host.directory / "ledger.db")))
        host.write_script("job", JOB)
        host.write_script("freeze-hook", host.run(f"python -c '{PRINT_HOOK}' {host.directory}/bin/vbcast").stdout)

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

    def config(self, k):
        return self.directory / f"cluster/node{k}.yaml"

    def address(self, k, offset=2):
        """Return a node's HTTP address, or that of another of its ports."""
        return f"127.0.0.1:{self.base_port + 10 * k + offset}"

    def start_node(self, k):
        self.hosts[k].start(
            "node", "python", "-m", "twisted", "--log-format=text", "vbcast", "--config", self.config(k)
        )

    def start_lead(self, k):
        self.hosts[k].start("lead", *f"vbcast kv lead scheduler --runs-on node{k} -- job {k}".split())

    def start_instances(self, k):
        nodes = ",".join(self.address(each, 1) for each in sorted(NODES, key=lambda each: each != k))
        self.hosts[k].start("instances", "python", HERE / "instance_program.py", self.admin, ",".join(EXTERNAL), nodes)

    def start_watcher(self):
        self.hypervisor.start("watcher", "vbcast", "watch", "libvirt", "--uri", self.libvirt.uri, f"{GUEST_UUID}=node1")
        starts = next(self.watcher_starts)
        self.wait_until("it watches", lambda: self.hypervisor.log("watcher").count("connected to libvirt") == starts)

    def wait_until(self, what, condition):
        """Wait for a condition, while every program must keep running."""
        until_s = monotonic() + WAIT_S
        while True:
            for host in self.machines:
                host.check_running()
            if condition():
                return
            if monotonic() > until_s:
                raise TimeoutError(f"timed out waiting until {what}; see {self.directory}")
            sleep(POLL_INTERVAL_S)

    # --- the load and the pauses ---

    @contextmanager
    def busy(self):
        """Write to every manager through every node, and check the outcome afterwards."""
        managers = itertools.cycle(MANAGERS)
        addresses = {k: ("127.0.0.1", self.base_port + 10 * k + 2) for k in NODES}
        with Load(addresses, 20, lambda k: write_to(next(managers), k), self.credentials.context) as self.load:
            self.wait_for_writes()
            yield
        self.check_writes()
        self.check_leaders()
        self.hosts[1].run(CHECK)
        for host in self.machines:
            for name in host.programs:
                self.assertNotRegex(host.log(name), "Traceback|#critical|#error|Unhandled error")

    def wait_for_writes(self):
        """Wait until each manager has acknowledged a few new writes."""
        first = len(self.load.submissions)

        def has_progressed():
            counts = Counter(each.rm for each in self.load.submissions[first:] if each.kind == COMMITTED)
            return all(counts[rm] >= 3 for rm in MANAGERS)

        self.wait_until("each manager takes writes", has_progressed)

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

    # --- the checks ---

    def versions(self, k):
        """Return the version of each key that the load has written, as a node has it."""
        listing = self.apis[k].get("/v1/kv", {"prefix": "put-", "consistency": "local"}, WAIT_S)
        return {item["key"]: item["version"] for item in listing.objects("items")}

    def contents(self, k, rm):
        """Return the request IDs of the writes that a host's copy of a manager holds."""
        directory = self.hosts[k].directory
        if rm == "kv":
            return list(self.versions(k))
        if rm == "ledger":
            with closing(apsw.Connection(str(directory / "ledger.db"))) as database:
                return [name for (name,) in database.execute("SELECT name FROM entries ORDER BY number")]
        return (directory / f"{rm}.txt").read_text().split()

    def check_writes(self):
        """Check that all copies hold each acknowledged write once, and no write that has failed for certain."""
        for rm in MANAGERS:
            writes = [each for each in self.load.submissions if each.rm == rm]
            acknowledged = {each.request_id for each in writes if each.kind == COMMITTED}
            unknown = {each.request_id for each in writes if each.kind == UNKNOWN}
            last = self.write_last(rm)
            first, *others = (self.contents(k, rm) for k in NODES)
            self.assertEqual(others, [first] * len(others), rm)
            self.assertEqual(sorted(each for each in first if each not in unknown), sorted({*acknowledged, last}), rm)
            self.assertEqual(len(first), len(set(first)), rm)
        seqs = {each.request_id: each.facts["seq"] for each in self.load.committed() if each.rm == "kv"}
        for k in NODES:  # a key that was written again would have a later version
            self.assertEqual(seqs.items() - self.versions(k).items(), set())

    def write_last(self, rm):
        """Commit one more write, wait until every copy has it, and return its request ID."""
        last = write_to(rm, 1)
        self.apis[1].send("POST", "/v1/tx", body={**json.loads(last.body()), "timeout_ms": 60_000}, wait_s=WAIT_S)
        self.wait_until(f"{rm} has caught up", lambda: all(last.request_id in self.contents(k, rm) for k in NODES))
        return last.request_id

    def check_leaders(self):
        events, _, tokens = zip(*self.leaders(), strict=True)
        self.assertEqual(set(events), {"leads"})
        self.assertEqual(list(tokens), sorted(set(tokens)))
