"""A real cluster that was bootstrapped at feature level 1, for tests of upgrades."""

from __future__ import annotations

from pathlib import Path

import attrs

from tests.cluster.running import ClusterCase
from tests.released.trees import unpack_earlier
from txvbcast.store.sqlite import dump
from txvbcast.wire.messages import LEVEL, UNSET


class UpgradeCase(ClusterCase):
    """Base class for tests of a cluster that the earlier version has bootstrapped.

    :ivar earlier: the nodes, run with the earlier version.
    :ivar new: the same nodes, run with this version.
    """

    closed = False

    def start_earlier(self) -> None:
        """Start a cluster with the earlier version."""
        code = Path(self.mktemp()).absolute()
        unpack_earlier(code)
        self.earlier = dict(self.make(program=code).nodes)
        self.new = {node_id: attrs.evolve(node, program=None) for node_id, node in self.earlier.items()}
        self.run_cluster()

    def wait_risen(self) -> None:
        """Wait until the cluster is at this version's feature level."""
        self.wait_until("every member has the new level", lambda: self.levels() == [LEVEL] * 3)

    def levels(self) -> list[int]:
        """Return the feature levels in the latest membership entry, or an empty list if there is no such entry."""
        found = [entry.members.rows for entry in dump(self.cluster[1].data_dir) if entry.members is not UNSET]
        return [row.level for row in found[-1]] if found else []
