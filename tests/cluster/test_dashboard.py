"""The page in a browser, served by a cluster of real processes."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import urlsplit

from click.testing import CliRunner
from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import Select
from twisted.trial import unittest

from tests.cluster import dashboard_screenshot
from tests.cluster.browser import chromium
from tests.cluster.running import ClusterCase
from tests.tiers import extended
from txvbcast.cli.main import root

NAME = "<script>document.title='harm'</script>"
PASSWORD = "correct horse"


class PageCase(ClusterCase):
    """A browser, and what it shows."""

    has_other_clients = True
    browser: webdriver.Chrome

    def open(self, url: str) -> None:
        """Have a browser show that until the test ends."""
        self.browser = self.enterContext(chromium())
        self.browser.get(url)

    def text(self, name: str) -> str:
        """What the element of that id says."""
        return self.browser.find_element(By.ID, name).text

    def wait_for(self, name: str, *words: str) -> None:
        """Wait until the element of that id says all of these."""
        self.wait_until(f"{name} says {words}", lambda: all(word in self.text(name) for word in words))

    def click(self, selector: str) -> None:
        self.browser.find_element(By.CSS_SELECTOR, selector).click()

    def complaints(self) -> list[str]:
        """What the browser has found wrong with the page itself; that a node is gone is none of it."""
        found = [str(entry["message"]) for entry in self.browser.get_log("browser")]
        return [message for message in found if "net::ERR_" not in message]


@extended
class OpenTests(PageCase):
    """A cluster without TLS, in which a node has a name that would do harm if it were no text."""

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
        self.wait_for("headline", "node1 is master", "All 3 nodes are there")

    def test_what_an_operator_does(self) -> None:
        """He announces an absence, ends it, and moves the master."""
        self.assertIn(NAME, self.text("members"))
        self.click("#announce")
        dialog = self.browser.find_element(By.ID, "announcing")
        Select(dialog.find_element(By.NAME, "member")).select_by_visible_text(NAME)
        Select(dialog.find_element(By.NAME, "kind")).select_by_value("snapshot")
        dialog.find_element(By.NAME, "seconds").send_keys("20")
        self.wait_until("the cluster says that it may", lambda: "can do without it" in dialog.text)
        self.click("#announcing .main")
        self.wait_for("lines", f"{NAME} is away (snapshot) until", "s left")
        self.wait_for("headline", "2 of 3 nodes are there")
        self.click("#lines button")
        self.wait_for("headline", "All 3 nodes are there")
        self.wait_for("absences", NAME, "snapshot", "20 s")
        self.click("#move")
        Select(self.browser.find_element(By.NAME, "to")).select_by_visible_text("node2")
        self.click("#moving .main")
        self.wait_for("headline", "node2 is master")
        self.assertEqual(self.complaints(), [])
        self.assertNotIn("harm", self.browser.title)

    def test_its_node_leaves(self) -> None:
        """The page goes on at another one, and comes back when it is asked to."""
        node = self.cluster[1]
        change = node.api.send("POST", "/v1/inactive", body={"kind": "migrate_out", "expected_ms": 60_000}).to_json()
        node.freeze()
        self.wait_for("lines", "node1 is away (migration) until")
        self.wait_until("another node is heard", lambda: "live from node1" not in self.text("seen"))
        self.wait_for("headline", "is master", "2 of 3")
        self.assertFalse(self.browser.find_element(By.ID, "old").is_displayed())
        node.thaw()
        node.api.send("DELETE", f"/v1/inactive/{change['change_id']}")
        self.wait_for("headline", "All 3 nodes are there")
        self.click("#back")
        self.wait_for("seen", "live from node1")
        self.wait_for("absences", "node1", "migration", "60 s")
        self.assertEqual(self.complaints(), [])

    def test_nobody_is_left(self) -> None:
        """The page says that what it shows is old, and goes on when a node is there again."""
        for node in self.cluster.nodes.values():
            node.freeze()
        self.wait_for("old", "does not answer", "old")
        for node in self.cluster.nodes.values():
            node.thaw()
        self.wait_until("it is live again", lambda: not self.browser.find_element(By.ID, "old").is_displayed())
        self.wait_for("headline", "All 3 nodes are there")
        self.wait_home()


@extended
class ClosedTests(PageCase):
    """A cluster with TLS and users."""

    def vbcast(self, *words: str) -> None:
        where = self.cluster[1].api.url.removeprefix("https://")
        result = CliRunner().invoke(root, ["--node", where, *words], input=f"{PASSWORD}\n")
        self.assertEqual(result.exit_code, 0, result.output)

    def test_a_reader(self) -> None:
        """He logs in once, sees everything, has no buttons, and watches on when the node has ended."""
        self.start()
        self.vbcast("user", "add", "eve", "--role", "read", "--password")
        place = urlsplit(self.cluster[1].api.url).netloc
        self.open(f"http://{place}/")  # the node sends him to https
        self.assertEqual(self.browser.current_url, f"https://{place}/")
        self.browser.get(f"https://eve:{PASSWORD}@{place}/")
        self.wait_for("headline", "node1 is master", "All 3 nodes are there")
        self.assertFalse(self.browser.find_element(By.ID, "actions").is_displayed())
        self.cluster[1].stop()
        self.wait_for("headline", "2 of 3 nodes are there")
        self.wait_for("lines", "node1 was stopped")
        self.wait_until("another node is heard", lambda: "live from node1" not in self.text("seen"))
        self.restart(1)
        self.wait_for("headline", "All 3 nodes are there")
        self.wait_home()


@extended
class PictureTests(unittest.TestCase):
    """That of the docs."""

    def test_made(self) -> None:
        """By the same story, cut short."""
        self.patch(dashboard_screenshot, "STORY", ((0.5, 2, "snapshot", 5.0, 0.5), (2.0, 1, "migrate_out", 20.0, 0.5)))
        picture = Path(self.mktemp()).with_suffix(".png")
        dashboard_screenshot.make(picture)
        self.assertTrue(picture.read_bytes().startswith(b"\x89PNG"))
