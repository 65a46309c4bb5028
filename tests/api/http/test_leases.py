"""Tests of leases over HTTP."""

from tests.api.http.http_case import HttpCase
from tests.api.http.test_kv_txn import KeyCase
from tests.kv.contents import lease_times
from txvbcast.kv import service
from txvbcast.wire.kv_operations import RevokeLease, encode_command


class LeaseTests(KeyCase):
    """The routes under ``/v1/leases``."""

    async def grant(self, ttl_s: int = 20) -> int:
        document = await self.done("POST", "/v1/leases", {"ttl_s": ttl_s})
        lease: int = document.pop("lease")
        self.assertEqual(document, {"ttl_s": ttl_s, "left_ms": ttl_s * 1000})
        return lease

    async def test_lease_can_be_granted_renewed_listed_and_revoked(self) -> None:
        lease = await self.grant()
        self.assertTrue(0 < lease < 1 << 53, "the ID must be exactly representable in every JSON parser")
        await self.done("PUT", f"/v1/kv/a?lease={lease}", b"1")
        known = {"lease": lease, "ttl_s": 20, "left_ms": 20000}
        self.assertEqual(await self.done("GET", f"/v1/leases/{lease}"), {**known, "keys": [{"key": "a"}]})
        self.assertEqual(await self.done("POST", f"/v1/leases/{lease}/keep"), known)
        self.assertEqual(self.node.leases.kept, [lease])
        other = await self.grant(5)
        found = (await self.done("GET", "/v1/leases"))["leases"]
        self.assertEqual([each["lease"] for each in found], [other, lease])
        self.assertEqual(await self.done("DELETE", f"/v1/leases/{lease}"), {"lease": lease, "seq": 5, "revision": 3})
        self.assertEqual(self.held(), {})

    async def test_client_can_choose_a_lease_id_only_once(self) -> None:
        for ttl_s, status in ((20, 200), (30, 409)):
            code, document, _ = await self.ask("POST", "/v1/leases", {"ttl_s": ttl_s, "lease": 7})
            self.assertEqual(code, status, document)
        self.assertEqual(lease_times(self.node.kv), {7: 20})

    async def test_revoked_lease_is_not_found_on_every_route(self) -> None:
        lease = await self.grant()
        self.node.submit("kv", encode_command(RevokeLease(lease)))
        for method, path in (("GET", ""), ("POST", "/keep"), ("DELETE", "")):
            document = await self.refused(404, "not-found", method, f"/v1/leases/{lease}{path}")
            self.assertEqual((document["lease"], "it has expired" in document["detail"]), (lease, True))
        await self.refused(404, "not-found", "PUT", f"/v1/kv/a?lease={lease}", b"1")

    async def test_out_of_range_id_does_not_reach_the_lessor(self) -> None:
        """A peer message with such an ID could not be encoded, and would block later messages."""
        asked: list[int] = []
        for name in ("keep", "look_up"):
            self.patch(self.node.leases, name, asked.append)
        for method, path in (("GET", ""), ("POST", "/keep"), ("DELETE", "")):
            await self.refused(404, "not-found", method, f"/v1/leases/{1 << 63}{path}")
        self.assertEqual(asked, [])

    async def test_many_leases_are_listed_in_groups(self) -> None:
        self.patch(service, "LEASES_AT_ONCE", 2)
        granted = {await self.grant() for _ in range(5)}
        found = (await self.done("GET", "/v1/leases"))["leases"]
        self.assertEqual({each["lease"] for each in found}, granted)

    async def test_put_with_a_lease_behaves_like_a_plain_put(self) -> None:
        lease = await self.grant()
        for query, expected in (("", 0), ("&if_version=3", 3)):
            document = await self.done("PUT", f"/v1/kv/a?lease={lease}{query}", b"\xff")
            seq = self.node.applied
            values = {"key": "a", "version": seq, "found_version": expected, "seq": seq, "index": 0}
            self.assertEqual(document, {**values, "mode": "broadcast"})
        document = await self.refused(409, "aborted", "PUT", f"/v1/kv/a?lease={lease}&if_version=3", b"")
        self.assertEqual(document["detail"], "key 'a' has version 4, the transaction expects version 3")
        self.assertEqual((document["found_version"], self.held()), (4, {"a": b"\xff"}))
        await self.done("PUT", "/v1/kv/a", b"")
        self.assertEqual((await self.done("GET", f"/v1/leases/{lease}"))["keys"], [])

    async def test_unresponsive_master_gives_no_quorum(self) -> None:
        lease = await self.grant()
        self.node.leases.holding = True
        for method, path in (("GET", ""), ("POST", "/keep")):
            document = await self.refused(503, "no-quorum", method, f"/v1/leases/{lease}{path}?timeout_ms=1")
            self.assertIn("no master responded within 0.001 s", document["detail"])
        await self.refused(503, "no-quorum", "GET", "/v1/leases?timeout_ms=1")

    async def test_invalid_request_is_rejected(self) -> None:
        for body in ({}, {"ttl_s": 0}, {"ttl_s": 1.5}, {"ttl_s": 1 << 40}, {"ttl_s": 1, "lease": 0}, {"ttl": 1}):
            await self.refused(400, "bad-request", "POST", "/v1/leases", body)
        await self.refused(400, "bad-request", "GET", "/v1/leases?all=1")
        await self.refused(400, "bad-request", "PUT", "/v1/kv/a?lease=0", b"")
        await self.refused(404, "not-found", "GET", "/v1/leases/x")


class BeforeRevisionsTests(HttpCase):
    """A cluster whose log waits at a feature level without revisions."""

    async def test_every_lease_request_is_aborted(self) -> None:
        self.node.view.level_wait = "node 3 is missing"
        for method, path, body in (
            ("GET", "/v1/leases", None),
            ("POST", "/v1/leases", {"ttl_s": 5}),
            ("GET", "/v1/leases/5", None),
            ("POST", "/v1/leases/5/keep", None),
            ("DELETE", "/v1/leases/5", None),
            ("PUT", "/v1/kv/a?lease=5", b""),
        ):
            document = await self.refused(409, "aborted", method, path, body)
            self.assertIn("not available yet: node 3 is missing", document["detail"])
