"""Tests of a running node's status against its declared type."""

import msgspec

from tests.cluster.embedded import EmbeddedClusterCase, settle, until
from tests.tiers import extended
from txvbcast.wire.status import NodeStatus

FAILING_HOOK = "hooks: [{event: master_changed, command: [sh, -c, 'echo unspeakable; exit 3']}]\n"


@extended
class StatusTypeTests(EmbeddedClusterCase):
    async def test_status_has_exactly_the_declared_fields_and_can_omit_hook_output(self) -> None:
        (path,) = self.configure("typed", 1)
        path.write_text(path.read_text() + FAILING_HOOK)
        (node,) = await self.start(path)
        driver = node.service.driver
        await settle([node])
        await until(lambda: driver.status()["hooks"][0]["problem"])
        status = await self.vbcast("status", "--node", node.address)
        # Conversion rejects missing fields and wrong types, and drops undeclared fields.
        self.assertEqual(msgspec.convert(status, NodeStatus), status)
        self.assertEqual(status["hooks"][0]["problem"], "exited with code 3; output: unspeakable")
        self.assertEqual(driver.status(with_output=False)["hooks"][0]["problem"], "exited with code 3")
