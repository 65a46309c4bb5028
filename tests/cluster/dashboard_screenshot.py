"""Makes ``docs/images/dashboard.png``: ``python -m tests.cluster.dashboard_screenshot [FILE]``.

A cluster on this machine works for two minutes, and its nodes go away as their hypervisors would have them.
"""

from __future__ import annotations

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
from txvbcast.cli.local_cluster import LocalCluster, LocalNode

WIDTH, HEIGHT, SCALE = 1200, 940, 1.25
PER_S = 150.0
#: Nodes, clients and a browser on one machine may wait for a processor for longer than nodes wait for each other.
PATIENT = ("#heartbeat:\n#  preset: lan", "heartbeat:\n  preset: wan")
#: Who is away when, for what, for how long as announced and in truth: seconds from the beginning on.
STORY = (
    (15.0, 2, "snapshot", 8.0, 5.5),
    (38.0, 1, "migrate_out", 12.0, 10.0),
    (72.0, 2, "freeze", 4.0, 4.8),
    (92.0, 1, "migrate_out", 25.0, 12.0),
)


def leave(node: LocalNode, kind: str, expected_s: float) -> int:
    """Have a node announce an absence, and stop it."""
    body = {"kind": kind, "expected_ms": round(expected_s * 1000)}
    change: int = node.api.send("POST", "/v1/inactive", body=body).to_json()["change_id"]
    node.freeze()
    return change


@contextlib.contextmanager
def story() -> Iterator[tuple[webdriver.Chrome, str]]:
    """A browser, and the address of a node, in the middle of the last absence."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = LocalCluster(folder / "cluster", 3, name="Rotterdam")
        stack.callback(cluster.stop)
        for node in cluster.nodes.values():
            node.config.write_text(node.config.read_text().replace(*PATIENT))
        cluster.start()
        browser = stack.enter_context(chromium(WIDTH, HEIGHT, SCALE))
        stack.enter_context(load_on(cluster, [cluster[3]], PER_S))
        began_s = time.monotonic()
        for at_s, node_id, kind, expected_s, actual_s in STORY:
            time.sleep(max(0.0, began_s + at_s - time.monotonic()))
            change = leave(cluster[node_id], kind, expected_s)
            time.sleep(actual_s)
            if at_s != STORY[-1][0]:
                cluster[node_id].thaw()
                cluster[node_id].api.send("DELETE", f"/v1/inactive/{change}")
        yield browser, f"{cluster[3].api.url}/"


def make(file: Path) -> None:
    """Take the picture."""
    with story() as (browser, url):
        browser.get(url)
        time.sleep(3)  # the scale finds its place
        browser.save_screenshot(str(file))


if __name__ == "__main__":
    make(Path(sys.argv[1]) if sys.argv[1:] else ROOT / "docs" / "images/dashboard.png")
