"""Follow the master in ``vbcast demo``, and report a handback that a busy machine postpones."""

import os
from contextlib import suppress

from txvbcast.cli.demo.view import StatusPoller
from txvbcast.deploy.local_cluster import LocalCluster
from txvbcast.wire.status import NodeStatus

#: Time after which a handback is reported as postponed.
HANDBACK_S = 20.0


def normal_master(poller: StatusPoller, since_s: float) -> int:
    """Return the master if all nodes have named it after ``since_s``, and see each other as normal. Otherwise 0."""
    masters = {
        seen.document["master"] if seen.requested_s > since_s and _sees_all_normal(seen.document) else None
        for seen in poller.samples.values()
    }
    return (masters.pop() or 0) if len(masters) == 1 else 0


def _sees_all_normal(status: NodeStatus) -> bool:
    return status["state"] == "normal" and all(member["standing"] == "normal" for member in status["members"])


def wait_for_handback(cluster: LocalCluster, poller: StatusPoller, since_s: float) -> str | None:
    """Wait until the lowest id is master, and return None. If that takes too long, return the master's reason.

    A handback is optional, and waits while that node is unhealthy, so its absence is no failure.
    """
    lowest = min(cluster.nodes)
    with suppress(TimeoutError):
        cluster.wait(f"node {lowest} is master", lambda: normal_master(poller, since_s) == lowest, HANDBACK_S)
        return None
    reasons = (reason for seen in poller.samples.values() for reason in seen.document["master_reasons"])
    return next((reason["detail"] for reason in reasons if reason["decision"] == "handback"), "it is still in progress")


def postponed_text(reason: str) -> str:
    """Describe a postponed handback."""
    return f"The handback is postponed, because {reason}. {load_text()}"


def load_text() -> str:
    """Describe how busy this machine is."""
    return f"This machine's load average is {os.getloadavg()[0]:.1f}, on {os.cpu_count()} CPUs."
