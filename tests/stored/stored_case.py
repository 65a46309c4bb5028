"""Unpack the fixtures, and run this version's nodes on them."""

import errno
import itertools
import json
import lzma
import os
import socket
import tarfile
import time
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any, Final
from unittest import mock

import attrs
from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.cluster.forked import POLL_INTERVAL_S, ForkedCluster, ForkedNode
from tests.cluster.running import set_heartbeat
from tests.patience import WAIT_S
from tests.stored.contents import (
    ACTIONS,
    DATA,
    DIRECTORY_MARK,
    NODES,
    STAGES,
    SUBMITTED,
    Ports,
    add_sql_manager,
    all_logins,
    install_plugin,
    named_put,
    read_contents,
    read_seats,
)
from txvbcast.config import Address
from txvbcast.deploy.init_files import CERTS, DEFAULT_HOST, write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.runtime import machine_id
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.store import database
from txvbcast.store.directory import file_fingerprint
from txvbcast.store.sqlite import dump
from txvbcast.wire.messages import LEVEL, UNSET, MembersEntry

#: Log text that indicates a bug.
_DEFECTS: Final = ("Traceback", "#critical", "Unhandled error", "#error")


@attrs.frozen
class Fixture:
    """The data that one release wrote, and its ``expected.json``.

    :ivar features: the kinds of data that the release could store, besides keys and request IDs.
    :ivar cluster: the contents of the data directories.
    :ivar history: their further contents, which only a restart preserves.
    :ivar backup: the contents of the backup, or None if the release could not take one.
    """

    folder: Path
    version: str
    level: int
    base_port: int
    features: list[str]
    tokens: dict[str, str]
    cluster: dict[str, Any]
    history: dict[str, Any]
    backup: dict[str, Any] | None = None

    @property
    def release(self) -> tuple[int, ...]:
        return tuple(map(int, self.version.split(".")))

    @property
    def has_requested_dump(self) -> bool:
        """Whether node 1 took a new snapshot for the backup, in order to dump its database."""
        return "sql" in self.features and self.release >= (0, 9)

    def unpack(self, directory: Path) -> None:
        """Put the configuration files, certificates and data directories into ``directory``."""
        with tarfile.open(self.folder / "cluster.tar.xz", "r|xz") as tar:
            tar.extractall(directory, map(_owned, tar), filter="tar")
        for config in directory.glob("node?.yaml"):
            config.write_text(config.read_text().replace(DIRECTORY_MARK, str(directory)))

    def backup_bytes(self) -> bytes:
        return lzma.decompress((self.folder / "backup.xz").read_bytes())


def _owned(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid, member.gid = os.getuid(), os.getgid()
    return member


FIXTURES: Final = tuple(
    Fixture(path.parent, **json.loads(path.read_text())) for path in sorted(DATA.glob("*/expected.json"))
)


def fixture_of(level: int) -> Fixture:
    """Return a fixture that was written at a feature level."""
    return next(fixture for fixture in FIXTURES if fixture.level == level)


def files_in(directory: Path, *more: Path) -> dict[Path, tuple[int, int, str]]:
    """Return the mode, the modification time and the digest of each file in a directory, and of ``more``."""
    files = (path for path in (*directory.rglob("*"), *more) if path.is_file())
    return {it: (it.stat().st_mode, it.stat().st_mtime_ns, sha256(it.read_bytes()).hexdigest()) for it in files}


def rewrite_fingerprints(data_dir: Path) -> None:
    """Make an unpacked data directory look as if its node had last run in it, on this machine."""
    path = data_dir / database.DATABASE_NAME
    signs = json.dumps({**file_fingerprint(path), **machine_id.signs()})
    with database.rewriting(path) as connection:
        if json.loads(database.read_meta(connection, path).signs):  # level 1 stores none
            with connection:
                database.write_meta(connection, {"signs": signs})


def _claim(base_port: int) -> socket.socket:
    """Wait until no other job uses a fixture's ports, and reserve them as :func:`claim_base_port` does."""
    deadline_s = time.monotonic() + WAIT_S
    while True:
        claim = socket.socket()
        try:
            claim.bind((DEFAULT_HOST, base_port))
        except OSError as error:
            claim.close()
            if error.errno != errno.EADDRINUSE or time.monotonic() > deadline_s:
                raise
            time.sleep(POLL_INTERVAL_S)
        else:
            return claim


class ConfiguredCluster(ForkedCluster):
    """A cluster whose configuration files exist already.

    :param claim: the socket that reserves its ports.
    :param has_sql: whether the nodes need the plugin of the SQL manager.
    """

    def __init__(self, ports: Ports, claim: socket.socket, has_sql: bool) -> None:
        self.directory, self._claim = ports.directory, claim
        self.admin = self.directory / CERTS / "admin.pem"
        self.credentials = ClientCredentials(cert=self.admin) if self.admin.exists() else None
        if has_sql:
            install_plugin(self.directory)
        self.nodes = {
            k: ForkedNode(
                k,
                self.directory / f"node{k}.yaml",
                self.directory / f"node{k}",
                self.directory / f"node{k}.log",
                self.api(Address(DEFAULT_HOST, ports.base_port + 10 * k + 2)),
                program=self.directory if has_sql else None,
            )
            for k in NODES
        }


class StoredCase(unittest.TestCase):
    """Base class for tests that run a cluster on the data of ``fixture``."""

    timeout = WAIT_S
    maxDiff = None
    fixture: Fixture

    def setUp(self) -> None:
        self.enterContext(mock.patch.dict(os.environ))  # vbcast stores --cert in the environment

    def _use(self, directory: Path, base_port: int, claim: socket.socket) -> None:
        # The first election waits for one heartbeat timeout. No test here minds a further one.
        set_heartbeat(directory.glob("node?.yaml"), "interval: 100ms, timeout: 1s")
        self.ports = Ports(directory, base_port, is_patient=True)
        self.cluster = ConfiguredCluster(self.ports, claim, "sql" in self.fixture.features)
        self.addCleanup(self._check_for_defects, self.cluster)
        self.addCleanup(self.cluster.stop)

    def unpack_copy(self) -> None:
        """Unpack the fixture. Its nodes take their data directories for copies, except at level 1."""
        directory = Path(self.mktemp()).absolute()
        self.fixture.unpack(directory)
        self._use(directory, self.fixture.base_port, _claim(self.fixture.base_port))
        self.last_seq = max(entry.seq for entry in dump(self.cluster[1].data_dir))

    def unpack_original(self) -> None:
        """Unpack the fixture as if its nodes had just been stopped for an upgrade."""
        self.unpack_copy()
        for node in self.cluster.nodes.values():
            rewrite_fingerprints(node.data_dir)

    def restore(self, backup: bytes) -> None:
        """Configure a new cluster with this version, and restore a backup of the fixture into it."""
        directory = Path(self.mktemp()).absolute()
        base_port, claim = claim_base_port(len(NODES))
        configs = write_cluster(directory, len(NODES), [DEFAULT_HOST], base_port, "restored", insecure=False)
        for config in configs:
            config.write_text(config.read_text() + ACTIONS)
        self.add_managers(directory)
        self._use(directory, base_port, claim)
        (directory / "backup").write_bytes(backup)
        vbcast("restore", directory / "backup", directory)

    def add_managers(self, directory: Path) -> None:
        """Add the fixture's resource managers to the configuration of a new cluster."""
        if "sql" in self.fixture.features:
            add_sql_manager(directory)

    def start(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self.cluster[node_id].start()

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Wait for a condition, but fail at once if a node exits."""

        def holds() -> bool:
            for node in self.cluster.nodes.values():
                if node.process is not None and node.process.poll() is not None:
                    self.fail(f"node {node.node_id} exited: {node.log.read_text()[-2000:]}")
            return bool(condition())

        self.cluster.wait(what, holds)

    def wait_risen(self, node_ids: Iterable[int] = NODES, level: int = LEVEL) -> None:
        """Wait until these nodes are at a feature level, and are ready."""

        def is_ready(node_id: int) -> bool:
            status = self.cluster[node_id].status()
            is_normal = status is not None and status["level"] == level and status["state"] == "normal"
            return is_normal and self.cluster[node_id].api.readiness(WAIT_S) == 200

        self.wait(f"the nodes are ready at level {level}", lambda: all(map(is_ready, node_ids)))

    def new_members_entries(self, node_id: int = 1) -> list[MembersEntry]:
        """Return the ``members`` entries that a node has added to the fixture's log."""
        added = [entry for entry in dump(self.cluster[node_id].data_dir) if entry.seq > self.last_seq]
        self.assertEqual([entry.first - 1 for entry in added], [self.last_seq, *(e.seq for e in added)][:-1])
        return [entry.members for entry in added if entry.members is not UNSET]

    def assert_contents(
        self, expected: Mapping[str, Any], node_ids: tuple[int, ...] = NODES, submits: bool = True
    ) -> None:
        """Compare the contents of these nodes. Each password is tried only once, because hashing it is slow.

        :param submits: whether to include the contents that only a submission reveals.
        """
        left_out = {} if submits else SUBMITTED
        features = [each for each in self.fixture.features if each not in left_out]
        expected = {key: value for key, value in expected.items() if key not in left_out.values()}
        logins = all_logins(self.fixture.tokens)
        passwords = {stage: logins.pop(f"password {stage}") for stage in STAGES}
        if "users" in self.fixture.features:
            for node_id, (stage, login) in zip(itertools.cycle(node_ids[::-1]), passwords.items()):
                self.assertEqual(self.ports.request(node_id, f"/v1/kv/app/{stage}/text", login=login)[0], 200)
            expected = {**expected, "access": {name: expected["access"][name] for name in logins}}
        for node_id in node_ids:
            found = read_contents(self.ports, node_id, features, logins)
            self.assertEqual(found, expected, f"contents of node {node_id}")

    def assert_writable(self, expected: Mapping[str, Any], node_ids: tuple[int, ...] = NODES) -> None:
        """Check that each node commits new writes, and applies no stored request for a second time."""
        call = self.ports.call
        for node_id, mode in zip(node_ids, ("2pc", "3pc", "broadcast"), strict=False):
            call(node_id, f"/v1/kv/new/{node_id}?mode={mode}", b"value", "PUT")
        for stage, request in zip(STAGES, expected["requests"], strict=True):
            self.assertEqual(call(node_ids[-1], "/v1/tx", named_put(stage))["seq"], request["seq"])
        if "sql" in self.fixture.features:
            call(node_ids[0], "/v1/tx", {"rm": "seats", "payload": "new bob"})
            seats = [*expected["seats"], ["new", "bob"]]
            directory = self.cluster.directory
            self.wait("each database has the row", lambda: all(read_seats(directory, k) == seats for k in node_ids))
        for node_id in node_ids:
            keys = [item["key"] for item in call(node_id, "/v1/kv?prefix=new/")["items"]]
            self.assertEqual(keys, [f"new/{k}" for k in node_ids])
            versions = [item["version"] for item in call(node_id, "/v1/kv?prefix=order/")["items"]]
            self.assertEqual(versions, [order["version"] for order in expected["orders"]])

    def _check_for_defects(self, cluster: ConfiguredCluster) -> None:
        logs = [node.log.read_text(errors="replace") for node in cluster.nodes.values() if node.log.exists()]
        self.assertEqual([line for log in logs for line in log.splitlines() if any(w in line for w in _DEFECTS)], [])
