"""Decide whether a client's cluster has been replaced, as by a restore. This module does no I/O."""


def is_later_generation(theirs: str, ours: str) -> bool:
    """Return whether the cluster ID ``theirs`` names a later generation of ``ours``. Each is ``ID[/GENERATION]``."""
    (their_id, their_generation), (our_id, our_generation) = _split(theirs), _split(ours)
    return their_id == our_id and their_generation > our_generation


def _split(cluster_id: str) -> tuple[str, int]:
    name, _, generation = cluster_id.rpartition("/")
    return (name, int(generation)) if name and generation.isdecimal() and len(generation) < 20 else (cluster_id, 0)


class ReplacementEvidence:
    """The responses of a successor since the last response of the client's own cluster.

    One such response proves nothing, because both clusters may be running.
    """

    def __init__(self) -> None:
        self._successor = ""
        self._since_s = 0.0

    def on_own_response(self) -> None:
        """Record that the client's own cluster has responded."""
        self._successor = ""

    def on_successor(self, now_s: float, description: str) -> None:
        """Record that a successor of the client's cluster has responded."""
        if not self._successor:
            self._since_s = now_s
        self._successor = description

    def successor(self, now_s: float, wait_s: float) -> str:
        """Describe the successor if only it has responded for ``wait_s``, or else return an empty string."""
        return self._successor if now_s - self._since_s >= wait_s else ""
