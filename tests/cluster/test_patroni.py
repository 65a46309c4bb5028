"""PostgreSQL under Patroni, with its leader key in a cluster, while machines are frozen and killed.

A machine consists of a node, a Patroni process and a PostgreSQL server, which are stopped together.
"""

import datetime
import shutil
import subprocess
import sys
import time
from collections.abc import Callable

import psycopg

from tests.cluster.databases import EXAMPLE, Database, switch_over
from tests.cluster.running import ClusterCase
from tests.tiers import THOROUGH, thorough
from txvbcast.security.cert_dir import CertDirectory

#: Longer than the time after which Patroni gives up on a leader.
PATRONI_TIMEOUT_S = 90.0
#: The healthy state for each role. A replica that is not streaming yet may have no data.
HEALTHY_STATES = {"leader": "running", "replica": "streaming"}
#: The announced duration of a freeze.
EXPECTED = "60s"


@thorough
class MachinesTests(ClusterCase):
    """PostgreSQL runs on machines 1 and 2, and a node runs on each of three machines."""

    timeout = 600
    has_other_clients = True

    def make_databases(self) -> None:
        """Start the cluster, with the first server as the leader and the second as its replica."""
        self.folder = self.start().directory.parent
        shutil.copy(EXAMPLE / "freeze.sh", self.folder)
        certs = CertDirectory(self.cluster.directory / "certs")
        certs.add_user("patroni", datetime.datetime.now(datetime.UTC))
        self.cluster[1].api.send("POST", "/v1/users", body={"name": "patroni", "roles": ["write"], "password": ""})
        self.databases = {k: Database(self.folder, self.cluster[k]) for k in (1, 2)}
        self.addCleanup(self.revoke_leases)
        for count, database in enumerate(self.databases.values(), 1):
            self.addCleanup(database.kill)
            database.start()
            self.wait_for(f"{database.name} runs", lambda count=count: len(self.healthy_servers()) == count)

    def revoke_leases(self) -> None:
        """Revoke all leases, so that none expires while the nodes are compared."""
        api = self.cluster[1].api
        for lease in api.get("/v1/leases").objects("leases"):
            api.send("DELETE", f"/v1/leases/{lease['lease']}")

    def wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        """Call :meth:`wait_until` with a timeout that is long enough for Patroni."""
        self.wait_until(what, condition, PATRONI_TIMEOUT_S)

    def healthy_servers(self) -> dict[str, tuple[str, int]]:
        """Return the role and timeline of each healthy server, according to the first Patroni that responds."""
        document = next(filter(None, (each.ask("cluster") for each in self.databases.values())), {})
        return {
            each["name"]: (each["role"], each["timeline"])
            for each in document.get("members", ())
            if each["state"] == HEALTHY_STATES.get(each["role"]) and "timeline" in each
        }

    def leads(self, leader: int, timeline: int) -> bool:
        """Return whether that server is the leader and the other one is its replica."""
        other = 3 - leader
        return self.healthy_servers() == {f"pg{leader}": ("leader", timeline), f"pg{other}": ("replica", timeline)}

    def connect(self) -> psycopg.Connection[tuple[int]]:
        """Connect to the writable server."""
        hosts, ports = zip(*(each.address.split(":") for each in self.databases.values()), strict=True)
        return psycopg.connect(
            host=",".join(hosts), port=",".join(ports), user="postgres", password="change-me", dbname="postgres",
            target_session_attrs="read-write", autocommit=True,
        )  # fmt: skip

    def freeze(self, machine: int) -> None:
        """Announce and freeze a machine until its lease is overdue and the other Patroni has polled again."""
        self.mark_events()
        (self.cluster.directory / f"node{machine}.pid").write_text(f"{self.cluster[machine].pid}\n")
        node = self.cluster[machine].api.url.removeprefix("https://")
        announced = ["inactive", "run", "--node", node, "--kind", "snapshot", "--expect", EXPECTED, "--"]
        frozen = ["./freeze.sh", str(machine), "sh", "-c", "until [ -e thaw ]; do sleep 0.1; done"]
        process = subprocess.Popen([sys.executable, "-m", "txvbcast.cli.main", *announced, *frozen], cwd=self.folder)
        self.addCleanup(process.wait)
        self.addCleanup((self.folder / "thaw").touch)
        others = self.cluster.nodes.keys() - {machine}
        self.wait_for("lease expiry is postponed", lambda: any(self.events(k, "lease_held") for k in others))
        held_s, other = time.time() + 1, self.databases[3 - machine]  # Patroni reports whole seconds
        self.wait_for("the other Patroni has polled", lambda: other.ask("patroni").get("dcs_last_seen", 0) > held_s)
        (self.folder / "thaw").touch()
        self.assertEqual(process.wait(), 0)
        (self.folder / "thaw").unlink()

    def test_leader_survives_announced_freezes_and_changes_on_switchover_or_crash(self) -> None:
        self.make_databases()
        with self.connect() as session:
            session.execute("CREATE TABLE notes (machine int)")
            self.freeze(1)  # runs both the PostgreSQL leader and the master
            session.execute("INSERT INTO notes VALUES (1)")
        self.wait_for("pg1 still leads", lambda: self.leads(1, timeline=1))

        switch_over(self.databases[1], self.databases[2])
        self.wait_for("pg2 leads", lambda: self.leads(2, timeline=2))
        with self.connect() as session:
            for machine in (1, 2) if THOROUGH else ():
                self.freeze(machine)
                session.execute("INSERT INTO notes VALUES (%s)", (machine,))
                self.wait_for("pg2 still leads", lambda: self.leads(2, timeline=2))

        self.cluster[2].kill()
        self.databases[2].kill()
        self.wait_for("pg1 leads", lambda: self.healthy_servers() == {"pg1": ("leader", 3)})
        with self.connect() as session:
            session.execute("INSERT INTO notes VALUES (1)")
        self.restart(2)
        self.databases[2].start()
        self.wait_for("pg2 is back", lambda: self.leads(1, timeline=3))
