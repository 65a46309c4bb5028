"""The client library and the ``vbcast`` command of the last release work with today's nodes, and the reverse."""

import json
import subprocess
import sys
from pathlib import Path

from tests import ROOT
from tests.cluster.running import ClusterCase, endpoint, environment_of_clients
from tests.released.trees import LAST_RELEASE, RELEASED_LEVEL, tree_of
from tests.tiers import extended
from txvbcast.client import BadRequest, Credentials, blocking
from txvbcast.config.file import load
from txvbcast.deploy.local_cluster import TIMEOUT_S
from txvbcast.wire.messages import LEVEL

PROGRAM = Path(__file__).with_name("client_program.py")


@extended
class ReleasedClientTests(ClusterCase):
    """The clients of the last release use today's nodes, over TLS."""

    timeout = 300
    has_other_clients = True
    level = LEVEL

    def versions(self):
        """Return the directories of the clients' version and the nodes'. For today's nodes, that is None."""
        return tree_of(LAST_RELEASE), None

    def setUp(self):
        super().setUp()
        self.tree, nodes = self.versions()
        self.make(program=nodes)
        self.run_cluster()

    def python(self, tree, *words, stdin="", status=0):
        """Run Python with the package in ``tree``, and return its output."""
        environment = {**environment_of_clients(self.cluster), "PYTHONPATH": str(tree)}
        command = [sys.executable, *map(str, words)]
        done = subprocess.run(command, env=environment, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertEqual(done.returncode, status, (words, done.stdout, done.stderr))
        return done.stdout

    def vbcast(self, *words, **options):
        node = load(self.cluster[1].config).listen.http
        return self.python(self.tree, "-m", "txvbcast.cli.main", "--node", f"https://{node}", *words, **options)

    def result(self, *words, **options):
        return json.loads(self.vbcast("--json", *words, **options))

    def test_program_runs_with_the_released_library_and_with_this_one(self):
        endpoints = [endpoint(node) for node in self.cluster.nodes.values()]
        for number, tree in enumerate((tree_of(LAST_RELEASE), ROOT)):
            library = self.python(tree, PROGRAM, f"{number}/", self.cluster.admin, *endpoints)
            self.assertEqual(Path(library.strip()).parents[1], tree)

    def test_command_uses_and_operates_the_cluster(self):
        self.check_keys()
        self.check_users()
        self.check_operations()
        self.check_hook()
        self.assertEqual(self.result("check-corruption")["result"], "ok")

    def check_hook(self):
        for step in ("freeze", "thaw"):
            self.vbcast("hook", step)
        last = self.cluster[1].api.get("/v1/inactive").objects("changes")[-1]
        self.assertEqual((last["source"], last["outcome"]), ("freeze-hook", "done"))
        self.wait_home()

    def check_keys(self):
        self.vbcast("kv", "put", "a/1", "one", "--mode", "2pc")
        self.vbcast("kv", "put", "a/1", "two", "--if-version", 0, status=1)
        self.vbcast("kv", "txn", "-", stdin=json.dumps({"then": [{"put": "a/2", "value": "two"}]}))
        exported = self.vbcast("kv", "export", "-")
        self.vbcast("kv", "delete", "a/1")
        self.vbcast("kv", "get", "a/1", status=1)
        self.vbcast("kv", "import", "-", stdin=exported)
        self.assertEqual(self.vbcast("kv", "get", "a/1").strip(), "one")
        lease = self.result("kv", "lease", "grant", "60s")["lease"]
        self.vbcast("kv", "put", "a/2", "leased", "--lease", lease)
        self.vbcast("kv", "lease", "revoke", lease)
        self.assertEqual([item["key"] for item in self.result("kv", "list")["items"]], ["a/1"])
        self.assertIn("job/", self.vbcast("kv", "lock", "job", "--", "printenv", "VBCAST_LOCK_KEY"))

    def check_users(self):
        self.vbcast("role", "add", "shop")
        self.vbcast("user", "add", "eve", "--role", "shop")
        self.assertRegex(self.vbcast("user", "list"), "eve .*shop")

    def check_operations(self):
        self.assertEqual(self.result("status")["level"], self.level)
        for words in (("status",), ("members", "list")):
            self.assertIn("node3", self.vbcast(*words))
        self.vbcast("inactive", "run", "--kind", "freeze", "--expect", "20s", "--", "true")
        self.wait_home()
        self.assertIn("freeze", self.vbcast("inactive", "history"))
        self.assertIn("node_inactive", self.vbcast("--json", "events"))
        backup = self.mktemp()
        self.assertEqual(self.result("backup", backup)["seq"], self.result("verify", backup)["seq"])


class ReleasedNodeTests(ReleasedClientTests):
    """Today's clients use nodes of the last release."""

    level = RELEASED_LEVEL

    def versions(self):
        return ROOT, tree_of(LAST_RELEASE)

    def test_query_fails_with_the_remedy(self):
        self.assertIn("does not support queries; upgrade", self.result("query", "kv", "", status=1)["detail"])
        with blocking.connect(endpoint(self.cluster[1]), tls=Credentials(cert=self.cluster.admin)) as client:
            self.assertIn("upgrade every node", self.assertRaises(BadRequest, client.query, "kv", b"").reason)
