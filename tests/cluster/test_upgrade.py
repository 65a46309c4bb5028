"""Clusters of real processes that an earlier version has begun and this one goes on with."""

from __future__ import annotations

import io
import json
import re
import shutil
import subprocess
import zipfile
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import attrs
from twisted.trial import unittest

from tests.blackbox.machine import is_reference
from tests.cluster.load import put
from tests.cluster.running import ROOT, ClusterCase
from tests.tiers import extended
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.local_cluster import TIMEOUT_S, LocalNode
from txvbcast.store.database import FORMAT
from txvbcast.store.sqlite import dump, inspect
from txvbcast.wire.messages import LEVEL, UNSET

#: The last commit whose programs understand level 1 alone.
EARLIER = "639538e"
#: One whose programs understand level 4: the members may change, but not the users.
WITH_MEMBERS = "0688527"
#: One whose programs understand level 6: their states have the history in full.
WITH_SEGMENTS = "d898c36"
#: The release that has feature level 7.
WITHOUT_CHAIN = "af7ca40"


def unpack_earlier(directory: Path, commit: str = EARLIER) -> None:
    """Put the modules of an earlier version into ``directory``, from the history of this project."""
    command = ("git", "archive", "--format=zip", commit, "txvbcast", "twisted")
    packed = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if packed.returncode != 0 and not is_reference():
        raise unittest.SkipTest(f"commit {commit} cannot be had here: {packed.stderr.decode().strip()}")
    with zipfile.ZipFile(io.BytesIO(packed.stdout)) as archive:
        archive.extractall(directory)


class UpgradeCase(ClusterCase):
    """A cluster that the earlier version has begun.

    :ivar earlier: its nodes with the earlier program; new: with this one.
    """

    closed = False

    def start_earlier(self) -> None:
        """A cluster at rest that the earlier version has begun."""
        code = Path(self.mktemp()).absolute()
        unpack_earlier(code)
        self.earlier = dict(self.make(program=code).nodes)
        self.new = {node_id: attrs.evolve(node, program=None) for node_id, node in self.earlier.items()}
        self.run_cluster()

    def wait_risen(self) -> None:
        """Wait until the cluster's level has risen."""
        self.wait_until("every member has the new level", lambda: self.levels() == [LEVEL] * 3)

    def levels(self) -> list[int]:
        """The members' levels as the log has them last; none if it does not speak of members."""
        found = [entry.members.rows for entry in dump(self.cluster[1].data_dir) if entry.members is not UNSET]
        return [row.level for row in found[-1]] if found else []


@extended
class Upgrade(UpgradeCase):
    """A cluster that gets new programs while it runs."""

    def test_one_after_another(self) -> None:
        """Until the last node has the new program each may have the earlier one back, and none afterwards.

        Then the log says who the members are, and one can be removed.
        """
        self.start_earlier()
        for node in (self.new[1], self.earlier[1], self.new[1], self.new[2]):
            self.exchange(node)
            self.assertEqual(self.levels(), [])
        refusal = self.assertRaises(CommandError, self.cluster[1].api.send, "DELETE", "/v1/members/3")
        self.assertIn("level", str(refusal))
        self.exchange(self.new[3])
        self.wait_risen()
        self.new[3].stop()
        self.check_refused(self.earlier[3])
        self.restart(3)
        self.cluster[1].api.send("DELETE", "/v1/members/3")
        removed = self.cluster.nodes.pop(3).process
        self.wait_until("node 3 hears that it was removed", lambda: removed is not None and removed.poll() is not None)

    def check_refused(self, node: LocalNode) -> None:
        """It is told to take the newer program: by the data directory, and by the others if it has none."""
        node.start()
        assert node.process is not None
        self.assertEqual(node.process.wait(TIMEOUT_S), 1)
        self.assertIn(f"has format {FORMAT}, this program reads up to 1; use the newer program", node.log.read_text())
        shutil.rmtree(node.data_dir)
        node.start()
        advice = f"start node {node.node_id} with the version that the others have"
        self.wait_until("the others refuse it", lambda: advice in node.log.read_text())
        node.stop()
        shutil.rmtree(node.data_dir)


@extended
class UsersAfterUpgrade(ClusterCase):
    """A cluster of level 4 gets users."""

    has_other_clients = True
    closed = False

    def test_last_node(self) -> None:
        """Nobody can add one before the last node has the new program, and who asks is told which one lacks it."""
        code = Path(self.mktemp()).absolute()
        unpack_earlier(code, WITH_MEMBERS)
        cluster = self.make()
        new = dict(cluster.nodes)
        for node in new.values():
            node.config.write_text(re.sub(r".*bootstrap_permit:.*\n", "", node.config.read_text()))  # a later key
        self.run_with(lambda node: ("-m", "twisted", "--log-format=text", "vbcast", "--config", str(node.config)), code)
        self.run_cluster()
        for k, node in new.items():
            for asked in (1, 2) if k == 3 else ():
                refusal = self.assertRaises(CommandError, self.add, asked)
                self.assertIn("cannot change yet: node 3 runs an older version", str(refusal))
            cluster[k].stop()
            cluster.nodes[k] = node
            self.restart(k)
            self.wait_home()
        self.wait_until("the new level is there", lambda: (new[1].status() or {}).get("level") == LEVEL)
        self.assertEqual(self.add(2)["roles"], ["read"])
        self.wait_until("all know it", lambda: all(len(self.users(k)) == 2 for k in new))

    def add(self, node_id: int) -> Any:
        """Add a user."""
        return self.cluster[node_id].api.send("POST", "/v1/users", body={"name": "eve", "roles": ["read"]}).to_json()

    def users(self, node_id: int) -> Any:
        """All of them."""
        return self.cluster[node_id].api.get("/v1/users").to_json()["users"]


@extended
class HistoryAfterUpgrade(ClusterCase):
    """A cluster of level 6 that makes states all the time."""

    closed = False
    commit = WITH_SEGMENTS

    def check_cluster(self) -> None:
        """What must hold where the beginning of the log is gone."""
        self._wait_everywhere()
        self._check_stores_equal()
        self._check_for_defects()

    def test_one_after_another(self) -> None:
        """The earlier program reads the states of this one until the level rises; no change of the history is lost."""
        code = Path(self.mktemp()).absolute()
        unpack_earlier(code, self.commit)
        earlier = dict(self.make(program=code).nodes)
        new = {node_id: attrs.evolve(node, program=None) for node_id, node in earlier.items()}
        for node in earlier.values():
            node.config.write_text(node.config.read_text() + "\nstate_every: 40KiB\n")
        self.run_cluster()
        for node in (new[3], earlier[3], new[3], new[2], new[1]):
            self.exchange(node)
        self.wait_until("the new level is there", lambda: (new[3].status() or {}).get("level") == LEVEL)
        self.exchange(new[2])
        self.exchange(new[3])
        self.cluster.wait_settled()
        histories = [self.history(node) for node in new.values()]
        self.assertEqual(histories[1:], histories[:1] * 2)
        self.assertGreaterEqual(len(histories[0]), 7 * 100)
        self.assertEqual(inspect(new[3].data_dir)["format"], FORMAT)

    def history(self, node: LocalNode) -> list[object]:
        """All changes that it knows of."""
        with urlopen(f"{node.api.url}/v1/kv?watch=1&from=1&follow=0", timeout=TIMEOUT_S) as stream:
            events = [json.loads(line[5:]) for line in stream if line.startswith(b"data:")]
        return [change for event in events for change in event["changes"]]


class UpgradeFromLevel7(HistoryAfterUpgrade):
    """The same for the release before the hash chain and the progress file."""

    commit = WITHOUT_CHAIN


@extended
class DisksFromBefore(UpgradeCase):
    """Data directories that the earlier program has left, in a cluster that was upgraded since."""

    def test_backup(self) -> None:
        """One that was made before the upgrade is restored."""
        self.upgrade()
        self.lose_disk()
        self.backup.rename(self.cluster[2].data_dir)
        self.check_nothing_lost()

    def test_earlier_program(self) -> None:
        """The disk is lost, and somebody starts the earlier program first."""
        self.upgrade()
        self.lose_disk()
        self.earlier[2].start()
        self.wait_until("it runs", lambda: self.earlier[2].status() is not None)
        self.earlier[2].stop()
        self.check_nothing_lost()

    def upgrade(self) -> None:
        """A cluster of the new level, and a backup of node 2 from before."""
        self.start_earlier()
        for node in self.earlier.values():
            node.stop()
        self.backup = self.cluster.directory / "backup"
        shutil.copytree(self.cluster[2].data_dir, self.backup)
        self.cluster.nodes.update(self.new)
        self.run_cluster()
        self.wait_risen()

    def lose_disk(self) -> None:
        """Node 3 lacks what the others have committed; all are off, and the disk of node 2 is lost."""
        self.cluster[3].stop()
        with self.load(1, 2) as load:
            load.wait_committed(50)
        self.cluster[1].kill()
        self.cluster[2].kill()
        shutil.rmtree(self.cluster[2].data_dir)

    def check_nothing_lost(self) -> None:
        """Nodes 2 and 3 take no write before node 1 is there."""
        self.restart(2)
        self.restart(3)
        self.wait_until("they are linked", self._are_linked)
        self.assertEqual(self.submit(put(3)).kind, "no-quorum")
        self.restart(1)
        self.wait_home()

    def _are_linked(self) -> bool:
        document = self.cluster[3].status()
        return document is not None and bool(document["members"][1]["linked"])
