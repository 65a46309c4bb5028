"""Programs outside the nodes that serve a resource manager: killed, cut off, away for long; each performs all, once."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import attrs

from tests.cluster.load import COMMITTED, Submission, put
from tests.cluster.running import ClusterCase, endpoint, environment_of_clients, live_transactions
from tests.tiers import extended

CHILD = Path(__file__).parent / "external_manager_child.py"
MANAGERS = """
resource_managers:
  - {name: kv, plugin: kv}
  - {name: journal, plugin: program, options: {away: %s, keep: 1MiB}}
"""
Performed = list[tuple[int, int, str]]


@attrs.define(eq=False)
class Program:
    """One that serves the journal.

    :ivar way: the client that it uses; environment: of its process.
    """

    way: str
    file: Path
    endpoints: tuple[str, ...]
    environment: dict[str, str]
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start its process."""
        with self.file.with_suffix(".log").open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, str(CHILD), self.way, str(self.file), *self.endpoints],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=self.environment,
            )

    def kill(self) -> None:
        """End its process at once."""
        process, self.process = self.process, None
        if process is not None:
            process.kill()
            process.communicate()

    def performed(self) -> Performed:
        """What is in its journal: place in the log, and payload."""
        with closing(sqlite3.connect(self.file)) as database:
            try:
                return database.execute("SELECT * FROM performed ORDER BY seq, place").fetchall()
            except sqlite3.OperationalError:
                return []  # it has only just begun


def entry(node_id: int, payload: str = "x", mode: str = "broadcast", size: int = 0) -> Submission:
    """A transaction for the journal."""
    submission = put(node_id)
    submission.rm, submission.payload, submission.mode = (
        "journal",
        f"{payload} {submission.request_id}".encode().ljust(size, b"."),
        mode,
    )
    return submission


class ServingCase(ClusterCase):
    """A cluster whose journal programs keep."""

    def start_serving(self, away: str = "refuse") -> None:
        """Start the nodes."""
        cluster = self.make()
        for node in cluster.nodes.values():
            with node.config.open("a") as config:
                config.write(MANAGERS % away)
        self.run_cluster()

    def program(self, way: str, *node_ids: int) -> Program:
        """One that runs, and begins with these nodes."""
        endpoints = tuple(endpoint(self.cluster[node_id]) for node_id in node_ids)
        file = self.cluster.directory / f"{way}{node_ids[0]}.db"
        program = Program(way, file, endpoints, environment_of_clients(self.cluster))
        self.addCleanup(program.kill)
        program.start()
        return program

    def logged(self) -> Performed:
        """What the log has for the journal."""
        log = max(self.cluster.logs().values(), key=len)
        return [(*each.place, each.payload.decode()) for each in live_transactions(log) if each.rm == "journal"]

    def wait_for_all(self, *programs: Program) -> None:
        """Wait until each has performed what the log has."""
        logged = self.logged()
        for program in programs:
            self.wait_until(f"{program.file.name} has it all", lambda it=program: len(it.performed()) >= len(logged))
            self.assertEqual(program.performed(), logged)


@extended
class Performing(ServingCase):
    """Exactly once, in order."""

    def test_killed(self) -> None:
        """Programs, and the nodes that they use, end at any moment."""
        self.start_serving()
        programs = [self.program("blocking", 1, 2), self.program("asyncio", 2, 3), self.program("twisted", 3, 1)]
        with self.load(2, per_s=100, make=entry) as load:
            for round in range(3):
                for program in programs:
                    seen = len(program.performed())
                    self.wait_until("it performs", lambda it=program, seen=seen: len(it.performed()) > seen + 20)
                    program.kill()
                    program.start()
                if round == 1:
                    self.cluster[3].kill()
                    self.restart(3)
            self.wait_home()
        self.assertTrue(load.committed())
        self.wait_for_all(*programs)

    def test_missed_too_much(self) -> None:
        """A program that begins anew gets the state that another one has given, and what came after."""
        self.has_other_clients = True  # the giver
        self.start_serving()
        giver, late = self.program("asyncio", 1), self.program("blocking", 2)
        self.fill(20)
        self.wait_for_all(giver, late)
        late.kill()
        self.fill(150, size=30_000)
        self.wait_for_all(giver)
        giver.kill()  # nobody but the nodes can say what it was
        fresh = self.program("twisted", 3)
        late.start()
        self.fill(10)
        self.wait_for_all(late, fresh)
        self.assertIn("taken over", late.file.with_suffix(".log").read_text())
        self.assertIn("taken over", fresh.file.with_suffix(".log").read_text())

    def fill(self, count: int, size: int = 0) -> None:
        """Hand in some, one after the other."""
        for _ in range(count):
            self.assertEqual(self.submit(entry(1, size=size)).kind, COMMITTED)


class Voting(ServingCase):
    """Every program at a node is asked, and a node without one refuses, or waits."""

    def vote(self, payload: str, mode: str) -> tuple[str, str]:
        """What a client hears of a transaction, and why."""
        submission = self.submit(entry(1, payload, mode))
        return submission.kind, submission.facts.get("detail", "")

    def test_refused(self) -> None:
        """By a program, or because it is away."""
        self.start_serving()
        programs = [self.program("blocking", 1), self.program("asyncio", 2), self.program("twisted", 3)]
        self.wait_until("all programs serve", lambda: self.vote("yes", "2pc")[0] == COMMITTED)
        kind, reason = self.vote("no", "3pc")
        self.assertEqual(kind, "aborted")
        self.assertIn("this journal wants no such thing", reason)
        programs[1].kill()
        kind, reason = self.vote("yes", "2pc")
        self.assertEqual(kind, "aborted")
        self.assertIn("no program that serves 'journal' is connected to this node (node 2)", reason)
        self.assertEqual(self.vote("yes", "broadcast")[0], COMMITTED)
        programs[1].start()
        self.wait_until("it is back", lambda: self.vote("yes", "2pc")[0] == COMMITTED)
        self.wait_for_all(*programs)

    @extended
    def test_waited_for(self) -> None:
        """A vote waits for a program that comes soon."""
        self.start_serving("wait")
        others = [self.program("blocking", 1), self.program("twisted", 3)]
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(self.vote, "yes", "2pc")
            late = self.program("asyncio", 2)
            self.assertEqual(waiting.result()[0], COMMITTED)
        self.wait_for_all(*others, late)
