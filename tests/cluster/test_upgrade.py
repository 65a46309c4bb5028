"""Rolling upgrades of real clusters that were bootstrapped by an earlier version."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import attrs

from tests.cluster.load import put
from tests.cluster.running import ClusterCase
from tests.cluster.upgrade_case import UpgradeCase
from tests.released.trees import (
    VERSION_0_1,
    VERSION_0_2,
    VERSION_0_3,
    VERSION_0_4,
    VERSION_0_5,
    VERSION_0_6,
    VERSION_0_7,
    VERSION_0_8,
    VERSION_0_9,
    VERSION_0_10,
    VERSION_0_11,
    WITH_MEMBERS,
    unpack_earlier,
)
from tests.tiers import THOROUGH, extended, thorough
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalNode
from txvbcast.store.database import FORMAT
from txvbcast.store.sqlite import inspect
from txvbcast.wire.messages import LEVEL


@extended
class RollingUpgradeTests(UpgradeCase):
    def test_downgrade_works_until_the_last_node_is_upgraded_and_then_members_can_change(self) -> None:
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
        self.wait_until("the removed node has exited", lambda: removed is not None and removed.poll() is not None)

    def check_refused(self, node: LocalNode) -> None:
        """Check that the earlier version rejects the upgraded data directory, and is rejected with an empty one."""
        node.start()
        assert node.process is not None
        self.assertEqual(node.process.wait(TIMEOUT_S), 1)
        self.assertIn(f"has format {FORMAT}, this program reads up to 1; use the newer program", node.log.read_text())
        shutil.rmtree(node.data_dir)
        node.start()
        advice = f"start node {node.node_id} with the same version as the other members"
        self.wait_until("the others reject it", lambda: advice in node.log.read_text())
        node.stop()
        shutil.rmtree(node.data_dir)


@thorough
class UsersAfterUpgradeTests(ClusterCase):
    """A cluster is upgraded from feature level 4."""

    has_other_clients = True
    closed = False

    def test_adding_a_user_fails_and_names_the_old_node_until_it_is_upgraded(self) -> None:
        code = Path(self.mktemp()).absolute()
        unpack_earlier(code, WITH_MEMBERS)
        cluster = self.make()
        new = dict(cluster.nodes)
        for node in new.values():
            # Unknown to that version.
            node.config.write_text(re.sub(r"(?m)^(kv| +quota| +bootstrap_permit):.*\n", "", node.config.read_text()))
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
        self.wait_until("the feature level has risen", lambda: (new[1].status() or {}).get("level") == LEVEL)
        self.assertEqual(self.add(2)["roles"], ["read"])
        self.wait_until("all nodes have the user", lambda: all(len(self.users(k)) == 2 for k in new))

    def add(self, node_id: int) -> Any:
        return self.cluster[node_id].api.send("POST", "/v1/users", body={"name": "eve", "roles": ["read"]}).to_json()

    def users(self, node_id: int) -> Any:
        return self.cluster[node_id].api.get("/v1/users").to_json()["users"]


@extended
class UpgradeFromLevel7Tests(ClusterCase):
    """A cluster that takes frequent snapshots is upgraded from feature level 7."""

    closed = False
    commit = VERSION_0_1
    #: Whether a node is also downgraded, and two are restarted at the end.
    is_full = THOROUGH
    #: Whether the whole cluster finally returns to the earlier version, which must have the same feature level.
    rolls_back = False

    def check_cluster(self) -> None:
        """Run the checks that do not need an uncompacted log."""
        self._wait_everywhere()
        self._check_stores_equal()
        self._check_for_defects()

    def test_key_history_survives_a_rolling_upgrade(self) -> None:
        """The earlier version must be able to read this version's snapshots until the feature level rises."""
        code = Path(self.mktemp()).absolute()
        unpack_earlier(code, self.commit)
        earlier = dict(self.make(program=code).nodes)
        new = {node_id: attrs.evolve(node, program=None) for node_id, node in earlier.items()}
        for node in earlier.values():  # the earlier version does not know the key snapshot_every
            node.config.write_text(node.config.read_text() + "\nstate_every: 40KiB\n")
        self.run_cluster()
        before, after = [new[3], new[2], new[1]], []
        if self.is_full:
            before, after = [new[3], earlier[3], *before], [new[2], new[3]]
        if self.rolls_back:
            after = list(earlier.values())
        for node in before:
            self.exchange(node)
        self.wait_until("the feature level has risen", lambda: (new[3].status() or {}).get("level") == LEVEL)
        for node in after:
            self.exchange(node)
        self.cluster.wait_settled()
        histories = [self.history(node) for node in new.values()]
        self.assertEqual(histories[1:], histories[:1] * 2)
        self.assertGreaterEqual(len(histories[0]), len(before + after) * 100)
        self.assertEqual(inspect(new[3].data_dir)["format"], FORMAT)

    def history(self, node: LocalNode) -> list[object]:
        """Return a node's whole key history."""
        with urlopen(f"{node.api.url}/v1/kv?watch=1&from=1&follow=0", timeout=TIMEOUT_S) as stream:
            events = [json.loads(line[5:]) for line in stream if line.startswith(b"data:")]
        return [change for event in events for change in event["changes"]]


class UpgradeFromLevel10Tests(UpgradeFromLevel7Tests):
    """The same upgrade from version 0.2.0."""

    commit = VERSION_0_2


class UpgradeFromLevel11Tests(UpgradeFromLevel7Tests):
    """The same upgrade from version 0.3.0."""

    commit = VERSION_0_3


class UpgradeFromLevel12Tests(UpgradeFromLevel7Tests):
    """The same upgrade from version 0.4.0."""

    commit = VERSION_0_4


class UpgradeFromLevel13Tests(UpgradeFromLevel7Tests):
    """The same upgrade from version 0.5.0."""

    commit = VERSION_0_5


class UpgradeFromLevel14Tests(UpgradeFromLevel7Tests):
    """The same upgrade from version 0.6.0."""

    commit = VERSION_0_6


class UpgradeFromLevel15Tests(UpgradeFromLevel7Tests):
    """The same upgrade from version 0.7.0."""

    commit = VERSION_0_7


class UpgradeFromLevel16Tests(UpgradeFromLevel7Tests):
    """The same upgrade from version 0.8.0."""

    commit = VERSION_0_8
    rolls_back = THOROUGH


class UpgradeFromVersion09Tests(UpgradeFromLevel16Tests):
    """The same upgrade from version 0.9.0."""

    commit = VERSION_0_9


class UpgradeFromVersion010Tests(UpgradeFromLevel16Tests):
    """The same upgrade from version 0.10.0."""

    commit = VERSION_0_10


class UpgradeAndRollbackTests(UpgradeFromLevel7Tests):
    """The same upgrade from version 0.11.0, to which all nodes then return."""

    commit = VERSION_0_11
    rolls_back = True

    def check_cluster(self) -> None:
        super().check_cluster()
        self.assertEqual([node.status()["version"] for node in self.cluster.nodes.values()], ["0.11.0"] * 3)


@extended
class OldDataDirectoryTests(UpgradeCase):
    """A data directory that the earlier version wrote reappears in an upgraded cluster."""

    @thorough
    def test_no_write_is_lost_if_a_copy_from_before_the_upgrade_is_restored(self) -> None:
        self.upgrade()
        self.lose_disk()
        self.backup.rename(self.cluster[2].data_dir)
        self.check_nothing_lost()

    @thorough
    def test_no_write_is_lost_if_the_earlier_version_initializes_a_wiped_disk(self) -> None:
        self.upgrade()
        self.lose_disk()
        self.earlier[2].start()
        self.wait_until("node 2 responds", lambda: self.earlier[2].status() is not None)
        self.earlier[2].stop()
        self.check_nothing_lost()

    def upgrade(self) -> None:
        """Upgrade a cluster, and keep a copy of node 2's data directory from before the upgrade."""
        self.start_earlier()
        for node in self.earlier.values():
            node.stop()
        self.backup = self.cluster.directory / "backup"
        shutil.copytree(self.cluster[2].data_dir, self.backup)
        self.cluster.nodes.update(self.new)
        self.run_cluster()
        self.wait_risen()

    def lose_disk(self) -> None:
        """Commit without node 3, then kill the other nodes and wipe the disk of node 2."""
        self.cluster[3].stop()
        with self.load(1, 2) as load:
            load.wait_committed(50)
        self.cluster[1].kill()
        self.cluster[2].kill()
        shutil.rmtree(self.cluster[2].data_dir)

    def check_nothing_lost(self) -> None:
        """Check that nodes 2 and 3 reject writes until node 1 is back."""
        self.restart(2)
        self.restart(3)
        self.wait_until("nodes 2 and 3 are linked", self._are_linked)
        self.assertEqual(self.submit(put(3)).kind, "no-quorum")
        self.restart(1)
        self.wait_home()

    def _are_linked(self) -> bool:
        document = self.cluster[3].status()
        return document is not None and bool(document["members"][1]["linked"])
