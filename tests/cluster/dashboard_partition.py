"""Check the dashboard while packet filters partition five nodes. Run this with ``machine.isolated``."""

import sys
import unittest
from pathlib import Path

from tests.blackbox.lab import CLIENTS, Lab
from tests.blackbox.partitions import Filters, Split
from tests.cluster.browser import chromium
from tests.cluster.dashboard_outage import OutagePage
from tests.cluster.running import tolerate_stalls, wait_for_lowest_master

PASSWORD = "correct horse"
MINORITY, MAJORITY = (1, 2), (3, 4, 5)


class Partition(OutagePage, unittest.TestCase):
    """The browser is first on the side of the minority, which has the master and has served the page."""

    cluster: Lab

    def check(self, lab: Lab) -> None:
        self.cluster = lab
        self.log_in()
        split, filters = Split(MINORITY), Filters()
        for node_id in MAJORITY:
            filters.block(lab, node_id, [CLIENTS], ("drop",))
        split.begin(lab)
        self.wait_for_outage(1, MAJORITY, "node3, node4, and node5")
        self.check_stays_on(1, (2, *MAJORITY))
        self.wait_for("#members [data-row='2']", "normal")
        self.picture("minority")

        filters.remove(lab)
        self.wait_for("#headline", "is master", "3 of 5 members are normal")
        self.wait_for("#lines", "node1 has failed", "node2 has failed")
        self.picture("majority")
        split.heal(lab)
        self.wait_for("#headline", "All 5 members are normal")

    def log_in(self) -> None:
        api = self.cluster[1].api
        api.send("POST", "/v1/users", body={"name": "eve", "roles": ["read"], "password": PASSWORD})
        self.record_streams()
        self.browser.get(f"{api.url}/")
        self.wait_for("#login", "Log in")
        self.type(user="eve", password=f"{PASSWORD}\n")
        self.wait_for("#headline", "node1 is master", "All 5 members are normal")


def main(directory: Path) -> None:
    lab, page = Lab(directory, 5, steps_clocks=False), Partition()
    tolerate_stalls(lab)
    try:
        lab.start()
        wait_for_lowest_master(lab)
        with chromium(height=1100) as page.browser:
            page.check(lab)
    finally:
        lab.stop()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
