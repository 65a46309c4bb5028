"""Move data between a real etcd and a real node, in both directions."""

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import attrs
import bcrypt
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.dbfile.samples import restored
from tests.api.etcd.dbfile.servers import LEASES, PASSWORD, TIMEOUT_S, Server, etcd, run
from tests.api.etcd.servers import etcd_address
from tests.cluster.forked import ForkedCluster
from tests.cluster.running import tolerate_stalls
from tests.tiers import thorough
from txvbcast.api.etcd.dbfile.accounts import role_records, user_records
from txvbcast.api.etcd.dbfile.writer import Contents, encode
from txvbcast.deploy.local_cluster import LocalCluster
from txvbcast.kv.revision_jump import REVISION_JUMP
from txvbcast.security.users import User


def vbcast(*words: object) -> str:
    """Run a command, assert that it succeeds, and return its output."""
    command = [sys.executable, "-m", "txvbcast.cli.main", *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


@attrs.frozen
class State:
    """The keys and leases of a server."""

    keys: object
    leases: object

    @classmethod
    def of(cls, server: Server) -> State:
        return cls(server.keys(), server.leases())


class MigrationCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir(parents=True)

    def save(self, server: Server, name: str, *options: str) -> Path:
        """Run ``etcdctl snapshot save``, and return the file."""
        server.etcdctl(*options, "snapshot", "save", self.folder / name)
        return self.folder / name

    @contextlib.contextmanager
    def txvbcast_from(self, snapshot: Path, nodes: int = 1, tls: bool = False) -> Iterator[LocalCluster]:
        """Run a new cluster that is restored from ``snapshot``."""
        cluster = ForkedCluster(snapshot.with_suffix(".txvbcast"), nodes, tls=tls)
        try:
            vbcast("restore", snapshot, cluster.directory)
            tolerate_stalls(cluster)
            cluster.start()
            yield cluster
        finally:
            cluster.stop()

    def etcd_from(self, snapshot: Path, *options: str) -> contextlib.AbstractContextManager[Server]:
        """Run a new etcd that is restored from ``snapshot``."""
        data_dir = snapshot.with_suffix(f".etcd{len(options)}")
        run("etcdutl", "snapshot", "restore", snapshot, "--data-dir", data_dir, *options)
        return etcd(data_dir)


@thorough
class MigrationTests(MigrationCase):
    def test_keys_leases_and_accounts_move_to_txvbcast_and_back(self) -> None:
        with etcd(self.folder / "etcd") as server:
            server.fill(3000)
            server.add_accounts()
            state, revision, role = (
                State.of(server),
                server.revision(),
                server.call("auth/role/get", role="app")["perm"],
            )
            there = self.save(server, "there.db")

        with self.txvbcast_from(there) as cluster:
            server = Server(etcd_address(cluster[1]))
            self.assertEqual(State.of(server), state)
            self.assertGreaterEqual(server.revision(), revision + REVISION_JUMP)
            self.assert_compacted(server, revision)
            server.call("kv/put", key=b"rewritten", value=b"here", lease=9)
            server.call("kv/deleterange", key=b"empty")
            state, revision = State.of(server), server.revision()
            cluster.stop_nodes()
            cluster.start()
            back = self.save(server, "back.db")

        self.assertEqual(json.loads(run("etcdutl", "snapshot", "status", back, "-w", "json"))["revision"], revision)
        with self.etcd_from(back) as server:
            self.assertEqual((State.of(server), server.revision()), (state, revision))
            self.assert_compacted(server, revision - 1)
            self.assertEqual(server.call("auth/role/get", role="app")["perm"], role)
            self.assertEqual(server.call("auth/user/get", name="app")["roles"], ["app"])
            # Make bbolt rebalance and rewrite the whole tree.
            server.call("kv/deleterange", key=b"many/", range_end=b"many0")
            server.call("kv/compaction", revision=revision + 1, physical=True)
            server.call("maintenance/defragment")
            server.call("auth/user/changepw", name="root", password="new")
            server.call("auth/enable")
            self.assertEqual(server.etcdctl("--user=root:new", "get", "rewritten"), "rewritten\nhere\n")
        with self.etcd_from(back, "--bump-revision=1000", "--mark-compacted") as server:
            self.assertEqual((State.of(server), server.revision()), (state, revision + 1000))
            bumped = self.save(server, "bumped.db")
        first, second = restored(back.read_bytes()), restored(bumped.read_bytes())
        self.assertEqual((second.keys, second.store.revision), (first.keys, revision + 1000))

    def test_restored_nodes_agree_and_enforce_the_passwords_and_roles_of_etcd(self) -> None:
        with etcd(self.folder / "etcd") as server:
            server.fill(100)
            server.add_accounts()
            server.call("auth/enable")
            there = self.save(server, "there.db", f"--user=root:{PASSWORD}")
        self.assertEqual(json.loads(vbcast("verify", there, "--json"))["warnings"], [])
        with self.txvbcast_from(there, nodes=3, tls=True) as cluster:
            for node in cluster.nodes.values():
                server, ca = Server(etcd_address(node)), f"--cacert={cluster.admin.with_name('ca.pem')}"
                self.assertIn("99,", server.etcdctl(ca, f"--user=app:{PASSWORD}", "get", "many/00099"))
            for login, key, reason in ((f"app:{PASSWORD}", "large", "denied"), ("app:x", "empty", "invalid user ID")):
                error = self.assertRaises(AssertionError, server.etcdctl, ca, f"--user={login}", "get", key)
                self.assertIn(reason, str(error))
            self.assertIn(f"TTL({LEASES[7]}s)", server.etcdctl(ca, f"--user=root:{PASSWORD}", "lease", "timetolive", 7))
            vbcast("--node", cluster[1].api.address, "--cert", cluster.admin, "check-corruption")

    def test_etcd_enforces_the_logins_in_a_snapshot(self) -> None:
        hashed = bcrypt.hashpw(b"pw", bcrypt.gensalt(4))
        users = user_records({"root": User(("admin",), hashed), "admin": User(("admin",))}, with_passwords=True)
        chunks = encode(Contents(2, (), (), users, role_records({}), True, kept_access=True, has_auth=True))
        back, data_dir = self.folder / "back.db", self.folder / "etcd"
        back.write_bytes(b"".join(chunk[0] for chunk in chunks if chunk))
        run("etcdutl", "snapshot", "restore", back, "--data-dir", data_dir)
        self.patch(Server, "revision", lambda server: server.call("auth/authenticate", name="root", password="pw"))
        with etcd(data_dir) as server:
            server.etcdctl("--user=root:pw", "put", "k", "v")
            self.assertRaises(ConnectionError, server.call, "kv/put", key=b"k")
            self.assertRaises(ConnectionError, server.call, "auth/authenticate", name="admin", password="")

    def assert_compacted(self, server: Server, revision: int) -> None:
        error = self.assertRaises(ConnectionError, server.call, "kv/range", key=b"k", revision=revision)
        self.assertIn("compacted", str(error))
