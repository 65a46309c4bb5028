"""Backups of running nodes, restores, and corruption, with real processes and disks."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

from click.testing import CliRunner
from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.cluster import frequent_snapshots_node
from tests.cluster.forked import ForkedCluster
from tests.cluster.running import ProgramNode, load_on, tolerate_stalls
from tests.node.test_backup_format import pieces, title
from tests.tiers import extended, sensitive, thorough
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.cli.main import root
from txvbcast.config.file import load
from txvbcast.core.base.gaps import BLIND_GAP
from txvbcast.deploy.local_cluster import LocalCluster
from txvbcast.errors import StoreError
from txvbcast.node.formats.backup_format import BackupHeader, pack, unpack
from txvbcast.node.formats.snapshot_format import FRAMES, Unpacker
from txvbcast.store import segments
from txvbcast.store.database import DATABASE_NAME
from txvbcast.store.restore import restore
from txvbcast.store.sqlite import dump, inspect
from txvbcast.store.verify import verify
from txvbcast.wire.messages import Entry

SEED = 4207
STATE_BYTES = 200_000


class BackupsCase(unittest.TestCase):
    """Base class for tests of clusters that take frequent snapshots."""

    timeout = 240

    def cluster(self, nodes: int, state_bytes: int = STATE_BYTES) -> LocalCluster:
        """Configure a cluster without starting it. The cluster is stopped when the test ends."""
        cluster = ForkedCluster(Path(self.mktemp()).absolute(), nodes, tls=True)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        for k, node in cluster.nodes.items():
            facts = {name: getattr(node, name) for name in ("node_id", "config", "data_dir", "log", "api")}
            words = (frequent_snapshots_node.__file__, node.config.name, str(state_bytes))
            cluster.nodes[k] = ProgramNode(**facts, words=words)
        return cluster

    def vbcast(self, *words: object) -> dict[str, Any]:
        """Run a ``vbcast --json`` command that must succeed, and return its result."""
        return json.loads(vbcast("--json", *words).stdout)

    def keys(self, cluster: LocalCluster, node_id: int) -> dict[str, tuple[str, int]]:
        """Return the value and the version of each of a node's keys."""
        items = cluster[node_id].api.get("/v1/kv").to_json()["items"]
        return {item["key"]: (item["value"], item["version"]) for item in items}


@sensitive
@extended
class RestoreTests(BackupsCase):
    @thorough
    def test_backup_under_load_restores_exactly_one_seq_to_clusters_of_other_sizes(self) -> None:
        old = self.cluster(3)
        old.start()
        api = old[1].api
        first = api.send("PUT", "/v1/kv/twice", body=b"1").to_json()["version"]
        api.send("PUT", "/v1/kv/gone", body=b"1")
        with load_on(old, old.nodes.values(), 300.0) as clients:
            clients.wait_committed(500)
            second = api.send("PUT", "/v1/kv/twice", body=b"2", query={"if_version": first}).to_json()["version"]
            api.send("DELETE", "/v1/kv/gone")
            old.wait("there is a snapshot", lambda: verify(old[2].data_dir).state_seq > second)
            path = old.directory / "backup"
            made = self.vbcast("--node", old[2].api.url, "backup", path)
            clients.wait_committed(500)
        seq = made["seq"]
        self.assertEqual((made["bytes"], made["cluster"]), (path.stat().st_size, "demo"))
        answered = {each.request_id: each.place for each in clients.committed()}
        expected = {name: position[0] for name, position in answered.items() if position[0] <= seq} | {"twice": second}
        self.assertTrue(0 < len(expected) < len(answered))
        for nodes in (1, 4):
            new = self.cluster(nodes)
            self.vbcast("restore", path, new.directory)
            new.start()
            found = self.keys(new, nodes)
            self.assertEqual({key: version for key, (_, version) in found.items()}, expected)
            self.assertEqual(found["twice"][0], "2")
            self.check_request_ids(new, {name: position for name, position in answered.items() if name in expected})
            version = new[1].api.send("PUT", "/v1/kv/new", body=b"1").to_json()["version"]
            self.assertGreater(version, seq)
            new.stop_nodes()
            new.start()
            self.assertEqual(self.keys(new, 1), {**found, "new": ("1", version)})

    def check_request_ids(self, cluster: LocalCluster, positions: dict[str, tuple[int, int]]) -> None:
        """Check that the restored cluster knows the request IDs that the old one committed."""
        for name in Random(SEED).sample(sorted(positions), 20):
            answer = cluster[1].api.get(f"/v1/tx/{name}").to_json()
            self.assertEqual((answer["seq"], answer["index"]), positions[name])


@thorough
class SlowBackupTests(BackupsCase):
    def test_files_stay_pinned_until_a_slow_backup_finishes(self) -> None:
        """The node takes new snapshots and compacts its log while the backup is being read."""
        cluster = self.cluster(2, state_bytes=4 << 20)
        cluster.start()
        node = cluster[1]
        self.fill(cluster, "before", 60)
        cluster.wait("there is a snapshot", lambda: verify(node.data_dir).state_seq > 0)
        with closing(node.api.connect(30.0)) as connection:
            connection.request("GET", "/v1/backup")
            response = connection.getresponse()
            seq = int(response.headers["Vbcast-Applied"])
            self.fill(cluster, "after", 120)
            cluster.wait(
                "the log is compacted beyond the backup's seq", lambda: int(inspect(node.data_dir)["begin"]) > seq
            )
            contents = list(unpack(iter(lambda: response.read(1 << 20), b"")))
        title = contents[0]
        assert isinstance(title, BackupHeader)
        self.assertEqual((title.seq, title.members), (seq, (1, 2)))
        self.assertEqual([each.seq for each in contents if isinstance(each, Entry)][-1:], [seq])
        self.fill(cluster, "later", 60)
        cluster.wait("only the latest snapshot and a spare file remain", lambda: self.is_tidy(node.data_dir))
        cluster.wait("the entries are deleted", lambda: self.first_entry(node.data_dir) > seq)

    def fill(self, cluster: LocalCluster, name: str, count: int) -> None:
        """Write values of 256 KiB."""
        for number in range(count):
            cluster[1].api.send("PUT", f"/v1/kv/{name}{number}", body=b"%d" % number * (256 << 10))

    def is_tidy(self, data_dir: Path) -> bool:
        """Return whether only the current snapshot's files and at most one spare file exist."""
        there = {path.name for path in (data_dir / "states").iterdir()}
        latest = set(str(inspect(data_dir)["state"]).split())
        return latest <= there and len(there - latest) <= 1

    def first_entry(self, data_dir: Path) -> int:
        """Return the seq of the first entry on disk, even if that entry is compacted."""
        return segments.named(str(inspect(data_dir)["segments"]))[0].first


def flipped(path: Path, random: Random, count: int) -> Iterator[int]:
    """Flip ``count`` random bits of a file, one at a time. Yield each offset, and then restore the bit."""
    data = path.read_bytes()
    for _ in range(count):
        position, bit = random.randrange(len(data)), 1 << random.randrange(8)
        for _ in ("there", "back"):
            with path.open("r+b") as file:
                file.seek(position)
                byte = file.read(1)[0]
                file.seek(position)
                file.write(bytes([byte ^ bit]))
            if byte == data[position]:
                yield position


@extended
class CorruptionTests(BackupsCase):
    @thorough
    def test_verify_detects_flipped_bits_unless_they_are_in_unused_space(self) -> None:
        cluster = self.cluster(1)
        cluster.start()
        with load_on(cluster, cluster.nodes.values(), 300.0) as clients:
            clients.wait_committed(600)
            cluster.wait("there is a snapshot", lambda: verify(cluster[1].data_dir).state_seq > 0)
        path = cluster.directory / "backup"
        self.vbcast("--node", cluster[1].api.url, "backup", path)
        cluster.stop_nodes()
        self.write_after_last_snapshot(cluster)
        random = Random(SEED)
        for position in flipped(path, random, 50):
            self.check_reported(path, f"byte {position}")
        data_dir = shutil.copytree(cluster[1].data_dir, cluster.directory / "copy")
        self.vbcast("verify", data_dir)
        (state,) = inspect(data_dir)["state"].split()[:1]
        for position in flipped(data_dir / "states" / state, random, 50):
            self.check_reported(data_dir, f"byte {position} of {state}")
        before = self.content(data_dir)
        segment = segments.named(str(inspect(data_dir)["segments"]))[-1].path(data_dir)
        used = len(segment.read_bytes().rstrip(b"\0"))
        os.truncate(segment, used + 4096)  # most of a closed segment can be a hole, which it does not need
        found = sum(self.count_found(path, data_dir, before, random) for path in (data_dir / DATABASE_NAME, segment))
        self.assertGreater(found, 10)  # the other flips hit unused space or compacted entries

    def write_after_last_snapshot(self, cluster: LocalCluster) -> None:
        """Fill part of the stopped node's last segment with entries that no snapshot makes obsolete."""
        cluster[1].words = (*cluster[1].words[:-1], str(1 << 30))
        cluster.start()
        for number in range(8):
            cluster[1].api.send("PUT", f"/v1/kv/late{number}", body=b"x" * (256 << 10), wait_s=30)
        cluster.stop_nodes()

    def count_found(self, path: Path, data_dir: Path, before: object, random: Random) -> int:
        """Return how many bit flips in a file are detected, and check that the others change no data."""
        found = 0
        for position in flipped(path, random, 200):
            try:
                verify(data_dir)
            except StoreError as error:
                self.assertIn(str(data_dir), str(error))
                found += 1
            else:
                self.assertEqual(self.content(data_dir), before, f"byte {position}")
        return found

    def check_reported(self, path: Path, what: str) -> None:
        """Check that ``vbcast verify`` exits with status 1 and names the corrupt path."""
        result = CliRunner().invoke(root, ["verify", str(path)])
        self.assertEqual((result.exit_code, result.stdout), (ExitCode.REFUSED, ""), what)
        self.assertIn(str(path), result.stderr)

    def content(self, data_dir: Path) -> object:
        """Return everything that a node reads from its database and its snapshot."""
        frames = []
        for name in str(inspect(data_dir)["state"]).split():
            frames += list(Unpacker(FRAMES).feed((data_dir / "states" / name).read_bytes()))
        return inspect(data_dir), list(dump(data_dir)), frames


@extended
class SeparateRestoreTests(BackupsCase):
    """The nodes of one cluster are restored independently, as they would be on separate machines."""

    def restored(self, *seqs: int) -> LocalCluster:
        """Start a cluster whose nodes are restored from backups at the given seqs."""
        cluster = self.cluster(len(seqs))
        for node, seq in zip(cluster.nodes.values(), seqs, strict=True):
            restore(pack(title(seq), (), pieces(1, seq)), load(node.config))
            node.start()
        return cluster

    def test_nodes_restored_from_the_same_backup_form_a_cluster(self) -> None:
        self.restored(300, 300).wait_settled()

    @thorough
    def test_nodes_restored_from_different_backups_wait_until_one_is_wiped(self) -> None:
        for seqs in ((300, 200), (200, 300)):
            cluster = self.restored(*seqs)
            for node_id, other in ((1, 2), (2, 1)):
                self.wait_blocked(cluster, node_id, f"node {other} has a different log than the backup")
                self.assertEqual(inspect(cluster[node_id].data_dir)["last_seq"], seqs[node_id - 1] + 1 + BLIND_GAP)
            cluster[2].stop()
            shutil.rmtree(cluster[2].data_dir)
            cluster[2].start()
            cluster.wait_settled()
            self.assertGreater((cluster[2].status() or {})["applied"], seqs[0])
            cluster.stop_nodes()

    @thorough
    def test_node_restored_into_an_existing_cluster_is_quarantined_until_wiped(self) -> None:
        cluster = self.cluster(3)
        cluster.start()
        for together in (False, True):
            cluster[2].stop()
            shutil.rmtree(cluster[2].data_dir)
            restore(pack(title(300), (), pieces(1, 300)), load(cluster[2].config))
            if together:  # there is no master yet
                cluster.stop_nodes()
                cluster[1].start()
                cluster[3].start()
            for words in ("stopping node 2: ", "is quarantined: "):
                cluster[2].start()
                cluster[2].reap()
                self.assertRegex(cluster[2].log.read_text(), f"{words}.*node 2 was restored from a backup")
            cluster[2].log.unlink()
            shutil.rmtree(cluster[2].data_dir)
            cluster[2].start()
            cluster.wait_settled()
            self.assertEqual(self.keys(cluster, 2), self.keys(cluster, 1))

    def wait_blocked(self, cluster: LocalCluster, node_id: int, why: str) -> None:
        """Wait until a node reports ``why`` as the reason that it has no master."""

        def is_blocked() -> bool:
            status = cluster[node_id].status()
            return status is not None and why in status["quorum"]["hindrance"]

        cluster.wait(why, is_blocked)
