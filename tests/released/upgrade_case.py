"""A busy cluster of the last release, with every kind of resource manager.

Three hosts each run a node with an SQL manager and one that provides only ``snapshot()``, and instances of two external
managers. The last release writes all files, with TLS, and the commands on the hosts have no credentials.
"""

import itertools
import json
import shutil
from collections import Counter
from contextlib import closing, contextmanager
from pathlib import Path
from time import monotonic, sleep

import apsw
from twisted.trial import unittest

from tests.cluster.forked import POLL_INTERVAL_S
from tests.cluster.load import COMMITTED, UNKNOWN, Load, Submission, put
from tests.cluster.running import set_long_heartbeat_timeout
from tests.patience import WAIT_S
from tests.released.hosts import Host
from tests.released.trees import LAST_RELEASE, tree_of
from txvbcast.admin_client.http_client import Api
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.security.client_credentials import ClientCredentials

HERE = Path(__file__).parent
NODES = (1, 2, 3)
#: The external managers. The second needs no vote.
EXTERNAL = ("orders", "mail")
MANAGERS = ("kv", "ledger", "notes", *EXTERNAL)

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
  - {name: notes, plugin: journal}
  - {name: orders, plugin: program}
  - {name: mail, plugin: program, options: {default_mode: broadcast}}
"""


def write_to(rm, k):
    """Return a write through node ``k`` whose key or payload is its request ID."""
    write = put(k)
    return write if rm == "kv" else Submission(write.request_id, k, rm, write.request_id.encode(), write.mode)


class UpgradeCase(unittest.SynchronousTestCase):
    """Starts the cluster. A test changes its versions inside :meth:`busy`.

    :cvar spare_nodes: the number of further nodes for which ports are claimed.
    """

    spare_nodes = 0
    settings = SETTINGS
    writes_per_s = 20

    def setUp(self):
        self.released = tree_of(LAST_RELEASE)
        self.directory = Path(self.mktemp()).absolute()
        self.base_port, claim = claim_base_port(len(NODES) + self.spare_nodes)
        self.addCleanup(claim.close)
        self.machines = []
        self.hosts = {k: self.add_machine(f"host{k}", VBCAST_NODE=self.address(k)) for k in NODES}
        self.hosts[1].run(f"vbcast init ../cluster --nodes {len(NODES)} --base-port {self.base_port}")
        self.admin = self.directory / "cluster/certs/admin.pem"
        self.credentials = ClientCredentials(cert=self.admin)
        self.apis = {k: Api(f"https://{self.address(k)}", self.credentials) for k in NODES}
        set_long_heartbeat_timeout(map(self.config, NODES))
        for k in NODES:
            self.set_up_host(k)
            self.start_node(k)
        self.hosts[1].run(WAIT)
        for k in NODES:
            self.start_instances(k)

    def add_machine(self, name, **variables):
        host = Host(self.directory / name, variables)
        host.install(self.released)
        self.machines.append(host)
        self.addCleanup(host.stop_all)
        return host

    def set_up_host(self, k):
        self.install_managers(k)
        settings = self.settings.replace("DATABASE", str(self.hosts[k].directory / "ledger.db"))
        self.config(k).write_text(self.config(k).read_text() + settings)

    def install_managers(self, k):
        host = self.hosts[k]
        (plugins := host.directory / "twisted/plugins").mkdir(parents=True)
        shutil.copy(HERE / "ledger_plugin.py", plugins)
        shutil.copy(HERE / "journal_plugin.py", plugins)
        shutil.copy(HERE / "instance_program.py", host.directory)
        with closing(apsw.Connection(str(host.directory / "ledger.db"))) as database:
            database.execute("CREATE TABLE entries (number INTEGER PRIMARY KEY, name TEXT)")

    def config(self, k):
        return self.directory / f"cluster/node{k}.yaml"

    def address(self, k, offset=2):
        """Return a node's HTTP address, or that of another of its ports."""
        return f"127.0.0.1:{self.base_port + 10 * k + offset}"

    def start_node(self, k):
        self.hosts[k].start(
            "node", "python", "-m", "twisted", "--log-format=text", "vbcast", "--config", self.config(k)
        )

    def start_instances(self, k, node_ids=None):
        nodes = ",".join(self.address(each, 1) for each in sorted(node_ids or self.hosts, key=lambda each: each != k))
        self.hosts[k].start("instances", "python", HERE / "instance_program.py", self.admin, ",".join(EXTERNAL), nodes)

    def level(self):
        return json.loads(self.hosts[1].run(STATUS).stdout)["level"]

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

    # --- the load ---

    @contextmanager
    def busy(self):
        """Write to every manager through every node, and check the outcome afterwards."""
        managers = itertools.cycle(MANAGERS)
        addresses = {k: ("127.0.0.1", self.base_port + 10 * k + 2) for k in NODES}
        self.load = Load(addresses, self.writes_per_s, lambda k: write_to(next(managers), k), self.credentials.context)
        with self.load:
            self.wait_for_writes()
            yield
        self.check_writes()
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

    # --- the checks ---

    def check_writes(self):
        """Check that all copies hold each acknowledged write once, and no write that has failed for certain."""
        for rm in MANAGERS:
            writes = [each for each in self.load.submissions if each.rm == rm]
            acknowledged = {each.request_id for each in writes if each.kind == COMMITTED}
            unknown = {each.request_id for each in writes if each.kind == UNKNOWN}
            last = self.write_last(rm)
            first, *others = (self.contents(k, rm) for k in self.hosts)
            self.assertEqual(others, [first] * len(others), rm)
            self.assertEqual(sorted(each for each in first if each not in unknown), sorted({*acknowledged, last}), rm)
            self.assertEqual(len(first), len(set(first)), rm)
        seqs = {each.request_id: each.facts["seq"] for each in self.load.committed() if each.rm == "kv"}
        for k in self.hosts:  # a key that was written again would have a later version
            self.assertEqual(seqs.items() - self.versions(k).items(), set())

    def write_last(self, rm):
        """Commit one more write, wait until every copy has it, and return its request ID."""
        last = write_to(rm, 1)
        self.apis[1].send("POST", "/v1/tx", body={**json.loads(last.body()), "timeout_ms": 60_000}, wait_s=WAIT_S)
        self.wait_until(f"{rm} has caught up", lambda: all(last.request_id in self.contents(k, rm) for k in self.hosts))
        return last.request_id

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
