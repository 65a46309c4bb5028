"""PostgreSQL under Patroni, with its leader key in a cluster: machines are frozen and killed.

A machine is a node, a Patroni and a server, which are stopped together.
"""

from __future__ import annotations

import datetime
import shutil
import subprocess
import sys
import time
from collections.abc import Callable

import psycopg

from tests.cluster.databases import EXAMPLE, Database, switch_over
from tests.cluster.running import ClusterCase
from tests.tiers import THOROUGH, extended
from txvbcast.security.cert_dir import CertDirectory

#: More than once the time after which Patroni gives a leader up.
PATIENCE_S = 90.0
#: In which state a server has what it should: a replica that does not stream yet may lack everything.
AT_WORK = {"leader": "running", "replica": "streaming"}
#: For how long a machine is announced to be away.
EXPECTED = "60s"


@extended
class MachinesTests(ClusterCase):
    """Servers on machines 1 and 2, nodes on three."""

    timeout = 600
    has_other_clients = True

    def make_databases(self) -> None:
        """Have the first server lead, and the second follow it."""
        self.folder = self.start().directory.parent
        shutil.copy(EXAMPLE / "freeze.sh", self.folder)
        certs = CertDirectory(self.cluster.directory / "certs")
        certs.add_user("patroni", datetime.datetime.now(datetime.UTC))
        self.cluster[1].api.send("POST", "/v1/users", body={"name": "patroni", "roles": ["write"], "password": ""})
        self.databases = {k: Database(self.folder, self.cluster[k]) for k in (1, 2)}
        self.addCleanup(self.forget_leases)
        for count, database in enumerate(self.databases.values(), 1):
            self.addCleanup(database.kill)
            database.start()
            self.wait_for(f"{database.name} runs", lambda count=count: len(self.seen()) == count)

    def forget_leases(self) -> None:
        """Have none run out while the nodes are compared."""
        api = self.cluster[1].api
        for lease in api.get("/v1/leases").objects("leases"):
            api.send("DELETE", f"/v1/leases/{lease['lease']}")

    def wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        """The same as :meth:`wait_until`, for what Patroni takes its time for."""
        self.wait_until(what, condition, PATIENCE_S)

    def seen(self) -> dict[str, tuple[str, int]]:
        """The servers that work, each with its role and timeline, as the first Patroni that answers sees them."""
        document = next(filter(None, (each.ask("cluster") for each in self.databases.values())), {})
        return {
            each["name"]: (each["role"], each["timeline"])
            for each in document.get("members", ())
            if each["state"] == AT_WORK.get(each["role"]) and "timeline" in each
        }

    def leads(self, leader: int, timeline: int) -> bool:
        """Whether that server leads, and the other one follows it."""
        other = 3 - leader
        return self.seen() == {f"pg{leader}": ("leader", timeline), f"pg{other}": ("replica", timeline)}

    def connect(self) -> psycopg.Connection[tuple[int]]:
        """A session with the server that can be written to."""
        hosts, ports = zip(*(each.address.split(":") for each in self.databases.values()), strict=True)
        return psycopg.connect(
            host=",".join(hosts), port=",".join(ports), user="postgres", password="change-me", dbname="postgres",
            target_session_attrs="read-write", autocommit=True,
        )  # fmt: skip

    def freeze(self, machine: int) -> None:
        """Freeze a machine as announced, until nobody has renewed its lease for too long and the others have looked."""
        self.mark_events()
        (self.cluster.directory / f"node{machine}.pid").write_text(f"{self.cluster[machine].pid}\n")
        node = self.cluster[machine].api.url.removeprefix("https://")
        announced = ["inactive", "run", "--node", node, "--kind", "snapshot", "--expect", EXPECTED, "--"]
        frozen = ["./freeze.sh", str(machine), "sh", "-c", "until [ -e thaw ]; do sleep 0.1; done"]
        process = subprocess.Popen([sys.executable, "-m", "txvbcast.cli.main", *announced, *frozen], cwd=self.folder)
        self.addCleanup(process.wait)
        self.addCleanup((self.folder / "thaw").touch)
        others = self.cluster.nodes.keys() - {machine}
        self.wait_for("leases are held", lambda: any(self.events(k, "lease_held") for k in others))
        held_s, other = time.time() + 1, self.databases[3 - machine]  # Patroni tells whole seconds
        self.wait_for("the other Patroni has looked", lambda: other.ask("patroni").get("dcs_last_seen", 0) > held_s)
        (self.folder / "thaw").touch()
        self.assertEqual(process.wait(), 0)
        (self.folder / "thaw").unlink()

    def test_machines(self) -> None:
        """Freezes as announced change nothing, sessions go on; a switchover and a death make the other one lead."""
        self.make_databases()
        with self.connect() as session:
            session.execute("CREATE TABLE notes (machine int)")
            self.freeze(1)  # which has the leader, and the master of the nodes
            session.execute("INSERT INTO notes VALUES (1)")
        self.wait_for("all is as before", lambda: self.leads(1, timeline=1))

        switch_over(self.databases[1], self.databases[2])
        self.wait_for("pg2 leads", lambda: self.leads(2, timeline=2))
        with self.connect() as session:
            for machine in (1, 2) if THOROUGH else ():
                self.freeze(machine)
                session.execute("INSERT INTO notes VALUES (%s)", (machine,))
                self.wait_for("all is as before", lambda: self.leads(2, timeline=2))

        self.cluster[2].kill()
        self.databases[2].kill()
        self.wait_for("pg1 leads", lambda: self.seen() == {"pg1": ("leader", 3)})
        with self.connect() as session:
            session.execute("INSERT INTO notes VALUES (1)")
        self.restart(2)
        self.databases[2].start()
        self.wait_for("pg2 is back", lambda: self.leads(1, timeline=3))
