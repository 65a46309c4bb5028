"""Generate ``docs/images/dashboard.png``: ``python -m tests.cluster.dashboard_screenshot [FILE]``.

A local cluster runs under load for two minutes, while its nodes are paused as a hypervisor would pause them.
"""

import contextlib
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from selenium import webdriver

from tests import ROOT
from tests.cluster.browser import chromium
from tests.cluster.running import load_on
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode

WIDTH, HEIGHT, SCALE = 1200, 1428, 1.25
PER_S = 150.0
#: Nodes, clients and a browser on one machine can wait for a CPU longer than the LAN heartbeat timeout.
WAN_PRESET = ("#heartbeat:\n#  preset: lan", "heartbeat:\n  preset: wan")
#: The absences: start time, node ID, kind, announced duration and actual duration.  Times are in seconds.
SCENARIO = (
    (15.0, 2, "snapshot", 8.0, 5.5),
    (38.0, 1, "migrate_out", 12.0, 10.0),
    (72.0, 2, "freeze", 4.0, 4.8),
    (92.0, 1, "migrate_out", 25.0, 12.0),
)


def leave(node: LocalNode, kind: str, expected_s: float) -> int:
    """Announce an absence on a node and freeze it.  Return the absence's ID."""
    body = {"kind": kind, "expected_ms": round(expected_s * 1000)}
    change: int = node.api.send("POST", "/v1/inactive", body=body).to_json()["change_id"]
    node.freeze()
    return change


@contextlib.contextmanager
def scenario() -> Iterator[tuple[webdriver.Chrome, str]]:
    """Run the scenario, and yield a browser and a node's URL in the middle of the last absence."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = LocalCluster(folder / "cluster", 3, name="Rotterdam")
        stack.callback(cluster.stop)
        for node in cluster.nodes.values():
            node.config.write_text(node.config.read_text().replace(*WAN_PRESET))
        cluster.start()
        browser = stack.enter_context(chromium(WIDTH, HEIGHT, SCALE))
        stack.enter_context(load_on(cluster, [cluster[3]], PER_S))
        began_s = time.monotonic()
        for at_s, node_id, kind, expected_s, actual_s in SCENARIO:
            time.sleep(max(0.0, began_s + at_s - time.monotonic()))
            change = leave(cluster[node_id], kind, expected_s)
            time.sleep(actual_s)
            if at_s != SCENARIO[-1][0]:
                cluster[node_id].thaw()
                cluster[node_id].api.send("DELETE", f"/v1/inactive/{change}")
        yield browser, f"{cluster[3].api.url}/"


def make(file: Path) -> None:
    """Run the scenario and save the screenshot to ``file``."""
    with scenario() as (browser, url):
        browser.get(url)
        time.sleep(3)  # let the throughput scale settle
        browser.save_screenshot(str(file))


if __name__ == "__main__":
    make(Path(sys.argv[1]) if sys.argv[1:] else ROOT / "docs" / "images/dashboard.png")
