"""The certificates of removed users, with an embedded node."""

import datetime
import os
import shutil
from unittest import mock

from tests.cli.join_case import JoinCase
from tests.tiers import extended
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.access import cert
from txvbcast.security.expiry import now


@extended
class RemovedUserTests(JoinCase):
    async def refusal(self, host: str) -> str:
        found = await self.post(self.client(host, "eve"), "/v1/tokens", {"user": "eve"})
        return str(found) if isinstance(found, CommandError) else ""

    async def test_new_certificate_works_although_its_issuers_clock_is_behind(self) -> None:
        certs = self.host("h1").certs
        self.enterContext(mock.patch.dict(os.environ, VBCAST_HOME=str(self.folder / "h1")))
        await self.vbcast("user", "add", "eve", "--role", "admin")
        await self.vbcast("cert", "add-client", certs.path, "eve")
        self.patch(cert, "_now", lambda: now() - datetime.timedelta(minutes=10))
        for old in ("first", "second"):
            shutil.copytree(certs.path, self.host(old).certs.path)
            self.assertEqual(await self.refusal(old), "")
            await self.vbcast("user", "remove", "eve")
            await self.vbcast("cert", "renew", certs.path, "eve")
            added = await self.vbcast("user", "add", "eve", "--role", "admin")
            self.assertIn("An earlier user had this name", added.stderr)
            self.assertIn("issued before user eve was removed", await self.refusal(old))
            self.assertEqual(await self.refusal("h1"), "")
