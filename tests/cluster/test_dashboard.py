"""Tests of the dashboard in a browser, served by a cluster of real processes."""

import re
import time
from pathlib import Path
from urllib.parse import urlsplit

from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.ui import Select
from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.cluster import dashboard_screenshot
from tests.cluster.browser import Page, chromium
from tests.cluster.running import ClusterCase
from tests.patience import WAIT_S
from tests.tiers import thorough
from txvbcast.admin_client import http_client
from txvbcast.deploy.init_files import CERTS

NAME = "<script>document.title='harm'</script>"
PASSWORD = "correct horse"
#: How long the dashboard takes a missing master for a handover.
ELECTION_S = 5


class DashboardCase(Page, ClusterCase):
    """A base class with a cluster and a browser."""

    has_other_clients = True

    def open(self, url: str, ca: Path | None = None) -> None:
        """Open ``url`` in a browser that stays open until the test ends."""
        self.browser = self.enterContext(chromium(ca=ca))
        self.browser.get(url)

    def console_errors(self) -> list[str]:
        """Return the browser console's messages, except for network errors caused by absent nodes."""
        found = [str(entry["message"]) for entry in self.browser.get_log("browser")]
        return [message for message in found if "net::ERR_" not in message]


@thorough
class InsecureClusterTests(DashboardCase):
    """A cluster without TLS, in which one node's name would run a script if it were parsed as HTML."""

    closed = False

    def setUp(self) -> None:
        super().setUp()
        self.make()
        for node in self.cluster.nodes.values():
            text = node.config.read_text().replace("name: node3", f'name: "{NAME}"')
            self.assertIn(NAME, text)
            node.config.write_text(text)
        self.run_cluster()
        self.open(f"{self.cluster[1].api.url}/")
        self.wait_for("#headline", "node1 is master", "All 3 members are normal")

    def test_operator_can_announce_and_end_an_absence_and_move_the_master(self) -> None:
        self.assertIn(NAME, self.text("#members"))
        self.wait_for("#member-table", NAME, self.cluster[2].api.get("/v1/status").to_json()["version"])
        self.click("#announce")
        dialog = self.browser.find_element(By.ID, "announcing")
        Select(dialog.find_element(By.NAME, "member")).select_by_visible_text(NAME)
        Select(dialog.find_element(By.NAME, "kind")).select_by_value("snapshot")
        dialog.find_element(By.NAME, "seconds").send_keys("20")
        self.wait_until("the dry run reports that it is safe", lambda: "is safe now" in dialog.text)
        self.click("#announcing .main")
        self.wait_for("#lines", f"{NAME} is inactive (VM snapshot) until", "s left")
        self.wait_for("#headline", "2 of 3 members are normal")
        self.click("#lines button")
        self.wait_for("#headline", "All 3 members are normal")
        self.wait_for("#absences", NAME, "snapshot", "20 s")
        self.wait_for("#events", "node 3 is inactive", "node 3 is normal")
        self.click("#move")
        Select(self.browser.find_element(By.NAME, "to")).select_by_visible_text("node2")
        self.click("#moving .main")
        self.wait_for("#headline", "node2 is master")
        self.assertEqual(self.console_errors(), [])
        self.assertNotIn("harm", self.browser.title)

    def test_dialogs_absences_and_loss_of_the_quorum(self) -> None:
        self.moving_the_master_with_enter_raises_no_alarm()
        self.invalid_duration_is_explained_and_enter_announces()
        self.suspended_lease_is_shown_by_the_master_and_not_denied_by_the_others()
        self.restarted_node_shows_the_announced_deadline()
        self.cancelled_announcement_leaves_no_absence()
        self.absence_that_a_member_has_announced_is_ended_on_another_node()
        self.absent_node_that_restarts_shows_no_other_deadline()
        self.nodes_that_are_down_are_named()

    def visit(self, node_id: int) -> None:
        self.browser.get(f"{self.cluster[node_id].api.url}/")
        self.wait_for("#seen", "live from")

    def leave(self, node_id: int) -> None:
        body = {"kind": "snapshot", "expected_ms": 600_000, "source": "backup", "wait_ms": 30_000}
        self.cluster[node_id].api.send("POST", "/v1/inactive", body=body, wait_s=WAIT_S)

    def moving_the_master_with_enter_raises_no_alarm(self) -> None:
        """A move that a loaded machine has delayed rightly raises the alarm, and is repeated."""
        self.wait_until(
            "two calm moves", lambda: [self.is_move_calm(name) for name in ("node2", "node1")] == [True] * 2
        )

    def is_move_calm(self, name: str) -> bool:
        self.click("#move")
        Select(self.find("[name=to]")).select_by_visible_text(name)
        self.record("#summary, title")
        began_s = time.monotonic()
        self.press(Keys.ENTER)
        self.wait_for("#headline", f"{name} is master", "All 3")
        has_alarm = re.search("No master|Cannot commit", "".join(self.recorded()))
        is_late = time.monotonic() - began_s > ELECTION_S
        self.assertTrue(is_late or not has_alarm, self.recorded())
        self.wait(lambda: self.has_focus("#move"))
        return not has_alarm

    def invalid_duration_is_explained_and_enter_announces(self) -> None:
        self.click("#announce")
        Select(self.find("[name=member]")).select_by_value("3")
        Select(self.find("[name=kind]")).select_by_value("freeze")
        self.type(seconds="-5\n")
        self.wait_for("#announcing", "Enter a duration between 0.1 seconds and a year")
        self.picture("invalid")
        self.type(seconds="600\n")
        self.wait_for("#lines", f"{NAME} is inactive (freeze) until")
        self.wait(lambda: self.has_focus("#announce"))

    def suspended_lease_is_shown_by_the_master_and_not_denied_by_the_others(self) -> None:
        api = self.cluster[1].api
        lease = api.send("POST", "/v1/leases", body={"ttl_s": 2}, wait_s=WAIT_S).to_json()["lease"]
        api.send("PUT", "/v1/kv/lock", {"lease": lease}, body=b"v", wait_s=WAIT_S)
        self.wait_for("#leases tbody", NAME, "freeze", "lock")
        self.browser.execute_script("arguments[0].scrollIntoView()", self.find("#leases"))
        self.picture("leases")
        self.visit(2)
        self.wait_for("#leases", "1 active. Only the master tracks which are suspended; see the dashboard on node1.")

    def deadline_of(self, node_id: int) -> list[str]:
        """Return the times of day that pass for the end of a member's absence, according to node 1."""
        before_s, status = time.time(), self.cluster[1].api.get("/v1/status", wait_s=WAIT_S).to_json()
        remaining_s = status["members"][node_id - 1]["remaining_ms"] / 1000
        moments = range(int(before_s + remaining_s) - 1, int(time.time() + remaining_s) + 2)
        return [time.strftime("%H:%M:%S", time.localtime(moment)) for moment in moments]

    def restarted_node_shows_the_announced_deadline(self) -> None:
        announced = self.deadline_of(3)
        self.cluster[2].kill()
        self.restart(2)
        self.wait(lambda: (self.cluster[2].status() or {}).get("state") == "normal")
        self.visit(2)
        self.wait(lambda: self.text("#lines .time")[-8:] in announced)
        self.wait_for("#headline", "2 of 3")

    def cancelled_announcement_leaves_no_absence(self) -> None:
        """The announcement waits for the slot of node 3, whose absence is then ended on this third node."""
        self.click("#announce")
        Select(self.find("[name=member]")).select_by_value("2")
        self.record("#announcing .answer, #notice")
        buttons = "#announcing .main", "#announcing .cancel", "#lines button"
        self.browser.execute_script("for (const each of arguments) document.querySelector(each).click()", *buttons)
        self.wait(lambda: "The absence of node2 was cancelled." in "".join(self.recorded()))
        self.wait_home()
        self.assertEqual(
            [each for each in self.cluster[2].api.get("/v1/inactive").to_json()["changes"] if not each["outcome"]], []
        )

    def absence_that_a_member_has_announced_is_ended_on_another_node(self) -> None:
        self.leave(3)
        self.wait_for("#lines", "(VM snapshot)", "End absence")
        self.find("#lines button").send_keys(Keys.ENTER)
        self.wait_for("#headline", "All 3 members are normal")
        self.assertTrue(self.has_focus("#lines"))
        self.wait(lambda: not self.text("#notice"))

    def absent_node_that_restarts_shows_no_other_deadline(self) -> None:
        self.leave(2)
        self.wait_for("#lines", "node2 is inactive (VM snapshot) until")
        announced = self.deadline_of(2)
        self.cluster[2].stop()
        self.wait(lambda: "live from" in (seen := self.text("#seen-by")) and "node2" not in seen)
        self.wait(lambda: self.text("#lines .time")[-8:] in announced)
        self.restart(2)
        self.wait_for("#headline", "All 3 members are normal")

    def nodes_that_are_down_are_named(self) -> None:
        self.visit(1)
        for node_id in (2, 3):
            self.cluster[node_id].stop()
        self.wait_for("#headline", "No master.", f"node2 and {NAME} are unreachable.")
        self.wait_for("#lines", "Cannot commit: too few members are connected (2 of 3 are needed)")
        self.picture("no-quorum")
        for node_id in (2, 3):
            self.restart(node_id)

    def test_restarted_node_shows_itself_as_catching_up(self) -> None:
        node, others = self.cluster[2], (self.cluster[1], self.cluster[3])
        for other in others:
            other.freeze()
        node.kill()
        node.start()
        self.wait_until("node 2 responds", lambda: node.status() is not None)
        self.browser.get(f"{node.api.url}/")
        self.wait_for("#lines", "node2 is catching up")
        for other in others:
            other.thaw()
        self.wait_for("#headline", "All 3 members are normal")

    @thorough
    def test_dashboard_fails_over_when_its_node_pauses_and_returns_on_request(self) -> None:
        node = self.cluster[1]
        change = node.api.send("POST", "/v1/inactive", body={"kind": "migrate_out", "expected_ms": 60_000}).to_json()
        node.freeze()
        self.wait_for("#lines", "node1 is inactive (migration) until")
        self.wait_until("the dashboard has failed over", lambda: "live from node1" not in self.text("#seen"))
        self.wait_for("#headline", "is master", "2 of 3")
        self.assertFalse(self.browser.find_element(By.ID, "old").is_displayed())
        node.thaw()
        node.api.send("DELETE", f"/v1/inactive/{change['change_id']}")
        self.wait_for("#headline", "All 3 members are normal")
        self.click("#back")
        self.wait_for("#seen", "live from node1")
        self.wait_for("#absences", "node1", "migration", "60 s")
        self.assertEqual(self.console_errors(), [])

    @thorough
    def test_dashboard_warns_of_stale_data_until_a_node_responds_again(self) -> None:
        for node in self.cluster.nodes.values():
            node.freeze()
        self.wait_for("#old", "is not responding", "old")
        for node in self.cluster.nodes.values():
            node.thaw()
        self.wait_until(
            "the dashboard is live again", lambda: not self.browser.find_element(By.ID, "old").is_displayed()
        )
        self.wait_for("#headline", "All 3 members are normal")
        self.wait_home()


@thorough
class TlsClusterTests(DashboardCase):
    """A cluster with TLS and users."""

    def vbcast(self, *words: str) -> None:
        self.patch(http_client, "GRACE_S", WAIT_S)  # hashing a password takes seconds on a busy machine
        where = self.cluster[1].api.url.removeprefix("https://")
        vbcast("--node", where, *words, input=f"{PASSWORD}\n")

    def test_read_only_user_logs_in_once_has_no_actions_and_fails_over(self) -> None:
        self.start()
        self.vbcast("user", "add", "eve", "--role", "read", "--password")
        place = urlsplit(self.cluster[1].api.url).netloc
        self.open(f"http://{place}/")  # the node redirects to https
        self.assertEqual(self.browser.current_url, f"https://{place}/")
        self.wait_for("#login", "Log in")
        self.browser.find_element(By.NAME, "user").send_keys("eve")
        self.browser.find_element(By.NAME, "password").send_keys(f"{PASSWORD}\n")
        self.wait_for("#user", "eve", "Log out")
        self.wait_for("#headline", "node1 is master", "All 3 members are normal")
        self.assertFalse(self.browser.find_element(By.ID, "actions").is_displayed())
        self.cluster[1].stop()
        self.wait_for("#headline", "2 of 3 members are normal")
        self.wait_for("#lines", "node1 was stopped")
        self.wait_until("the dashboard has failed over", lambda: "live from node1" not in self.text("#seen"))
        self.restart(1)
        self.wait_for("#headline", "All 3 members are normal")
        self.wait_home()

    def test_frozen_node_in_a_browser_that_trusts_the_ca(self) -> None:
        self.start()
        self.vbcast("user", "add", "eve", "--role", "operate", "--role", "read", "--password")
        self.vbcast("kv", "put", "colour", "red")
        self.open(f"{self.cluster[1].api.url}/", self.cluster.directory / CERTS / "ca.pem")
        self.wait_for("#login", "Log in")
        self.type(user="eve", password=f"{PASSWORD}\n")
        frozen_s = self.old_data_is_marked_and_not_drawn_as_normal()
        self.dashboard_fails_over()
        self.resumed_node_shows_its_outage(frozen_s)
        self.absence_is_ended_after_a_failover()
        self.logout_does_not_wait_for_the_frozen_node()
        self.cluster[1].thaw()

    def old_data_is_marked_and_not_drawn_as_normal(self) -> float:
        """Freeze all nodes, and return a Unix time at which they were frozen."""
        self.wait_for("#headline", "node1 is master")
        self.click("#key-list button")
        self.wait_for("#key", "red")
        for node in self.cluster.nodes.values():
            node.freeze()
        frozen_s = time.time() + 2
        self.wait_for("#seen", "data from node", "s old")
        self.wait_for("#key", "red", "This value is", "not responding")
        self.picture("old-key")
        self.wait(lambda: time.time() > frozen_s + 2)
        self.wait(lambda: self.is_outage_drawn(frozen_s))
        self.browser.execute_script("scrollTo(0, 0)")
        self.picture("old")
        return frozen_s

    def is_outage_drawn(self, at_unix_s: float) -> bool:
        return all(self.is_drawn_normal(node_id, at_unix_s) is False for node_id in self.cluster.nodes)

    def dashboard_fails_over(self) -> None:
        for node_id in (2, 3):
            self.cluster[node_id].thaw()
        self.wait_for("#seen", "live from", "back to node1")
        self.wait_for("#lines", "node1 has failed")

    def resumed_node_shows_its_outage(self, frozen_s: float) -> None:
        self.cluster[1].thaw()
        self.wait_home()
        self.browser.refresh()  # so that only node 1's own record is shown
        self.wait_for("#seen", "live from node1")
        Select(self.find("#span")).select_by_visible_text("10 min")
        self.wait(lambda: self.is_drawn_normal(1, time.time() - 3) and self.is_outage_drawn(frozen_s))
        self.picture("resumed")

    def absence_is_ended_after_a_failover(self) -> None:
        self.vbcast("inactive", "begin", "--member", "3", "--kind", "reboot", "--expect", "10m", "--wait", "30s")
        self.cluster[1].freeze()
        self.wait_for("#seen", "live from", "back to node1")
        self.picture("failover")
        self.click("#lines button")
        self.wait(lambda: "node1 has failed" in (lines := self.text("#lines")) and "node3" not in lines)

    def logout_does_not_wait_for_the_frozen_node(self) -> None:
        self.click("#log-out")
        self.wait_for("#login", "Log in", "Logged out in this browser only")
        self.assertEqual(self.browser.execute_script("return localStorage.length"), 0)
        self.assertNotIn("node3", self.browser.page_source)
        self.assertEqual([each for each in self.console_errors() if "Uncaught" in each], [])
        self.picture("logout")


@thorough
class ScreenshotTests(unittest.TestCase):
    """The script that makes the screenshot for the docs."""

    def test_shortened_scenario_produces_a_png(self) -> None:
        self.patch(
            dashboard_screenshot, "SCENARIO", ((0.5, 2, "snapshot", 5.0, 0.5), (2.0, 1, "migrate_out", 20.0, 0.5))
        )
        picture = Path(self.mktemp()).with_suffix(".png")
        dashboard_screenshot.make(picture)
        self.assertTrue(picture.read_bytes().startswith(b"\x89PNG"))
