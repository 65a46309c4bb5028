"""The doctor's checks for a slow disk, late timers and slow links."""

from typing import Final

from txvbcast.cli.diagnostics.finding import OK, WARNING, Finding
from txvbcast.node.slowness import Symptom, SymptomKind, symptoms
from txvbcast.wire.status import NodeStatus

#: The subject and the advice for each kind of symptom.
_FINDINGS: Final[dict[SymptomKind, tuple[str, str]]] = {
    "disk": ("disk", "look for a backup or other load on the storage of data_dir, or use a faster disk"),
    "cpu": ("timers", "look for a CPU limit, a live migration that throttles this machine, or other load on it"),
    "round_trips": ("round trips to node {}", "check the network for congestion; between sites, use the wan preset"),
    "retransmissions": ("packets to node {}", "check the network between the two nodes, and that node's CPU"),
}


def _symptoms(status: NodeStatus) -> list[Symptom]:
    return [] if status["slowness"] is None else list(symptoms(status["slowness"]))


def with_slowness(findings: list[Finding], status: NodeStatus) -> list[Finding]:
    """Add a warning for each sign of slowness, merged with any finding on its subject."""
    found = {each.about: each for each in findings}
    for symptom in _symptoms(status):
        subject, advice = _FINDINGS[symptom.kind]
        about = subject.format(symptom.peer)
        other = found.get(about)
        if other is None or other.state == OK:
            found[about] = Finding(WARNING, about, symptom.text, advice)
        else:
            found[about] = Finding(other.state, about, f"{other.detail}; {symptom.text}", f"{other.advice}; {advice}")
    return list(found.values())


def slow_resources(status: NodeStatus) -> list[str]:
    """Return the names of the node's own resources that are slow: ``disk``, ``CPU``, both or neither."""
    names = {"disk": "disk", "cpu": "CPU"}
    return [names[each.kind] for each in _symptoms(status) if each.kind in names]
