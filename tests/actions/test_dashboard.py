"""The dashboard shows the hosts that have failed to apply an action."""

from typing import Any

from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait
from twisted.internet import reactor
from twisted.internet.threads import deferToThread

from tests.api.dashboard.test_dashboard import DashboardCase
from tests.cluster.browser import chromium
from tests.tiers import extended


@extended
class BrowserTests(DashboardCase):
    timeout = 90
    clock: Any = reactor

    async def test_failed_and_dropped_runs_are_shown_as_text(self) -> None:
        self.others = {}
        host = {
            "node_id": 3,
            "name": "n3",
            "pending": 0,
            "dropped": 2,
            "failed_run": "r1",
            "problem": "<b>\u202ebad</b>",
        }
        self.node.actions = [{"name": "deploy", "hosts": [host]}]
        lines = await deferToThread(self.browse)
        self.assertIn("Run r1 of action deploy failed on n3: <b>\\u{202e}bad</b>.", lines)
        self.assertIn("vbcast action show r1", lines)
        self.assertIn("n3 was too far behind, and will not apply 2 of its missed runs of action deploy.", lines)

    def browse(self) -> str:
        with chromium() as browser:
            browser.get(f"http://{self.address}/")
            return WebDriverWait(browser, 60).until(lambda _: browser.find_element(By.ID, "lines").text)
