"""The commands that run a user's program give it their caller's locale."""

from tests.api.fake_node import Revisions
from tests.cli.cli_case import CliCase
from tests.tiers import extended

JOB = ("--", "/bin/sh", "-c", 'echo "<${LC_CTYPE-unset}>"; exit 7')


@extended
class JobLocaleTests(Revisions, CliCase):
    async def check(self, *words: str) -> None:
        for locale, expected in ({}, b"<unset>\n"), ({"LC_CTYPE": "POSIX"}, b"<POSIX>\n"):
            child = self.start(*words, *JOB, **locale)
            self.assertEqual(await child.done, 7, child.err)
            self.assertIn(expected, child.out)

    async def test_lock(self) -> None:
        await self.check("kv", "lock", "job")

    async def test_lead(self) -> None:
        await self.check("kv", "lead", "job")

    async def test_inactive_run(self) -> None:
        await self.check("inactive", "run", "--kind", "freeze")

    async def test_watch(self) -> None:
        await self.text("kv", "put", "k", "v")
        await self.check("kv", "watch", "--from", "0", "k")
