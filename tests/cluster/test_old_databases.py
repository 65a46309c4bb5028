"""Hosts that start over with ``reset``, ``create`` and ``join`` refuse the databases of their earlier cluster."""

import shutil

from tests.cluster.account_hosts import SETTINGS, AccountHost, AccountsCase
from tests.tiers import extended
from txvbcast.errors import StoreError

REFUSAL = r"\Aresource manager own has applied_seq \d+, but .* another cluster .* own database away"


@extended
class NewClusterTests(AccountsCase):
    async def assert_starts_only_when_empty(self, host: AccountHost) -> None:
        self.assertRegex(str(self.assertRaises(StoreError, host.start)), REFUSAL)
        host.empty("own", "external")
        await self.start(host)

    async def test_old_databases_are_refused_until_they_are_emptied(self) -> None:
        await self.credit("trial", 10)
        old_seq = self.one.service.driver.applied
        await self.stop(*self.running)
        await self.reset(self.one, self.two)
        for host in self.one, self.two:
            shutil.rmtree(host.home / "certs", ignore_errors=True)
        self.expected.clear()
        await self.set_up_first(self.one, "create")
        self.one.configure(SETTINGS)
        await self.assert_starts_only_when_empty(self.one)
        await self.join(self.two)
        await self.credit("new", old_seq // 2)
        await self.assert_starts_only_when_empty(self.two)
        await self.credit("joined", 1)
        await self.stop(self.one, self.two)
        await self.start(self.one, self.two)
        await self.credit("restarted", 1)
