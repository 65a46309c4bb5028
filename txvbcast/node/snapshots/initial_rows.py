"""Decide whether a node's snapshot has the rows with which its databases began, and whether others must wait for it."""

from __future__ import annotations

from txvbcast.core.base.inputs import InitialRows, InitialRowsChanged
from txvbcast.node.managers.resource_managers import ResourceManagers


def assess(managers: ResourceManagers, has_failed: bool) -> InitialRowsChanged:
    """Return the report for the core. It asks for a snapshot if the latest lacks a database, except after a failure.

    A manager without streams need not support snapshots at all. If one fails without an outage, backups and new members
    proceed without its rows.
    """
    unsaved = set(managers.dumps.unsaved)
    if not unsaved:
        return InitialRowsChanged(InitialRows.SAVED)
    if not has_failed:
        return InitialRowsChanged(InitialRows.UNSAVED, snapshot_after=max(managers.held_at_start.values()))
    is_awaited = managers.databases.outage or unsaved & managers.dumps.streaming
    return InitialRowsChanged(InitialRows.UNSAVED if is_awaited else InitialRows.NONE)
