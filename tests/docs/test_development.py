"""The pages for application developers agree with the code, and their examples run."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from pathlib import Path

from twisted.trial import unittest

from tests.cluster.load import Submission, put
from tests.cluster.running import ClusterCase, tolerate_stalls, wait_for_lowest_master
from tests.docs.pages import DOCS, blocks, rows
from tests.tiers import extended
from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.native.kv import WATCHES_MAX
from txvbcast.cli.local_cluster import LocalCluster
from txvbcast.config.file import load
from txvbcast.kv import history
from txvbcast.kv.txn_results import KEYS_MAX, VALUES_BYTES_MAX
from txvbcast.wire.kv import KEY_CHARS_MAX
from txvbcast.wire.kv_operations import OPERATIONS_MAX


class KeyValueTests(unittest.SynchronousTestCase):
    """``docs/development/key-value-store.md``."""

    def test_bounds(self) -> None:
        """Each is the one that is kept."""
        table = dict(rows((DOCS / "development/key-value-store.md").read_text(), "## Limits"))
        changes = f"{history.CHANGES:,}".replace(",", " ")
        for name, said in (
            ("characters of a key", f"{KEY_CHARS_MAX}, and none is empty"),
            ("conditions, steps if they hold, and steps if not, of a transaction", f"{OPERATIONS_MAX} each"),
            ("keys that one step of a transaction reads", f"{KEYS_MAX}, or {VALUES_BYTES_MAX >> 20} MiB; "),
            ("changes that are kept", f"{changes} at least, of {history.BYTES_MAX >> 20} MiB in all at most"),
            ("watches", f"{HttpLimits().watches_max} over HTTP on each node, {WATCHES_MAX} on each connection "),
        ):
            self.assertIn(said, table[name])


class ProgramTests(unittest.TestCase):
    """The first lines of ``docs/development/python-client.md`` and ``docs/development/etcd-compatibility.md``,
    beside the cluster of the README."""

    def start(self) -> LocalCluster:
        """That cluster."""
        cluster = LocalCluster(Path(self.mktemp()).absolute() / "cluster", 3, closed=True)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        return cluster

    def run_there(self, cluster: LocalCluster, *words: str) -> str:
        """What a program says that finds nothing wrong."""
        folder = cluster.directory.parent
        done = subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=60)
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        return done.stdout

    def test_client(self) -> None:
        """It works with the first node that it names."""
        program, *_ = blocks((DOCS / "development/python-client.md").read_text(), "python")
        cluster = self.start()
        for node_id, port in ((1, 8411), (2, 8421)):
            program = program.replace(f":{port}", f":{load(cluster[node_id].config).listen.client.port}")
        self.assertEqual(self.run_there(cluster, sys.executable, "-c", program), "b'hello'\n")

    @extended
    def test_etcdctl(self) -> None:
        """It hears of addresses that it can use as well."""
        if shutil.which("etcdctl") is None:
            raise unittest.SkipTest("etcdctl is not installed: it is in Debian's package etcd-client")
        lines, *_ = blocks((DOCS / "development/etcd-compatibility.md").read_text())
        cluster = self.start()
        addresses = [load(node.config).listen.etcd for node in cluster.nodes.values()]
        script = lines.replace("127.0.0.1:8413", str(addresses[0])) + "etcdctl member list --write-out=json\n"
        said = self.run_there(cluster, "bash", "-ec", f"export ETCDCTL_API=3\n{script}")
        self.assertTrue(said.startswith("OK\ngreeting\nhello\n"), said)
        members = json.loads(said.splitlines()[-1])["members"]
        self.assertEqual([member["clientURLs"] for member in members], [[f"https://{each}"] for each in addresses])


class EmbeddingTests(ClusterCase):
    """The program in ``docs/development/embedding.md``."""

    def test_program(self) -> None:
        """It runs as it stands there, on every node."""
        (program,) = blocks((DOCS / "development/embedding.md").read_text(), "python")
        cluster = self.make()
        path = cluster.directory / "seats.py"
        path.write_text(program)
        self.run_with(lambda node: (str(path), node.config.name))
        self.run_cluster()
        self.assertEqual(self.take(2, "2pc"), "99 seats left")
        self.assertEqual(self.take(3, "3pc"), "98 seats left")
        self.assertEqual(self.take(1, "broadcast"), "97 seats left")
        self.assertEqual(
            [self.take(node_id, "2pc") for node_id in (1, 2, 3)], [f"{n} seats left" for n in (96, 95, 94)]
        )

    def take(self, node_id: int, mode: str) -> str:
        """Take a seat; what the client hears."""
        submission: Submission = put(node_id, f"row {time.monotonic()}")
        submission.rm, submission.payload, submission.mode = "seats", b"row 7", mode
        return str(self.submit(submission).facts.get("result"))
