"""The pages for application developers agree with the code, and their examples run."""

import json
import os
import socket
import subprocess
import sys
import time
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from twisted.trial import unittest

from tests.cluster.forked import ForkedCluster
from tests.cluster.load import COMMITTED, Submission, put
from tests.cluster.running import ClusterCase, tolerate_stalls, wait_for_lowest_master
from tests.docs.pages import DOCS, EXAMPLES, blocks, embedding_examples, rows, with_more_asyncio_work
from tests.tiers import extended, thorough
from tests.tools import path_with
from txvbcast.api.interfaces import HttpLimits
from txvbcast.api.native.kv import WATCHES_MAX
from txvbcast.config.file import load
from txvbcast.config.settings import KvConfig
from txvbcast.deploy.local_cluster import LocalCluster, claim_base_port
from txvbcast.kv.paged_listings import IDLE_POLLS, LISTINGS_MAX, POLL_INTERVAL_S
from txvbcast.kv.pinned_ranges import KEPT_BYTES_MAX
from txvbcast.kv.reader import KEYS_MAX, VALUES_BYTES_MAX
from txvbcast.wire.kv import KEY_CHARS_MAX
from txvbcast.wire.kv_operations import OPERATIONS_MAX


class KeyValueTests(unittest.SynchronousTestCase):
    """``docs/development/key-value-store.md`` and ``docs/reference/key-value-limits.md``."""

    def test_limits_table_matches_the_code(self) -> None:
        table = dict(rows((DOCS / "reference/key-value-limits.md").read_text(), "## Requests"))
        for name, expected in (
            ("key length", f"1 to {KEY_CHARS_MAX} characters"),
            ("conditions, `then` operations and `else` operations", f"{OPERATIONS_MAX} each"),
            ("keys read by one operation", f"{KEYS_MAX}, or {VALUES_BYTES_MAX >> 20} MiB; "),
            ("watches", f"{HttpLimits().watches_max} per node over HTTP, {WATCHES_MAX} per Python client connection"),
        ):
            self.assertIn(expected, table[name])

    def test_limits_of_listings_match_the_code(self) -> None:
        text = " ".join((DOCS / "reference/key-value-limits.md").read_text().split())
        self.assertIn(f"up to {KEPT_BYTES_MAX >> 20} MiB for all of them", text)
        self.assertIn(f"{LISTINGS_MAX} listings for `items()`, each for {IDLE_POLLS * POLL_INTERVAL_S:g} s", text)

    def test_history_defaults_match_the_code(self) -> None:
        text, defaults = " ".join((DOCS / "development/key-value-store.md").read_text().split()), KvConfig()
        self.assertIn(f"`kv.history_changes` changes (default {defaults.history_changes:,})", text)
        self.assertIn(f"`kv.history_bytes` (default {defaults.history_bytes >> 20} MiB)", text)


@thorough
class OpeningExampleTests(unittest.TestCase):
    """The first examples of ``python-client.md`` and ``etcd-compatibility.md``."""

    def start(self) -> LocalCluster:
        """Start a three-node TLS cluster like the README's."""
        cluster = ForkedCluster(Path(self.mktemp()).absolute() / "cluster", 3, tls=True)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        return cluster

    def run_command(self, cluster: LocalCluster, *words: str) -> str:
        """Run a command next to the cluster's directory, assert that it succeeds, and return its output."""
        folder = cluster.directory.parent
        done = subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=60)
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        return done.stdout

    def test_client_example_writes_and_reads_a_key(self) -> None:
        program, *_ = blocks((DOCS / "development/python-client.md").read_text(), "python")
        cluster = self.start()
        for node_id, port in ((1, 8411), (2, 8421)):
            program = program.replace(f":{port}", f":{load(cluster[node_id].config).listen.client.port}")
        self.assertEqual(self.run_command(cluster, sys.executable, "-c", program), "b'hello'\n")

    def test_etcdctl_example_succeeds_and_members_have_https_urls(self) -> None:
        path = path_with("etcdctl")
        lines, *others = blocks((DOCS / "development/etcd-compatibility.md").read_text())
        lines += next(block for block in others if "--user" in block)
        cluster = self.start()
        addresses = [load(node.config).listen.etcd for node in cluster.nodes.values()]
        script = lines.replace("127.0.0.1:8413", str(addresses[0])) + "etcdctl member list --write-out=json\n"
        timeouts = ("ETCDCTL_DIAL_TIMEOUT=60s", "ETCDCTL_COMMAND_TIMEOUT=60s")  # by default, a login may take only 2 s
        output = self.run_command(cluster, "env", f"PATH={path}", *timeouts, "bash", "-ec", script)
        self.assertTrue(output.startswith("OK\ngreeting\nhello\n"), output)
        members = json.loads(output.splitlines()[-1])["members"]
        self.assertEqual([member["clientURLs"] for member in members], [[f"https://{each}"] for each in addresses])
        self.assertEqual({url.partition(":")[0] for member in members for url in member["peerURLs"]}, {"https"})


@extended
class WebNodeTests(ClusterCase):
    """``examples/web_node.tac``."""

    examples = EXAMPLES

    def check_cluster(self) -> None:
        """Skip the usual checks, because the web application submits the transactions."""

    def test_each_visit_is_counted(self) -> None:
        self.make(1)
        base_port, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        port = base_port + 10
        twistd = (
            "import os, sys; from twisted.scripts.twistd import run; "
            f"os.environ.update(NODE_CONFIG=sys.argv.pop(), WEB_PORT='{port}'); run()"
        )
        options = ("--nodaemon", "--pidfile=", "--python", str(self.examples / "web_node.tac"))
        self.run_with(lambda node: ("-c", twistd, *options, node.config.name))
        self.run_cluster()
        for expected in (b"1\n", b"2\n"):
            with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
                connection.request("POST", "/")
                self.assertEqual(connection.getresponse().read(), expected)


@thorough
class EmbeddingTests(ClusterCase):
    """The examples in ``docs/development/embedding.md``."""

    def write_examples(self) -> Path:
        """Create a cluster, save the examples in its directory, and return that directory."""
        script, tac, _ = embedding_examples()
        directory = self.make().directory
        (directory / "seats.py").write_text(script)
        (directory / "seats.tac").write_text(tac)
        return directory

    def test_script_commits_in_every_mode(self) -> None:
        self.write_examples()
        self.run_with(lambda node: ("seats.py", node.config.name))
        self.run_cluster()
        self.assert_seats_are_replicated()

    @thorough
    def test_tac_file_commits_in_every_mode(self) -> None:
        directory = self.write_examples()
        twistd = (
            "import os, sys; from twisted.scripts.twistd import run; "
            "os.environ.update(NODE_CONFIG=sys.argv.pop(), WEB_PORT='0'); run()"
        )
        options = ("--nodaemon", "--pidfile=", "--python", str(directory / "seats.tac"))
        self.run_with(lambda node: ("-c", twistd, *options, node.config.name))
        self.run_cluster()
        self.assert_seats_are_replicated()

    def assert_seats_are_replicated(self) -> None:
        """Take seats through every node and in every mode, and check the remaining count."""
        self.assertEqual(self.take(2, "2pc"), "99 seats left")
        self.assertEqual(self.take(3, "3pc"), "98 seats left")
        self.assertEqual(self.take(1, "broadcast"), "97 seats left")
        self.assertEqual(
            [self.take(node_id, "2pc") for node_id in (1, 2, 3)], [f"{n} seats left" for n in (96, 95, 94)]
        )

    def take(self, node_id: int, mode: str) -> str:
        """Take a seat, and return the transaction's result."""
        submission: Submission = put(node_id, f"row {time.monotonic()}")
        submission.rm, submission.payload, submission.mode = "seats", b"row 7", mode
        return str(self.submit(submission).facts.get("result"))


@thorough
class EmbeddedAsyncioTests(ClusterCase):
    """The asyncio example in ``docs/reference/embedding.md``."""

    has_other_clients = True

    def test_each_node_commits_serves_clients_and_exits_cleanly_on_sigterm(self) -> None:
        *_, program = embedding_examples()
        cluster = self.make()
        # With -c the node is not forked, so the example's own imports run.
        self.run_with(lambda node: ("-c", with_more_asyncio_work(program), node.config.name))
        self.run_cluster()
        nodes = cluster.nodes.values()
        self.wait_until("each node has committed", lambda: all("committed" in each.log.read_text() for each in nodes))
        self.assertEqual(self.submit(put(2, "key")).kind, COMMITTED)
        master = cluster[1].process
        cluster[1].stop()
        output = cluster[1].log.read_text()
        self.restart(1)  # the final checks need every node
        self.wait_home()
        self.assertEqual(master.returncode, 0, output)
        self.assertRegex(output, r"\Acommitted as entry \d+\n\Z")


@thorough
class EmbeddedFailureTests(unittest.SynchronousTestCase):
    def test_every_example_exits_with_1_if_its_port_is_in_use(self) -> None:
        cluster = ForkedCluster(Path(self.mktemp()).absolute(), 1)
        self.addCleanup(cluster.stop)
        directory, config = cluster.directory, cluster[1].config
        script, tac, with_asyncio = embedding_examples()
        (directory / "seats.py").write_text(script)
        (directory / "seats.tac").write_text(tac)
        peer = load(config).listen.peer
        self.addCleanup(socket.create_server((peer.host, peer.port)).close)
        twistd = "-c", "from twisted.scripts.twistd import run; run()", "--nodaemon", "--pidfile=", "--python"
        environment = {**os.environ, "NODE_CONFIG": str(config), "WEB_PORT": "0", "PYTHONPATH": str(EXAMPLES.parent)}
        for arguments in (
            ("seats.py", config),
            ("-c", with_asyncio, config),
            (EXAMPLES / "counter.py", config, "10"),
            (*twistd, "seats.tac"),
            (*twistd, EXAMPLES / "web_node.tac"),
        ):
            command = [sys.executable, *arguments]
            done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=120)
            self.assertRegex(done.stdout + done.stderr, f"stopping node 1: .*{peer.port}")
            self.assertEqual(done.returncode, 1, arguments)
