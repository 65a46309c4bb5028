"""The manual's resource manager and asyncio examples run unmodified."""

import os
import re
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from tests.cluster.load import Submission, put
from tests.cluster.running import ROOT, ClusterCase
from tests.docs.pages import DOCS, blocks, with_more_asyncio_work
from tests.patience import WAIT_S
from tests.tiers import extended, thorough
from txvbcast.config.file import load
from txvbcast.deploy.local_cluster import LocalNode

#: Replacing SOUND with BROKEN makes the example's ``commit`` raise for the account "bob".
SOUND = "        name, amount = parse(tx.payload)\n        balance = max"
BROKEN = '        name, amount = parse(tx.payload)\n        assert name != "bob", "no bob"\n        balance = max'


class ManagerCase(ClusterCase):
    """Base class for clusters that run the example's accounts manager."""

    def start_accounts(self) -> None:
        """Start a cluster with the accounts plugin, and wait until it has settled."""
        cluster = self.make()
        self.folder = cluster.directory / "code" / "twisted" / "plugins"
        self.folder.mkdir(parents=True)
        self.program, *_ = blocks((DOCS / "development/resource-managers.md").read_text(), "python")
        self.write(self.program)
        for node in cluster.nodes.values():
            with node.config.open("a") as config:
                options = f"options: {{file: '{self.database(node)}'}}"
                config.write("resource_managers:\n  - {name: kv, plugin: kv}\n")
                config.write(f"  - {{name: accounts, plugin: accounts, {options}}}\n")
        self.run_with(
            lambda node: ("-m", "twisted", "--log-format=text", "vbcast", "--config", str(node.config)),
            Path(os.pathsep.join(map(str, (self.folder.parent.parent, ROOT)))),
        )
        self.run_cluster()

    def write(self, program: str) -> None:
        """Install ``program`` as the nodes' plugin module."""
        (self.folder / "accounts_plugin.py").write_text(program)

    def database(self, node: LocalNode) -> Path:
        """Return the path of a node's accounts database."""
        return node.config.parent / f"accounts{node.node_id}.db"

    def accounts(self) -> list[dict[str, int]]:
        """Return the balances on each node."""
        return [self.balances(self.database(node)) for node in self.cluster.nodes.values()]

    def balances(self, database: Path) -> dict[str, int]:
        """Return the balances in a database, which are empty until its tables exist."""
        with closing(sqlite3.connect(database)) as connection:
            tables = connection.execute("SELECT name FROM sqlite_master").fetchall()
            return dict(connection.execute("SELECT name, balance FROM accounts")) if tables else {}

    def pay(self, node_id: int, payload: str, mode: str = "broadcast") -> Submission:
        """Submit a transaction to the accounts manager, and return the completed submission."""
        submission = put(node_id, "pay")
        submission.rm, submission.payload, submission.mode = "accounts", payload.encode(), mode
        return self.submit(submission)


@extended
class AccountsTests(ManagerCase):
    """The accounts manager as a plugin."""

    def test_overdraft_is_refused_and_balances_survive_a_killed_node(self) -> None:
        self.start_accounts()
        self.assertEqual(self.pay(1, "ann 10").facts["result"], "10")
        refused = self.pay(1, "ann -20", "2pc")
        self.assertIn("ann has 10", refused.facts["detail"])
        self.assertEqual(
            [self.pay(k, "ann -1", mode).facts["result"] for k, mode in ((1, "2pc"), (3, "3pc"))], ["9", "8"]
        )
        self.assertEqual(self.pay(1, "nonsense").facts["result"], "0")
        self.cluster[3].kill()
        self.assertEqual(self.pay(1, "ann 5").facts["result"], "13")
        self.restart(3)
        self.wait_home()
        self.assertEqual(self.pay(3, "ann 1").facts["result"], "14")
        self.wait_until("all nodes have the balances", lambda: self.accounts() == [{"ann": 14, "nobody": 0}] * 3)


@thorough
class FailingCommitTests(ManagerCase):
    """An accounts manager whose ``commit`` raises."""

    def check_cluster(self) -> None:
        """Skip the usual checks, because the logs contain intended failures."""

    def test_nodes_stop_at_the_entry_until_the_manager_is_fixed(self) -> None:
        self.start_accounts()
        self.pay(1, "ann 1")
        self.restart_all(self.program.replace(SOUND, BROKEN))
        self.wait_home()
        self.pay(1, "bob 7")
        for times in (1, 2):
            self.wait_for_halt(times)
            self.restart_all(self.program.replace(SOUND, BROKEN))
        self.wait_for_halt(3)
        self.restart_all(self.program)
        self.wait_home()
        self.assertEqual(self.pay(2, "bob 1").facts["result"], "8")
        self.wait_until("all nodes have the balances", lambda: self.accounts() == [{"ann": 1, "bob": 8}] * 3)

    def restart_all(self, program: str) -> None:
        """Restart all nodes with ``program`` as their plugin."""
        for node in self.cluster.nodes.values():
            node.stop()
        self.write(program)
        for node in self.cluster.nodes.values():
            node.start()

    def wait_for_halt(self, times: int) -> None:
        """Wait until a majority has exited and logged why. The last node may never learn of the commit."""
        nodes = self.cluster.nodes.values()
        until_s = time.monotonic() + WAIT_S
        while sum(node.process is not None and node.process.poll() is not None for node in nodes) < 2:
            self.assertLess(time.monotonic(), until_s)
            time.sleep(0.1)
        lines = [line for node in nodes for line in node.log.read_text().splitlines()]
        reasons = [line for line in lines if re.search(r"stopping node \d: no bob; ", line)]
        self.assertGreaterEqual(len(reasons), 2 * times)
        for reason in reasons:
            for part in ("resource manager accounts raised this AssertionError", "transaction 0 (request ID", "entry "):
                self.assertIn(part, reason)


@extended
class ExternalManagerTests(ManagerCase):
    """The accounts manager as an external resource manager."""

    def test_served_manager_applies_committed_transactions(self) -> None:
        page = (DOCS / "development/external-managers.md").read_text()
        cluster = self.make()
        for node in cluster.nodes.values():
            with node.config.open("a") as config:
                config.write(blocks(page, "yaml")[-1])
        self.run_cluster()
        accounts, *_ = blocks((DOCS / "development/resource-managers.md").read_text(), "python")
        [program] = blocks(page, "python")
        (cluster.directory / "accounts_plugin.py").write_text(accounts)
        for node_id, port in ((1, "8411"), (2, "8421")):
            program = program.replace(f":{port}", f":{load(cluster[node_id].config).listen.client.port}")
        environment = {"PYTHONPATH": os.pathsep.join(map(str, (cluster.directory, ROOT)))}
        folder = cluster.directory.parent
        process = subprocess.Popen([sys.executable, "-c", program], cwd=folder, env=environment)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        self.wait_until("the manager has connected", lambda: cluster[1].status()["programs"][0]["connected"])
        for number in range(3):
            self.assertEqual(self.pay(1, f"ann {number}").facts["result"], "")
        self.wait_until(
            "the manager has applied all transactions", lambda: self.balances(folder / "accounts.db") == {"ann": 3}
        )
        self.assertIsNone(process.poll())


@extended
class AsyncioTests(ClusterCase):
    """The two asyncio examples in ``docs/development/python-client.md`` and ``docs/reference/python-client.md``."""

    def test_examples_store_and_list_keys(self) -> None:
        cluster = self.start()
        arguments = [str(cluster.directory / "certs" / "admin.pem")]
        for node in cluster.nodes.values():
            address = load(node.config).listen.client
            arguments.append(f"tcp:{address.host}:{address.port}")
        page = (DOCS / "development/python-client.md").read_text() + (DOCS / "reference/python-client.md").read_text()
        programs = [block for block in blocks(page, "python") if block.startswith("import asyncio")]
        keys = (["city/Bonn", "city/Köln", "city/Ulm"], ["tree/ash", "tree/elm", "tree/oak"])
        for program, stored in zip(programs, keys, strict=True):
            ran = subprocess.run(
                [sys.executable, "-c", with_more_asyncio_work(program), *arguments],
                env={"PYTHONPATH": str(ROOT), "PYTHONIOENCODING": "utf-8"},
                capture_output=True,
                text=True,
                timeout=60,
            )
            self.assertEqual((ran.returncode, ran.stderr), (0, ""))
            self.assertEqual(ran.stdout.splitlines()[:2], ["stored: [True, True, True]", f"keys: {stored}"])

    def test_twisted_example_exits_after_an_error(self) -> None:
        """Resolving a name starts a thread in the reactor's pool, which the interpreter waits for."""
        cluster = self.make(1)  # never started
        page = (DOCS / "reference/python-client.md").read_text()
        (program,) = (block for block in blocks(page, "python") if "installReactor" in block)
        port = load(cluster[1].config).listen.client.port
        command = [sys.executable, "-c", program, str(cluster.directory / "certs" / "admin.pem"), f"localhost:{port}"]
        ran = subprocess.run(command, env={"PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=60)
        self.assertEqual(ran.returncode, 1)
        self.assertIn("Unreachable", ran.stderr.splitlines()[-1])

    def check_cluster(self) -> None:
        """Skip the usual checks; only the examples' output matters."""
