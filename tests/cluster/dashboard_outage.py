"""Steps that check the dashboard in a browser while a majority of the nodes is down."""

import time
from collections.abc import Collection

from tests.cluster.browser import Page
from txvbcast.deploy.local_cluster import LocalCluster

#: Record each request for an update stream, and the origins of the streams that the page had not closed by then.
_RECORD_STREAMS = """
const [realFetch, streams] = [fetch, []];
window.attempts = [];
window.fetch = (url, options) => {
  const { origin, pathname } = new URL(url);
  if (pathname === '/page/live') {
    attempts.push([origin, streams.filter(({ signal }) => !signal.aborted).map((each) => each.origin)]);
    streams.push({ origin, signal: options.signal });
  }
  return realFetch(url, options);
};
"""


class OutagePage(Page):
    """A test case mixin for the dashboard that node 1 of ``cluster`` serves."""

    cluster: LocalCluster

    def record_streams(self) -> None:
        """Prepare every page that is loaded from now on for :meth:`check_stays_on`."""
        self.browser.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": f"{{{_RECORD_STREAMS}}}"})

    def wait_for_outage(self, survivor: int, down: Collection[int], names: str) -> None:
        """Wait until the headline, the lines and the lanes show that the nodes ``down`` are missing."""
        self.wait_for("#seen-by", f"live from node{survivor}")
        self.wait_for("#headline", f"No master. {names} are unreachable.")
        self.wait_for("#lines", "Cannot commit")
        shown_s = time.time()
        self.wait(lambda: time.time() > shown_s + 2 and self.is_drawn_normal(survivor, shown_s + 1))
        self.assertEqual([self.is_drawn_normal(node_id, shown_s + 1) for node_id in down], [False] * len(down))

    def check_stays_on(self, survivor: int, others: Collection[int]) -> None:
        """Check that the page keeps the stream from ``survivor`` while it tries each of the ``others``."""
        origins = {self.cluster[node_id].api.url for node_id in others}
        self.browser.execute_script("attempts.length = 0")
        self.wait(lambda: origins <= {origin for origin, _ in self.browser.execute_script("return attempts")})
        for origin, kept in self.browser.execute_script("return attempts"):
            self.assertIn(self.cluster[survivor].api.url, kept, f"while the page tried {origin}")
        self.wait_for("#seen-by", f"live from node{survivor}")
