"""A rolling upgrade of a real cluster from the last release, with rollbacks."""

import json
from urllib.request import urlopen

import attrs

from tests.cluster.running import ClusterCase
from tests.released.trees import LAST_RELEASE, RELEASED_LEVEL, tree_of
from tests.tiers import THOROUGH, extended
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalNode
from txvbcast.store.database import FORMAT
from txvbcast.store.sqlite import inspect
from txvbcast.wire.messages import LEVEL


@extended
class RollingUpgradeTests(ClusterCase):
    """The cluster takes frequent snapshots, so that each version reads those of the other."""

    closed = False

    def check_cluster(self) -> None:
        """Run the checks that do not need an uncompacted log."""
        self._wait_everywhere()
        self._check_stores_equal()
        self._check_for_defects()

    def test_key_history_survives_a_rolling_upgrade_and_a_rollback(self) -> None:
        released = dict(self.make(program=tree_of(LAST_RELEASE)).nodes)
        new = {node_id: attrs.evolve(node, program=None) for node_id, node in released.items()}
        for node in released.values():
            node.config.write_text(node.config.read_text() + "\nsnapshot_every: 40KiB\n")
        self.run_cluster()
        for node in new[3], new[2], released[3]:
            self.exchange(node)
        rolled_back = self.common_history()
        self.assertGreaterEqual(len(rolled_back), 300)
        self.assertEqual(inspect(new[2].data_dir)["format"], RELEASED_LEVEL)
        rest = [released[2], new[2]] * THOROUGH + [new[3], new[1]]
        for node in rest:
            self.exchange(node)
        self.wait_until("the format is current", lambda: inspect(new[3].data_dir)["format"] == FORMAT)
        self.assertEqual(new[3].status()["level"], LEVEL)
        upgraded = self.common_history()
        self.assertEqual(upgraded[: len(rolled_back)], rolled_back)
        self.assertGreaterEqual(len(upgraded), len(rolled_back) + len(rest) * 100)
        if LEVEL == RELEASED_LEVEL:  # only then can a cluster roll back after its last node
            for node in released.values():
                self.exchange(node)
            self.assertEqual(self.common_history()[: len(upgraded)], upgraded)

    def common_history(self) -> list[object]:
        """Return the key history, which must be equal on all nodes."""
        self.cluster.wait_settled()
        first, *others = map(self.history, self.cluster.nodes.values())
        self.assertEqual(others, [first] * 2)
        return first

    def history(self, node: LocalNode) -> list[object]:
        """Return a node's whole key history."""
        with urlopen(f"{node.api.url}/v1/kv?watch=1&from=1&follow=0", timeout=TIMEOUT_S) as stream:
            events = [json.loads(line[5:]) for line in stream if line.startswith(b"data:")]
        return [change for event in events for change in event["changes"]]
