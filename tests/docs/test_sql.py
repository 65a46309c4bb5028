"""The SQL page's test runs, and the embedding recipes work beside an SQL manager."""

import os
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import apsw
from twisted.trial import unittest

from tests import ROOT
from tests.cluster.forked import ForkedCluster
from tests.docs.pages import DOCS, EXAMPLES, PAGES, blocks, embedding_examples
from tests.patience import WAIT_S
from tests.polling import until
from tests.sql.support import SOLD, SqlCase
from tests.tiers import extended
from txvbcast.config.file import load
from txvbcast.testing import ManagerMistake, MemoryCluster
from txvbcast.wire.status import WAITING_NAME


class ConfigurationTests(unittest.SynchronousTestCase):
    def test_every_list_of_managers_keeps_the_key_value_store(self):
        manual = "\n".join(page.read_text() for page in PAGES)
        lists = re.findall(r"(?m)^ *resource_managers:.*\n(?:[ -].*\n)*", manual)
        self.assertTrue(lists)
        self.assertEqual([each for each in lists if "plugin: kv" not in each], [])


class QueryExampleTests(SqlCase, unittest.TestCase):
    dialect = "sqlite"

    def readable(self, page, name):
        """Run a topic's first example, and then the one that imports it in its first line and defines ``name``."""
        text = "".join((DOCS / folder / page).read_text() for folder in ("development", "reference"))
        first, *others = blocks(text, "python")
        namespace = {"__name__": "example"}
        exec(first + next(each for each in others if name in each).partition("\n")[2], namespace)
        return namespace[name]

    def test_accounts_answer_in_a_memory_cluster(self):
        accounts = self.readable("resource-managers.md", "ReadableAccounts")
        cluster = MemoryCluster(lambda: accounts("accounts", ":memory:"))
        for node in (1, 2, 3):
            self.addCleanup(cluster.manager(node).database.close)
        cluster.submit(b"ann 10")
        self.assertEqual(cluster.query(b"ann", node=3), b"10")

    async def test_seats_answer(self):
        manager = await self.start(self.seats(SOLD), self.readable("sql.md", "ReadableSeats"))
        self.assertEqual([await manager.txvbcast_query(seat) for seat in (b"a1", b"a2")], [b"old", b""])


@extended
class CheckTests(unittest.SynchronousTestCase):
    def check(self, old="", new=""):
        manager, test, *_ = blocks((DOCS / "development/sql.md").read_text(), "python")
        namespace, directory = {"__name__": "example"}, Path(self.mktemp())
        directory.mkdir()
        exec(manager.replace(old, new) + test.replace("from sql_seats import Seats", ""), namespace)
        namespace["test_seats"](directory)

    def test_example_passes_unless_it_has_random_values_or_wrong_keys(self):
        self.check()
        for mistake, old, new in (
            ("deterministic", "(seat, owner))", "(seat, owner + __import__('os').urandom(4).hex()))"),
            ("conflict", "payload.split()[:1]", "[payload]"),
        ):
            self.assertIn(mistake, str(self.assertRaises(ManagerMistake, self.check, old, new)))
        refusal = self.assertRaises(ValueError, self.check, "(%s, %s)", "(%s, %s || random())")
        self.assertIn("uses random()", str(refusal))


@extended
class RecipeTests(unittest.TestCase):
    def setUp(self):
        cluster = ForkedCluster(Path(self.mktemp()).absolute(), 1)
        self.addCleanup(cluster.stop)
        self.config, self.output = cluster[1].config, cluster.directory / "output"
        self.database = cluster.directory / "seats.db"
        with closing(apsw.Connection(str(self.database))) as connection:
            connection.execute((EXAMPLES / "sql_seats/schema.sql").read_text())
        manager = f"{{name: sql, plugin: sql-seats, options: {{url: 'sqlite://{self.database}'}}}}"
        self.config.write_text(f"{self.config.read_text()}\nresource_managers: [{{name: kv, plugin: kv}}, {manager}]\n")
        self.script, _, self.with_asyncio = embedding_examples()

    def launch(self, program):
        environment = {**os.environ, "PYTHONPATH": f"{ROOT}{os.pathsep}{EXAMPLES / 'sql_seats'}"}
        with self.output.open("w") as output:
            command = [sys.executable, "-uc", program, self.config]
            process = subprocess.Popen(command, env=environment, stdout=output, stderr=output)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    async def assert_stops_cleanly(self, program, is_ready):
        process = self.launch(program)
        await until(lambda: is_ready() or process.poll() is not None)
        self.assertTrue(is_ready(), self.output.read_text())
        process.terminate()
        self.assertEqual(process.wait(WAIT_S), 0, self.output.read_text())

    def test_readme_commits(self):
        _lead, program = blocks((ROOT / "README.md").read_text(), "python")
        process = self.launch(program.replace("solo/node1.yaml", str(self.config)))
        self.assertEqual(process.wait(WAIT_S), 0, self.output.read_text())
        self.assertIn("committed as entry", self.output.read_text())

    async def test_script_reads(self):
        program = self.script.replace(".start(5)", ".start(0.2)")
        await self.assert_stops_cleanly(program, lambda: "100 seats are free" in self.output.read_text())

    async def test_asyncio_recipe_commits(self):
        await self.assert_stops_cleanly(self.with_asyncio, lambda: "committed as entry" in self.output.read_text())

    async def test_asyncio_recipe_can_be_stopped_while_it_waits_for_its_database(self):
        self.database.unlink()
        await self.assert_stops_cleanly(self.with_asyncio, (load(self.config).data_dir / WAITING_NAME).exists)
