"""The cluster keeps working while the bank's databases are stopped, frozen or busy with a snapshot."""

import itertools
import json
import os
import signal
import ssl
import time
from contextlib import closing
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from twisted.logger import Logger
from twisted.trial import unittest

from examples.postgres_bank.sandbox.cluster import EXAMPLE, Node, start_all, temporary_nodes, wait_current
from examples.postgres_bank.sandbox.waiting import wait_until
from tests.cluster.forked import can_fork, fork_node
from tests.postgres_bank.programs import postgres_programs
from tests.tiers import THOROUGH, extended, sensitive, thorough
from tests.torture.audit import audit
from tests.torture.compaction import write_until_compacted
from tests.torture.transfers import ABORTED, COMMITTED, TIMEOUT_S, Transfers, submit

_log = Logger()


def start_forked(node: Node) -> None:
    """Start a node without repeating its imports. It finds the bank's plugin in its working directory."""
    node.process = fork_node(node.config, node.log, directory=EXAMPLE)


@extended
class BankCase(unittest.SynchronousTestCase):
    """Base class for tests with three nodes. The audit that ends each test also fails if a node has exited."""

    def setUp(self) -> None:
        self.nodes = self.enterContext(temporary_nodes(postgres_programs(), Path(self.mktemp()).absolute()))
        for node in self.nodes if can_fork() else ():
            node.start = partial(start_forked, node)

    def start(self, **settings: object) -> None:
        for node in self.nodes:
            node.configure(**settings)
        start_all(self.nodes)
        wait_until("node 1 is master", lambda: all(node.status()["master"] == 1 for node in self.nodes))
        wait_current(self.nodes)


@thorough
@sensitive
class OutageTests(BankCase):
    def test_others_commit_within_2_s_while_the_masters_database_is_stopped(self) -> None:
        outage_s = 30 if THOROUGH else 10
        self.start()
        master, *others = self.nodes
        with Transfers(self.nodes, 10_000) as load:
            load.wait_commits(self.nodes)
            stopped_s = time.monotonic()
            master.database.stop()
            wait_until("transfers still commit", lambda: all(load.commits(n, stopped_s + outage_s) for n in others))
            for node in others:
                times_s = sorted(each.ended_s for each in load.commits(node, stopped_s))
                gap_s = max(later - earlier for earlier, later in itertools.pairwise([stopped_s, *times_s]))
                _log.info("longest gap through node {node}: {gap_s:.2f} s", node=node.id, gap_s=gap_s)
                self.assertLess(gap_s, 2)
                self.assertEqual(node.standings()[0], "inactive")
        master.database.start()
        self.assertEqual(audit(self.nodes, load.ended), [])

    def test_without_databases_transfers_fail_in_time_and_the_store_works_and_all_resumes(self) -> None:
        self.start()
        for node in self.nodes:
            node.database.stop()
        with Transfers(self.nodes, 10_000) as load:
            wait_until("each client has a response", lambda: len({(t.node_id, t.mode) for t in load.ended}) == 6)
            for node in self.nodes:
                with node.client() as client:
                    client.put("key", str(node.id), timeout=60)
                    self.assertEqual(client.get("key", timeout=60).value, b"%d" % node.id)
            self.assertNotIn(COMMITTED, {each.outcome for each in load.ended})
            self.assertLess(max(each.ended_s - each.sent_s for each in load.ended), TIMEOUT_S + 1)
            for node in self.nodes:
                node.database.start()
            load.wait_commits(self.nodes)
        self.assertEqual(audit(self.nodes, load.ended), [])


@thorough
@sensitive
class SnapshotTests(BankCase):
    def test_taking_and_restoring_a_snapshot_of_500_000_rows_causes_no_election(self) -> None:
        for node in self.nodes:
            node.database.query("INSERT INTO accounts SELECT generate_series(10001, 500000), 100; CHECKPOINT")
        self.start(snapshot_every="2MiB", queue={"max_bytes": "64KiB"})
        *others, lagging = self.nodes
        epoch = lagging.status()["epoch"]
        write_until_compacted(self.nodes)
        lagging.kill()
        with Transfers(others, 500_000) as load:
            load.wait_commits(others)
        write_until_compacted(others)
        lagging.start()
        wait_current(self.nodes)
        self.assertEqual([node.status()["epoch"] for node in self.nodes], [epoch] * 3)
        self.assertEqual(audit(self.nodes, load.ended, 500_000), [])


@thorough
class MisbehaviourTests(BankCase):
    def setUp(self) -> None:
        super().setUp()
        self.start(heartbeat={"interval": "100ms", "timeout": "3s"})

    def test_others_commit_while_a_database_is_frozen(self) -> None:
        *others, frozen = self.nodes
        ((session,),) = frozen.database.query("SELECT pid FROM pg_locks WHERE locktype = 'advisory'")
        with Transfers(self.nodes, 10_000) as load:
            load.wait_commits(self.nodes)
            os.kill(session, signal.SIGSTOP)
            try:
                load.wait_commits(others)
            finally:
                os.kill(session, signal.SIGCONT)
            wait_current(self.nodes)
        self.assertEqual(audit(self.nodes, load.ended), [])

    def test_removed_user_cannot_write_through_a_node_whose_commit_is_pending(self) -> None:
        first, _, stuck = self.nodes

        def request(node: Node, method: str, path: str, body: object = None) -> tuple[int, Any]:
            with closing(node.https()) as connection:
                connection.request(method, path, json.dumps(body), {"Content-Type": "application/json"})
                response = connection.getresponse()
                return response.status, json.load(response)

        def put() -> int:
            context = ssl.create_default_context(cafile=first.config.parent / "certs" / "ca.pem")
            with closing(HTTPSConnection(stuck.http, context=context, timeout=60)) as connection:
                connection.request("PUT", "/v1/kv/key", b"value", {"Authorization": f"Bearer {token}"})
                return connection.getresponse().status

        request(first, "POST", "/v1/users", {"name": "eve", "roles": ["write"]})
        token = request(first, "POST", "/v1/tokens", {"user": "eve"})[1]["token"]
        stuck.database.stop()
        with Transfers([first], 10_000) as load:
            load.wait_commits([first])
        self.assertEqual(put(), 200)
        self.assertEqual(request(first, "DELETE", "/v1/users/eve")[0], 200)
        wait_until("the node rejects the write", lambda: put() == 503)
        stuck.database.start()
        wait_until("the node has applied the removal", lambda: put() == 401)

    def test_malformed_payloads_are_aborted_in_every_mode(self) -> None:
        with closing(self.nodes[0].https()) as connection:
            for payload, mode in itertools.product((b"", b"\xff\0", b"a 1 2 -5"), ("broadcast", "2pc", "3pc")):
                self.assertEqual(submit(connection, payload, mode, timeout_s=60), ABORTED)
        self.assertEqual(audit(self.nodes, []), [])
