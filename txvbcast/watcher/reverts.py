"""Report a guest's revert to the other members, so that they distrust its disk before it runs again.

Each node gets one request. A retry would reach a node that was down only after the guest has linked to it, and would
then cost the member a second re-admission.
"""

from functools import partial
from typing import Any

from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.watcher.absence import AbsenceGuest
from txvbcast.watcher.cluster import WatchedCluster, error_of

log = Logger("txvbcast.watcher")


def report_revert(cluster: WatchedCluster, guest: AbsenceGuest) -> None:
    """Send the report to every other node, because each of them could form a quorum with the reverted one."""
    member, nodes = guest.member, guest.announcers()
    if member is None or not nodes:
        log.warn("cannot report the revert of {guest}: no other node of its cluster is known", guest=guest.label)
        return
    for node in nodes:
        sent = cluster.send(node, "POST", f"/v1/members/{member['node_id']}/reverted", {}, {})
        sent.addBoth(partial(_on_response, guest.label, node.node_id))


def _on_response(label: str, node_id: int, result: dict[str, Any] | Failure) -> None:
    if not isinstance(result, Failure):
        log.info("reported the revert of {guest} to node {node}", guest=label, node=node_id)
        return
    text = "cannot report the revert of {guest} to node {node}: {error}"
    log.warn(text, guest=label, node=node_id, error=error_of(result).message)
