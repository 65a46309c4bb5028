"""The README's rolling change of the schema works under load, with restarts and snapshots between its steps."""

import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from examples.sql_seats.client import submit
from tests.docs.pages import blocks
from tests.patience import WAIT_S
from tests.sql_seats.cluster import SeatsCluster
from tests.sql_seats.support import PAGE, SEATS, SeatsCase, replaced
from tests.tiers import extended, sensitive, thorough
from txvbcast.sql import read_result

_, ALTER = blocks(PAGE, "sql")
#: The load books one seat after another, so that a lost or repeated transaction stays visible.
FIRST_SEAT, SEATS_MAX = 100, 20_000
INTERVAL_S = 0.05


def new_code() -> str:
    """Return ``seats.py`` with the payload ``pay``."""
    source = replaced(SEATS, "(book|cancel)", "(book|cancel|pay)")
    source = replaced(source, "else (name, None)", 'else (name, name if action == "pay" else None)')
    return replaced(
        source, '%s WHERE seat = %s", [after,', '%s, paid = %s WHERE seat = %s", [after, int(action == "pay"),'
    )


@extended
@sensitive
class SchemaChangeTests(SeatsCase):
    cluster: SeatsCluster

    @thorough
    def test_postgresql(self) -> None:
        self.change_schema("postgresql")

    @thorough
    def test_sqlite(self) -> None:
        self.change_schema("sqlite")

    @thorough
    def test_mariadb(self) -> None:
        self.change_schema("mariadb")

    def change_schema(self, dialect: str) -> None:
        cluster = self.cluster = self.configure_cluster(dialect)
        self.program = self.install(new_code())
        rows = ", ".join(f"({seat}, 1, NULL)" for seat in range(FIRST_SEAT, FIRST_SEAT + SEATS_MAX))
        for database in cluster.databases.values():
            database.query(f"INSERT INTO seats VALUES {rows}")
        cluster.start()
        with self.load():
            cluster.snapshot(1)
            self.upgrade(1)  # it starts from a snapshot without the column
            self.assertNotIn("restoring seq", cluster[1].log.read_text())
            self.empty(1)
            self.start(1)
            self.assertIn("using the defaults for the columns ['paid']", cluster[1].log.read_text())
            self.upgrade(2)
            cluster.snapshot(*cluster.nodes)
            cluster[1].kill()
            self.start(1)
            self.empty(3)
            cluster[3].start()  # it receives a dump with the column
            self.assertEqual(cluster[3].process.wait(WAIT_S), 1)
            self.assertIn("has rows for column 'paid' of table 'seats'", cluster[3].log.read_text())
            self.assertEqual(cluster.databases[3].query("SELECT count(*) FROM seats"), [(0,)])
            self.upgrade(3)
        with cluster.client() as client:
            self.assertEqual(submit(client, "pay eve 5"), "committed (total 20)")
        expected = [(5, "eve", 1), *((FIRST_SEAT + number, "ann", 0) for number in range(self.booked))]
        for node_id in cluster.nodes:
            found = cluster.read(node_id, "SELECT seat, holder, paid FROM seats WHERE holder IS NOT NULL ORDER BY seat")
            self.assertEqual(found, expected)

    def upgrade(self, node_id: int) -> None:
        """Follow the README's second step."""
        self.cluster[node_id].stop()
        self.cluster.databases[node_id].query(ALTER)
        self.cluster[node_id].program = self.program
        self.start(node_id)

    def empty(self, node_id: int) -> None:
        """Stop a node, and empty its database and data directory, so that it receives another node's snapshot."""
        self.cluster[node_id].stop()
        self.cluster.databases[node_id].query("DELETE FROM seats; DELETE FROM txvbcast_position")
        shutil.rmtree(self.cluster[node_id].data_dir)

    def start(self, node_id: int) -> None:
        """Start a node, and wait until it is normal and the load has continued."""
        self.cluster[node_id].start()
        self.cluster.wait_normal()
        booked = self.booked
        self.cluster.wait("the load continues", lambda: self.sender.done() or self.booked > booked + 1, WAIT_S)

    @contextmanager
    def load(self) -> Iterator[None]:
        """Book seats for the duration of the block. Any failed booking fails the test."""
        self.booked, stop = 0, threading.Event()

        def book() -> None:
            with self.cluster.client() as client:
                while self.booked < SEATS_MAX and not stop.wait(INTERVAL_S):
                    payload = b"book ann %d" % (FIRST_SEAT + self.booked)
                    self.assertEqual(read_result(client.submit("seats", payload, "2pc", WAIT_S).result), b"total 1")
                    self.booked += 1

        with ThreadPoolExecutor(1) as pool:
            self.sender = pool.submit(book)
            try:
                yield
            finally:
                stop.set()
        self.sender.result()
