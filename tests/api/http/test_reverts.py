"""``POST /v1/members/ID/reverted``."""

from tests.api.users_case import EVE, UsersCase, allow
from txvbcast.errors import NoQuorum

PATH = "/v1/members/2/reverted"


class RevertRouteTests(UsersCase):
    def setUp(self):
        started = super().setUp()
        self.node.users.roles["host"], self.node.users.announceable["host"] = (), (2,)
        self.authenticate_as(EVE)
        return started

    async def test_announce_for_that_member_suffices(self) -> None:
        allow(self.node, "host")
        await self.refused(403, "forbidden", "POST", "/v1/members/3/reverted")
        for body in (None, {}):
            self.assertEqual((await self.ask("POST", PATH, body))[:2], (200, {"member": 2}))
        self.assertEqual(self.node.asked, [("reverted", 2, "user eve reported a revert of its VM")] * 2)

    async def test_invalid_request_reports_nothing(self) -> None:
        allow(self.node, "operate")
        for path, body in ((PATH, {"dry_run": True}), (PATH, b"now"), (f"{PATH}?dry_run=1", None)):
            await self.refused(400, "bad-request", "POST", path, body)
        for member in ("0", "9", "9" * 30, "two", "-1"):
            await self.refused(404, "not-found", "POST", f"/v1/members/{member}/reverted")
        await self.refused(405, "method-not-allowed", "GET", PATH)
        self.assertEqual(self.node.asked, [])

    async def test_stopped_node_does_not_confirm_a_report(self) -> None:
        allow(self.node, "operate")
        self.node.failure = NoQuorum("this node has stopped")
        await self.refused(503, "no-quorum", "POST", PATH)
