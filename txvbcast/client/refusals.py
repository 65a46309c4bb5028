"""Read the cause from a node's ``Refused``. Nodes of version 0.12.0 send no code, so their wording is parsed."""

from __future__ import annotations

import re
from typing import Final

from txvbcast.wire.client_messages import Refused
from txvbcast.wire.problems import RefusalCode

_OTHER_CLUSTER: Final = re.compile(r"this node belongs to cluster '([^']+)' ")
_WITNESS: Final = re.compile(r"node (\d{1,20}) is a witness\b")


def refusing_cluster(refused: Refused) -> str:
    """Return the cluster ID of a node that has rejected a client for expecting another, or else an empty string."""
    if refused.code:
        return (refused.cluster_id or "") if refused.code == RefusalCode.OTHER_CLUSTER else ""
    found = _OTHER_CLUSTER.match(refused.reason)
    return found[1] if found else ""


def refusing_witness(refused: Refused) -> int:
    """Return the ID of a node that has rejected a client because it is a witness, or else 0."""
    if refused.code:
        return (refused.node_id or 0) if refused.code == RefusalCode.WITNESS else 0
    found = _WITNESS.match(refused.reason)
    return int(found[1]) if found else 0
