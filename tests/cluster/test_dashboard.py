"""Tests of the dashboard in a browser, served by a cluster of real processes."""

from __future__ import annotations

import contextlib
from pathlib import Path
from urllib.parse import urlsplit

from selenium import webdriver
from selenium.common.exceptions import StaleElementReferenceException
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import Select
from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.cluster import dashboard_screenshot
from tests.cluster.browser import chromium
from tests.cluster.running import ClusterCase
from tests.patience import WAIT_S
from tests.tiers import extended, thorough
from txvbcast.admin_client import http_client

NAME = "<script>document.title='harm'</script>"
PASSWORD = "correct horse"


class DashboardCase(ClusterCase):
    """A base class with a cluster and a browser."""

    has_other_clients = True
    browser: webdriver.Chrome

    def open(self, url: str) -> None:
        """Open ``url`` in a browser that stays open until the test ends."""
        self.browser = self.enterContext(chromium())
        self.browser.get(url)

    def text(self, name: str) -> str:
        """Return the text of the element with the ID ``name``."""
        return self.browser.find_element(By.ID, name).text

    def wait_for(self, name: str, *words: str) -> None:
        """Wait until the element with the ID ``name`` contains all of ``words``."""
        self.wait_until(f"{name} contains {words}", lambda: all(word in self.text(name) for word in words))

    def click(self, selector: str) -> None:
        """Click an element. The page may replace it between the search and the click, which then does not happen."""

        def has_clicked() -> bool:
            with contextlib.suppress(StaleElementReferenceException):
                self.browser.find_element(By.CSS_SELECTOR, selector).click()
                return True
            return False

        self.wait_until(f"{selector} is clicked", has_clicked)

    def console_errors(self) -> list[str]:
        """Return the browser console's messages, except for network errors caused by absent nodes."""
        found = [str(entry["message"]) for entry in self.browser.get_log("browser")]
        return [message for message in found if "net::ERR_" not in message]


@extended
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
        self.wait_for("headline", "node1 is master", "All 3 members are normal")

    def test_operator_can_announce_and_end_an_absence_and_move_the_master(self) -> None:
        self.assertIn(NAME, self.text("members"))
        self.wait_for("member-table", NAME, self.cluster[2].api.get("/v1/status").to_json()["version"])
        self.click("#announce")
        dialog = self.browser.find_element(By.ID, "announcing")
        Select(dialog.find_element(By.NAME, "member")).select_by_visible_text(NAME)
        Select(dialog.find_element(By.NAME, "kind")).select_by_value("snapshot")
        dialog.find_element(By.NAME, "seconds").send_keys("20")
        self.wait_until("the dry run reports that it is safe", lambda: "is safe now" in dialog.text)
        self.click("#announcing .main")
        self.wait_for("lines", f"{NAME} is inactive (VM snapshot) until", "s left")
        self.wait_for("headline", "2 of 3 members are normal")
        self.click("#lines button")
        self.wait_for("headline", "All 3 members are normal")
        self.wait_for("absences", NAME, "snapshot", "20 s")
        self.wait_for("events", "node 3 is inactive", "node 3 is normal")
        self.click("#move")
        Select(self.browser.find_element(By.NAME, "to")).select_by_visible_text("node2")
        self.click("#moving .main")
        self.wait_for("headline", "node2 is master")
        self.assertEqual(self.console_errors(), [])
        self.assertNotIn("harm", self.browser.title)

    def test_restarted_node_shows_itself_as_catching_up(self) -> None:
        node, others = self.cluster[2], (self.cluster[1], self.cluster[3])
        for other in others:
            other.freeze()
        node.kill()
        node.start()
        self.wait_until("node 2 responds", lambda: node.status() is not None)
        self.browser.get(f"{node.api.url}/")
        self.wait_for("lines", "node2 is catching up")
        for other in others:
            other.thaw()
        self.wait_for("headline", "All 3 members are normal")

    @thorough
    def test_dashboard_fails_over_when_its_node_pauses_and_returns_on_request(self) -> None:
        node = self.cluster[1]
        change = node.api.send("POST", "/v1/inactive", body={"kind": "migrate_out", "expected_ms": 60_000}).to_json()
        node.freeze()
        self.wait_for("lines", "node1 is inactive (migration) until")
        self.wait_until("the dashboard has failed over", lambda: "live from node1" not in self.text("seen"))
        self.wait_for("headline", "is master", "2 of 3")
        self.assertFalse(self.browser.find_element(By.ID, "old").is_displayed())
        node.thaw()
        node.api.send("DELETE", f"/v1/inactive/{change['change_id']}")
        self.wait_for("headline", "All 3 members are normal")
        self.click("#back")
        self.wait_for("seen", "live from node1")
        self.wait_for("absences", "node1", "migration", "60 s")
        self.assertEqual(self.console_errors(), [])

    @thorough
    def test_dashboard_warns_of_stale_data_until_a_node_responds_again(self) -> None:
        for node in self.cluster.nodes.values():
            node.freeze()
        self.wait_for("old", "is not responding", "old")
        for node in self.cluster.nodes.values():
            node.thaw()
        self.wait_until(
            "the dashboard is live again", lambda: not self.browser.find_element(By.ID, "old").is_displayed()
        )
        self.wait_for("headline", "All 3 members are normal")
        self.wait_home()


@extended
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
        self.wait_for("login", "Log in")
        self.browser.find_element(By.NAME, "user").send_keys("eve")
        self.browser.find_element(By.NAME, "password").send_keys(f"{PASSWORD}\n")
        self.wait_for("user", "eve", "Log out")
        self.wait_for("headline", "node1 is master", "All 3 members are normal")
        self.assertFalse(self.browser.find_element(By.ID, "actions").is_displayed())
        self.cluster[1].stop()
        self.wait_for("headline", "2 of 3 members are normal")
        self.wait_for("lines", "node1 was stopped")
        self.wait_until("the dashboard has failed over", lambda: "live from node1" not in self.text("seen"))
        self.restart(1)
        self.wait_for("headline", "All 3 members are normal")
        self.wait_home()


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
