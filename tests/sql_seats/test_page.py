"""The example's README shows the example's code, and its commands and statements hold."""

import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from urllib.parse import unquote

import apsw
from twisted.trial import unittest

from examples.sql_seats.client import holder_of, submit
from examples.sql_seats.sandbox.cluster import EXAMPLE, SCHEMA
from tests import ROOT
from tests.blackbox.machine import isolated, lack
from tests.docs.pages import blocks
from tests.patience import WAIT_S
from tests.sql_seats.support import PAGE, SEATS, SeatsCase, replaced
from tests.tiers import extended, sensitive
from txvbcast import NoQuorum, Vetoed
from txvbcast.sql import Veto, read_result

HOLDER = "SELECT holder FROM seats WHERE seat = 1"


class TextTests(unittest.SynchronousTestCase):
    def test_page_shows_the_files(self) -> None:
        manager, submitting, querying, _ = blocks(PAGE, "python")
        self.assertEqual(manager, SEATS)
        self.assertTrue(SCHEMA.endswith(blocks(PAGE, "sql")[0]))
        source = (EXAMPLE / "client.py").read_text()
        parts = *submitting.split("\n\n\n"), *querying.split("\n\n\n")
        self.assertEqual([part for part in parts if part not in source], [])

    def test_manager_has_about_thirty_lines_besides_its_query(self) -> None:
        self.assertLessEqual(sum(map(bool, SEATS.partition("    def query")[0].splitlines())), 30)

    def test_main_readme_quotes_the_demo(self) -> None:
        (quoted,), (output,) = blocks((ROOT / "README.md").read_text(), "text"), blocks(PAGE, "text")
        self.assertIn(quoted, re.sub("(?m)^ +", "", output))


@extended
@sensitive
class CommandTests(unittest.SynchronousTestCase):
    def test_steps_run_unchanged_in_an_empty_directory(self) -> None:
        """The nodes run in their own network namespace, where the page's ports are free."""
        if reason := lack("namespaces"):
            raise unittest.SkipTest(reason)
        folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="with space ")))
        manager, *_, reading = blocks(PAGE, "python")
        (folder / "schema.sql").write_text(blocks(PAGE, "sql")[0])
        (folder / "seats.py").write_text(manager)
        (folder / "reading.py").write_text(reading)
        *steps, stop = blocks(PAGE)
        read = f"until python reading.py; do sleep 1; done\npython -m apsw seats3.sqlite '{HOLDER}'\n"
        environment = {name: value for name, value in os.environ.items() if not re.match("PYTHON|VBCAST_", name)}
        environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        command = isolated("bash", "-ec", "".join(["ip link set lo up\n", *steps, read, stop]))
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        self.assertRegex(done.stdout, r"ok:total 60\nannann\n")  # into a pipe, the query adds no newline


@extended
@sensitive
class StatementTests(SeatsCase):
    def test_only_the_barrier_on_the_lagging_node_waits_for_its_database(self) -> None:
        cluster = self.configure_cluster()
        cluster.start()
        database = cluster.databases[3]
        pool = self.enterContext(ThreadPoolExecutor(1))
        with closing(apsw.Connection(unquote(database.url.removeprefix("sqlite://")))) as blocker:
            blocker.set_busy_timeout(int(1000 * WAIT_S))
            blocker.execute("BEGIN IMMEDIATE")  # node 3 cannot commit, but its database can be read
            with cluster.client(1) as client:
                self.assertEqual(submit(client, "book ann 1"), "committed (total 30)")
            for node_id in 1, 2:
                self.assertEqual(cluster.read(node_id, HOLDER), [("ann",)])
            waiting = pool.submit(cluster.read, 3, HOLDER)

            with cluster.client(3) as client:
                client.get("any", timeout=WAIT_S)
                self.assertNotEqual(client.node_id, 3)
                self.assertEqual(database.query(HOLDER), [(None,)])
                self.assertRaisesRegex(NoQuorum, "may be stale", client.read_barrier, 3, timeout=1)
            self.assertFalse(waiting.done())
        self.assertEqual(waiting.result(), [("ann",)])

    def test_query_through_a_restarted_node_sees_the_bookings_that_it_has_missed(self) -> None:
        cluster = self.configure_cluster()
        cluster.start()
        cluster[3].stop()
        with cluster.client(1) as client:
            for payload in "cancel eve 5", "book ann 1":
                self.assertRegex(submit(client, payload), "committed")
        self.assertEqual(cluster.databases[3].query(HOLDER), [(None,)])
        cluster[3].start()
        with cluster.client(3) as client:
            self.assertEqual([holder_of(client, seat) for seat in (1, 5)], ["ann", ""])
            self.assertRaisesRegex(Vetoed, "there is no seat 6", holder_of, client, 6)
            self.assertRaisesRegex(Vetoed, "expected the number of a seat", client.query, "seats", b"1 OR 1")

    def test_barrier_without_a_quorum_fails(self) -> None:
        cluster = self.configure_cluster(nodes=2)
        cluster.start()
        with cluster.client() as client:
            cluster[2].kill()
            cluster.wait("node 1 has no master", lambda: not cluster.status_of(1)["master"], WAIT_S)
            self.assertRaisesRegex(NoQuorum, "may be stale", client.read_barrier, 1, timeout=1)

    def test_transaction_that_fails_after_its_vote_is_told_from_success(self) -> None:
        """Without keys, two bookings of one seat both pass their votes if they are in one flight."""
        cluster = self.configure_cluster(nodes=1)
        cluster[1].program = self.install(replaced(SEATS, "return parse(payload)[2]", "return []"))
        cluster.start()
        with cluster.client() as client:
            first, second = client.submit_many("seats", [b"book ann 1", b"book bob 2 1"], "2pc", WAIT_S)
            self.assertEqual(read_result(first.result), b"total 30")
            self.assertIsInstance(second, Veto)
            self.patch(client, "submit_many", lambda *_, **__: [second])
            self.assertEqual(submit(client, "book bob 2 1"), "failed (seat 1 is held by ann)")
        self.assertEqual(cluster.read(1, "SELECT holder FROM seats WHERE seat <= 2 ORDER BY seat"), [("ann",), (None,)])
