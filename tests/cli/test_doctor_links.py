"""How the doctor and the status show the members without a link."""

from tests.cli.test_doctor import DoctorCase
from txvbcast.cli.diagnostics.finding import OK, PROBLEM, WARNING


class ConnectionErrorTests(DoctorCase):
    def unlink(self, standing):
        member = {"node_id": 3, "name": "n3", "peer": "n3:8410", "standing": standing, "linked": False}
        error = {"node_id": 3, "reason": "timed out", "source_hosts": ["192.0.2.7"]}
        self.change_status(members=[member], connection_errors=[error])

    async def test_failed_member_has_its_error_and_advice_about_firewalls(self):
        self.unlink("failed")
        words = "n3 is failed; timed out", "firewalls", "n3:8410", "source address 192.0.2.7", "doctor there"
        await self.expect(WARNING, "node 3", *words)
        self.assertIn("\nno link with node 3: timed out\n", await self.text("status"))

    async def test_error_is_shown_without_a_master(self):
        self.unlink("normal")
        self.change_status(master=None)
        finding = (await self.findings(1))["node 3"]
        self.assertEqual(finding.detail, "n3 is not connected; timed out")
        self.assertIn("192.0.2.7", finding.advice)

    async def test_announced_absence_stays_ok(self):
        self.unlink("inactive")
        await self.expect(OK, "node 3", "timed out")

    async def test_rejection_takes_precedence(self):
        self.unlink("failed")
        self.change_status(objections=[{"node_id": 3, "reason": "another cluster"}])
        await self.expect(PROBLEM, "node 3", "another cluster")
        self.assertNotIn("timed out", await self.text("status"))

    async def test_newer_log_is_given_up_only_after_a_check(self):
        self.change_status(quorum={"hindrance": "node 3 has a newer log", "newer_log": 3})
        await self.expect(PROBLEM, "master", "only if you have checked", "members replace ID")
