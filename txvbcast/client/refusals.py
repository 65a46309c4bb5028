"""Read the cause from a node's ``Refused``."""

from txvbcast.wire.client_messages import Refused
from txvbcast.wire.problems import RefusalCode


def refusing_cluster(refused: Refused) -> str:
    """Return the cluster ID of a node that has rejected a client for expecting another, or else an empty string."""
    return (refused.cluster_id or "") if refused.code == RefusalCode.OTHER_CLUSTER else ""


def refusing_witness(refused: Refused) -> int:
    """Return the ID of a node that has rejected a client because it is a witness, or else 0."""
    return (refused.node_id or 0) if refused.code == RefusalCode.WITNESS else 0
