"""The programs on the pages about resource managers and asyncio run as they stand there."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from tests.cluster.load import Submission, put
from tests.cluster.running import ROOT, ClusterCase
from tests.docs.pages import DOCS, blocks
from tests.tiers import extended
from txvbcast.cli.local_cluster import LocalNode
from txvbcast.config.file import load

#: What makes the example's ``commit`` fail for one of its payloads.
SOUND = "        name, amount = read(tx.payload)\n        balance"
BROKEN = '        name, amount = read(tx.payload)\n        assert name != "bob", "no bob"\n        balance'


class ManagerCase(ClusterCase):
    """Nodes with the manager of the page."""

    def start_accounts(self) -> None:
        """A cluster at rest."""
        cluster = self.make()
        self.folder = cluster.directory / "code" / "twisted" / "plugins"
        self.folder.mkdir(parents=True)
        (self.program,) = blocks((DOCS / "development/resource-managers.md").read_text(), "python")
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
        """Put the module where nodes find it."""
        (self.folder / "accounts_plugin.py").write_text(program)

    def database(self, node: LocalNode) -> Path:
        """Where a node's manager keeps its accounts."""
        return node.config.parent / f"accounts{node.node_id}.db"

    def accounts(self) -> list[dict[str, int]]:
        """Of every node."""
        return [self.held(self.database(node)) for node in self.cluster.nodes.values()]

    def held(self, database: Path) -> dict[str, int]:
        """The accounts in a database; none before there is a table."""
        with closing(sqlite3.connect(database)) as connection:
            tables = connection.execute("SELECT name FROM sqlite_master").fetchall()
            return dict(connection.execute("SELECT name, balance FROM accounts")) if tables else {}

    def pay(self, node_id: int, payload: str, mode: str = "broadcast") -> Submission:
        """Hand a transaction in; how it went."""
        submission = put(node_id, "pay")
        submission.rm, submission.payload, submission.mode = "accounts", payload.encode(), mode
        return self.submit(submission)


@extended
class Accounts(ManagerCase):
    """What the page promises."""

    def test_program(self) -> None:
        """Votes, results, and a state that outlives a node that is killed."""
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
        self.wait_until("all have it", lambda: self.accounts() == [{"ann": 14, "nobody": 0}] * 3)


@extended
class Failing(ManagerCase):
    """``commit`` raises."""

    def check_cluster(self) -> None:
        """The logs have the failures that the test wants."""

    def test_until_it_is_mended(self) -> None:
        """Nodes stop at that entry, however often they are started, and perform it once the program is right."""
        self.start_accounts()
        self.pay(1, "ann 1")
        self.start_anew(self.program.replace(SOUND, BROKEN))
        self.wait_home()
        self.pay(1, "bob 7")
        for times in (1, 2):
            self.wait_for_the_end(times)
            self.start_anew(self.program.replace(SOUND, BROKEN))
        self.wait_for_the_end(3)
        self.start_anew(self.program)
        self.wait_home()
        self.assertEqual(self.pay(2, "bob 1").facts["result"], "8")
        self.wait_until("all have it", lambda: self.accounts() == [{"ann": 1, "bob": 8}] * 3)

    def start_anew(self, program: str) -> None:
        """All nodes, with that program."""
        for node in self.cluster.nodes.values():
            node.stop()
        self.write(program)
        for node in self.cluster.nodes.values():
            node.start()

    def wait_for_the_end(self, times: int) -> None:
        """A majority ends by itself and says why; without one, the last node does not know that the log has decided."""
        nodes = self.cluster.nodes.values()
        until_s = time.monotonic() + 60
        while sum(node.process is not None and node.process.poll() is not None for node in nodes) < 2:
            self.assertLess(time.monotonic(), until_s)
            time.sleep(0.1)
        reasons = [line for node in nodes for line in node.log.read_text().splitlines() if " stops: no bob; " in line]
        self.assertGreaterEqual(len(reasons), 2 * times)
        for reason in reasons:
            for part in ("resource manager accounts raised this AssertionError", "transaction 0 (request id", "entry "):
                self.assertIn(part, reason)


@extended
class Served(ManagerCase):
    """The same accounts, in a program of their own."""

    def test_program(self) -> None:
        """It hears what the cluster has committed."""
        page = (DOCS / "development/serving.md").read_text()
        cluster = self.make()
        for node in cluster.nodes.values():
            with node.config.open("a") as config:
                config.write(blocks(page, "yaml")[0])
        self.run_cluster()
        (accounts,) = blocks((DOCS / "development/resource-managers.md").read_text(), "python")
        (cluster.directory / "accounts_plugin.py").write_text(accounts)
        (program,) = blocks(page, "python")
        for node_id, port in ((1, "8411"), (2, "8421")):
            program = program.replace(f":{port}", f":{load(cluster[node_id].config).listen.client.port}")
        environment = {"PYTHONPATH": os.pathsep.join(map(str, (cluster.directory, ROOT)))}
        folder = cluster.directory.parent
        process = subprocess.Popen([sys.executable, "-c", program], cwd=folder, env=environment)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        for number in range(3):
            self.assertEqual(self.pay(1, f"ann {number}").facts["result"], "")
        self.wait_until("it has performed all", lambda: self.held(folder / "accounts.db") == {"ann": 3})
        self.assertIsNone(process.poll())


@extended
class Asyncio(ClusterCase):
    """Both programs of the page."""

    def test_programs(self) -> None:
        cluster = self.start()
        arguments = [str(cluster.directory / "certs" / "admin.pem")]
        for node in cluster.nodes.values():
            address = load(node.config).listen.client
            arguments.append(f"tcp:{address.host}:{address.port}")
        programs = blocks((DOCS / "development/asyncio.md").read_text(), "python")
        keys = (["city/Bonn", "city/Köln", "city/Ulm"], ["tree/ash", "tree/elm", "tree/oak"])
        for program, stored in zip(programs, keys, strict=True):
            ran = subprocess.run(
                [sys.executable, "-c", program, *arguments],
                env={"PYTHONPATH": str(ROOT), "PYTHONIOENCODING": "utf-8"},
                capture_output=True,
                text=True,
                timeout=60,
            )
            self.assertEqual((ran.returncode, ran.stderr), (0, ""))
            self.assertEqual(ran.stdout.splitlines()[:2], ["stored: [True, True, True]", f"keys: {stored}"])

    def check_cluster(self) -> None:
        """Nothing but what the programs print is looked at."""
