"""Nodes are upgraded in a cluster of the last release that is held below the lowest level for writes."""

import json
from functools import partial
from pathlib import Path
from typing import Final

from tests.cli.invocation import vbcast
from tests.patience import WAIT_S
from tests.released.trees import RELEASED_LEVEL, unpack_earlier
from tests.stored.contents import NODES, install_plugin
from tests.stored.stored_case import FIXTURES, StoredCase, files_in
from tests.tiers import extended, thorough

HOLDERS: Final = (2, 3)


class _HeldTests:
    """Nodes 2 and 3 hold the fixture's level. Node 1 is the preferred master."""

    def begin(self) -> None:
        self.hold = f"\nhold_level: {self.fixture.level}\n"
        self.unpack_original()
        install_plugin(released := Path(self.mktemp()).absolute())
        unpack_earlier(released)
        self.released, self.current = released, self.cluster.directory  # the latter has only the plugin
        for node_id, node in self.cluster.nodes.items():
            node.program = released
            node.config.write_text(node.config.read_text() + self.hold * (node_id in HOLDERS))
        self.start(*NODES)
        self.wait_risen(NODES, self.fixture.level)

    def restart(self, node_id: int, program: Path) -> None:
        self.cluster[node_id].stop()
        self.cluster[node_id].program = program
        self.start(node_id)

    def remove_hold(self, node_id: int) -> None:
        config = self.cluster[node_id].config
        config.write_text(config.read_text().replace(self.hold, ""))

    def vbcast(self, node_id: int, *words: str) -> str:
        return vbcast("--node", self.cluster[node_id].api.address, *words).stdout

    def assert_master_waits_for(self, holders: str) -> None:
        def is_named() -> bool:
            if not (status := self.cluster[1].status()) or (status["master"], status["state"]) != (1, "normal"):
                return False
            code, problem = self.ports.request(1, "/v1/kv/refused?timeout_ms=300", b"value", "PUT")
            self.assertEqual((code, problem["type"]), (503, "urn:txvbcast:error:no-quorum"))
            return f"to 18; remove hold_level on {holders}, and run" in problem["detail"]

        self.wait(f"a failed write names {holders}", is_named)
        self.assertEqual({self.cluster[k].status()["level"] for k in NODES}, {self.fixture.level})

    def assert_intact(self) -> None:
        self.assert_contents(self.fixture.cluster)
        self.assert_writable(self.fixture.cluster)
        self.assertEqual(json.loads(self.vbcast(1, "--json", "check-corruption"))["result"], "ok")

    def test_node_with_the_hold_refuses_to_start_and_returns_to_the_last_release_unchanged(self) -> None:
        self.begin()
        for node_id, end in zip(HOLDERS, ("kill", "stop"), strict=True):
            node = self.cluster[node_id]
            getattr(node, end)()
            files = partial(files_in, node.data_dir, *self.cluster.directory.glob(f"seats{node_id}.db*"))
            before, logged = files(), node.log.read_text()
            self.restart(node_id, self.current)
            self.assertEqual(node.process.wait(WAIT_S), 1)
            self.assertRegex(node.log.read_text().removeprefix(logged), "nothing was changed.*remove hold_level")
            self.assertEqual(files(), before)
            node.log.write_text(logged)  # the final check allows no error in a node's log
            self.restart(node_id, self.released)
            self.wait_risen(NODES, self.fixture.level)
        self.assert_intact()
        self.assertEqual([entry for entry in self.new_members_entries() if entry.rows], [])

    def test_upgraded_master_names_the_holders_and_takes_writes_once_they_let_go(self) -> None:
        self.begin()
        self.restart(1, self.current)
        self.assert_master_waits_for("node 2 and node 3")
        seq = self.ports.call(2, "/v1/kv/held?mode=2pc", b"value", "PUT")["seq"]  # the last release still writes
        self.assertEqual([each["version"] for each in self.ports.call(1, "/v1/kv?prefix=held")["items"]], [seq])

        self.restart(1, self.released)
        self.wait_risen(NODES, self.fixture.level)
        self.restart(1, self.current)
        self.remove_hold(2)
        self.restart(2, self.current)
        self.assert_master_waits_for("node 3")

        self.remove_hold(3)
        self.vbcast(3, "reload")
        self.wait_risen(NODES, RELEASED_LEVEL)  # node 3 still runs the last release
        self.assertEqual(self.ports.call(3, "/v1/kv?prefix=refused")["items"], [])
        self.assert_writable(self.fixture.cluster)
        self.assertEqual(json.loads(self.vbcast(1, "--json", "check-corruption"))["result"], "ok")


@extended
class Level17Tests(_HeldTests, StoredCase):
    fixture = [each for each in FIXTURES if each.level == 17][-1]


@thorough
class Level16Tests(_HeldTests, StoredCase):
    fixture = [each for each in FIXTURES if each.level == 16][-1]
