"""The log of a node whose peer has not been started."""

from twisted.logger import LogLevel, capturedLogs, formatEvent

from tests.cluster.embedded import EmbeddedClusterCase, settle, stop, until


class BootstrapLogTests(EmbeddedClusterCase):
    async def test_unreachable_member_is_a_warning_only_after_the_bootstrap(self):
        first, second = self.configure("new", 2)
        logged = self.enterContext(capturedLogs())

        def levels():
            return {line["log_level"] for line in logged if formatEvent(line).startswith("no link with node 1")}

        nodes = await self.start(second)
        await until(levels)
        self.assertEqual(levels(), {LogLevel.info})
        nodes += await self.start(first)
        await settle(nodes)
        await stop(nodes)
        logged.clear()
        await self.start(second)
        await until(levels)
        self.assertEqual(levels(), {LogLevel.warn})
