"""A cluster of the last release whose level a missing member holds back keeps taking writes."""

from pathlib import Path
from typing import Final

from tests.released.trees import unpack_earlier
from tests.stored.contents import install_plugin
from tests.stored.stored_case import FIXTURES, StoredCase
from tests.tiers import extended

#: The lowest level at which the last release takes writes. It is not ``LEVEL_MIN``, so raising that fails this test.
HELD_LEVEL: Final = 16
PRESENT: Final = (1, 2)


@extended
class HeldLevelTests(StoredCase):
    """Node 3 has been down since it ran the release that wrote the fixture."""

    fixture = [each for each in FIXTURES if each.level == HELD_LEVEL][-1]

    def test_upgraded_nodes_take_writes_and_the_level_rises_when_the_member_returns(self) -> None:
        self.unpack_original()
        install_plugin(released := Path(self.mktemp()).absolute())
        unpack_earlier(released)
        for node_id in PRESENT:
            self.cluster[node_id].program = released
        self.start(*PRESENT)
        self.wait_risen(PRESENT, HELD_LEVEL)

        for node_id in PRESENT:
            self.cluster[node_id].stop()
            self.cluster[node_id].program = self.cluster.directory  # which has only the plugin
            self.start(node_id)
            self.wait_risen(PRESENT, HELD_LEVEL)
            self.ports.call(node_id, f"/v1/kv/upgraded/{node_id}", b"value", "PUT")
        self.assert_writable(self.fixture.cluster, PRESENT)

        self.start(3)
        self.wait_risen()
        keys = [item["key"] for item in self.ports.call(3, "/v1/kv?prefix=upgraded/")["items"]]
        self.assertEqual(keys, ["upgraded/1", "upgraded/2"])
