"""External resource managers apply every transaction exactly once, despite crashes and long disconnections."""

import signal
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import attrs

from tests.cluster.load import COMMITTED, Submission, put
from tests.cluster.running import ClusterCase, endpoint, environment_of_clients, live_transactions
from tests.tiers import extended, sensitive, thorough

CHILD = Path(__file__).parent / "external_manager_child.py"
MANAGERS = """
resource_managers:
  - {name: kv, plugin: kv}
  - {name: journal, plugin: program, options: {away: %s, keep: 1MiB}}
"""
Applied = list[tuple[int, int, str]]


@attrs.define(eq=False)
class ManagerProcess:
    """A client process that serves the resource manager ``journal``.

    :ivar flavour: the client library that it uses: ``twisted``, ``asyncio`` or ``blocking``.
    :ivar environment: the environment of the process.
    """

    flavour: str
    file: Path
    endpoints: tuple[str, ...]
    environment: dict[str, str]
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.file.with_suffix(".log").open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, str(CHILD), self.flavour, str(self.file), *self.endpoints],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=self.environment,
            )

    def kill(self) -> None:
        process, self.process = self.process, None
        if process is not None:
            process.kill()
            process.communicate()

    def has_logged(self, text: str) -> bool:
        return text in self.file.with_suffix(".log").read_text()

    def applied(self) -> Applied:
        """Return the seq, index and payload of each transaction in the journal."""
        with closing(sqlite3.connect(self.file)) as database:
            try:
                return database.execute("SELECT * FROM applied ORDER BY seq, position").fetchall()
            except sqlite3.OperationalError:
                return []  # the table does not exist yet


def entry(node_id: int, payload: str = "x", mode: str = "broadcast", size: int = 0) -> Submission:
    """Return a transaction for the journal."""
    submission = put(node_id)
    submission.rm, submission.payload, submission.mode = (
        "journal",
        f"{payload} {submission.request_id}".encode().ljust(size, b"."),
        mode,
    )
    return submission


class ServingCase(ClusterCase):
    """Base class for tests of a cluster with the external resource manager ``journal``."""

    def start_serving(self, away: str = "refuse") -> None:
        """Start the nodes.

        :param away: how a node votes while no external manager is connected to it.
        """
        cluster = self.make()
        for node in cluster.nodes.values():
            with node.config.open("a") as config:
                config.write(MANAGERS % away)
        self.run_cluster()

    def manager(self, flavour: str, *node_ids: int) -> ManagerProcess:
        """Start an external manager that tries these nodes first."""
        endpoints = tuple(endpoint(self.cluster[node_id]) for node_id in node_ids)
        file = self.cluster.directory / f"{flavour}{node_ids[0]}.db"
        manager = ManagerProcess(flavour, file, endpoints, environment_of_clients(self.cluster))
        self.addCleanup(manager.kill)
        manager.start()
        return manager

    def logged(self) -> Applied:
        """Return the journal's transactions in the longest log. Only the first copy of a request takes effect."""
        log = max(self.cluster.logs().values(), key=len)
        firsts = {}
        for each in live_transactions(log):
            if each.rm == "journal":
                firsts.setdefault(each.request_id or each.place, (*each.place, each.payload.decode()))
        return list(firsts.values())

    def wait_for_all(self, *managers: ManagerProcess) -> None:
        """Wait until each manager has applied exactly the transactions in the log."""
        logged = self.logged()
        for manager in managers:
            self.wait_until(f"{manager.file.name} has caught up", lambda it=manager: len(it.applied()) >= len(logged))
            self.assertEqual(manager.applied(), logged)


@extended
class ApplyTests(ServingCase):
    def test_transactions_apply_once_and_in_order_when_managers_and_nodes_are_killed(self) -> None:
        self.start_serving()
        managers = [self.manager("blocking", 1, 2), self.manager("asyncio", 2, 3), self.manager("twisted", 3, 1)]
        with self.load(2, per_s=100, make=entry) as load:
            for round in range(3):
                for manager in managers:
                    seen = len(manager.applied())
                    self.wait_until("it applies more", lambda it=manager, seen=seen: len(it.applied()) > seen + 20)
                    manager.kill()
                    manager.start()
                if round == 1:
                    self.cluster[3].kill()
                    self.restart(3)
        # The load opens a TLS connection for each waiting request, which can keep a slow node from recovering.
        self.wait_home()
        self.assertTrue(load.committed())
        self.wait_for_all(*managers)

    @thorough
    def test_new_or_lagging_manager_receives_a_snapshot_from_another_one(self) -> None:
        self.has_other_clients = True  # the manager that provides the snapshot
        self.start_serving()
        source, late = self.manager("asyncio", 1), self.manager("blocking", 2)
        self.wait_until("a manager votes", lambda: self.submit(entry(1)).kind == COMMITTED)
        self.fill(20)
        self.wait_for_all(source, late)
        late.kill()
        self.fill(150, size=30_000)
        self.wait_for_all(source)
        source.kill()  # the snapshot must come from the nodes
        fresh = self.manager("twisted", 3)
        late.start()
        self.wait_for_all(late, fresh)
        self.fill(10)
        self.wait_for_all(late, fresh)
        self.assertIn("restored the snapshot", late.file.with_suffix(".log").read_text())
        self.assertIn("restored the snapshot", fresh.file.with_suffix(".log").read_text())

    def fill(self, count: int, size: int = 0) -> None:
        """Commit ``count`` transactions, one at a time."""
        for _ in range(count):
            self.assertEqual(self.submit(entry(1, size=size)).kind, COMMITTED)


@extended
class VotingTests(ServingCase):
    def vote(self, payload: str, mode: str) -> tuple[str, str]:
        """Submit a transaction, and return the kind and the detail of its outcome."""
        submission = self.submit(entry(1, payload, mode))
        return submission.kind, submission.facts.get("detail", "")

    def test_transaction_aborts_if_a_manager_votes_no_or_is_disconnected(self) -> None:
        self.start_serving()
        managers = [self.manager("blocking", 1), self.manager("asyncio", 2), self.manager("twisted", 3)]
        self.wait_until("all managers are connected", lambda: self.vote("yes", "2pc")[0] == COMMITTED)
        kind, reason = self.vote("no", "3pc")
        self.assertEqual(kind, "aborted")
        self.assertIn("the journal rejects this payload", reason)
        managers[1].kill()
        self.wait_until("node 2 has noticed", lambda: not self.cluster[2].status()["programs"][0]["connected"])
        kind, reason = self.vote("yes", "2pc")
        self.assertEqual(kind, "aborted")
        self.assertIn("no client that serves 'journal' is connected to this node (node 2)", reason)
        self.assertEqual(self.vote("yes", "broadcast")[0], COMMITTED)
        managers[1].start()
        self.wait_until("it is back", lambda: self.vote("yes", "2pc")[0] == COMMITTED)
        self.wait_for_all(*managers)

    @sensitive
    def test_vote_waits_for_a_manager_that_connects_in_time(self) -> None:
        self.start_serving("wait")
        others = [self.manager("blocking", 1), self.manager("twisted", 3)]
        with ThreadPoolExecutor(1) as pool:
            submission = entry(1, "yes", "2pc")
            submission.timeout_s = 50
            waiting = pool.submit(self.submit, submission)
            late = self.manager("asyncio", 2)
            self.assertEqual(waiting.result().kind, COMMITTED)
        self.wait_for_all(*others, late)

    def test_restarted_manager_refuses_the_rival_of_a_transaction_that_it_had_prepared(self) -> None:
        self.start_serving("wait")
        restarted = self.manager("asyncio", 1)
        first, rival = entry(1, "yes", "2pc"), entry(1, "alone", "2pc")
        first.timeout_s = rival.timeout_s = 50
        with ThreadPoolExecutor(2) as pool:
            pool.submit(self.submit, first)
            self.wait_until("it has prepared", lambda: restarted.has_logged("prepared a transaction"))
            for _ in range(2):  # its vote reaches the node before its poll for the second of these
                self.assertEqual(self.submit(entry(1)).kind, COMMITTED)
                self.wait_for_all(restarted)
            restarted.kill()
            restarted.start()
            pool.submit(self.submit, rival)
            self.wait_until("it has refused", lambda: restarted.has_logged("refused a rival"))
            others = self.manager("blocking", 2), self.manager("twisted", 3)
        self.assertEqual((first.kind, rival.kind), (COMMITTED, "aborted"))
        self.wait_for_all(restarted, *others)


@extended
class HomeTests(ServingCase):
    def places(self) -> list[tuple[int, int]]:
        """Return the number of connected managers, and of guests among them, for each node."""
        programs = [node.api.get("/v1/status").to_json()["programs"][0] for node in self.cluster.nodes.values()]
        return [(each["connected"], each["guests"]) for each in programs]

    def wait_until_all_are_home(self) -> None:
        self.wait_until("each manager is at its home", lambda: self.places() == [(1, 0)] * 3)
        self.assertEqual(self.submit(entry(1, "yes", "2pc")).kind, COMMITTED)

    def test_frozen_guest_is_not_waited_for_and_returns_after_an_absence_and_a_restart(self) -> None:
        self.start_serving()
        managers = [self.manager("asyncio", 1), self.manager("twisted", 2), self.manager("blocking", 3)]
        self.wait_until_all_are_home()
        api = self.cluster[3].api
        absence = api.send("POST", "/v1/inactive", body={"kind": "snapshot", "expected_ms": 60_000}).to_json()
        self.wait_until("the manager is a guest", lambda: (2, 1) in self.places())
        self.assertEqual(self.submit(entry(1, "yes", "2pc")).kind, COMMITTED)
        self.wait_for_all(managers[2])
        managers[2].process.send_signal(signal.SIGSTOP)
        self.assertEqual(self.submit(entry(1, "yes", "2pc")).kind, COMMITTED)
        managers[2].process.send_signal(signal.SIGCONT)
        api.send("DELETE", f"/v1/inactive/{absence['change_id']}")
        self.wait_until_all_are_home()
        self.cluster[2].stop()
        self.restart(2)
        self.wait_home()
        self.wait_until_all_are_home()
        self.wait_for_all(*managers)
