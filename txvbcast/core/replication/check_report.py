"""The result of a corruption check, for each member and as a whole."""

import enum
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

import attrs
from msgspec import UNSET, UnsetType

from txvbcast.core.base.journal import Journal
from txvbcast.wire.messages import DatabaseDifference, PlainDifference, Role, SnapshotChecksum
from txvbcast.wire.status import CheckedNode, CorruptionCheckStatus


class Verdict(enum.Enum):
    """The outcome of comparing checksums in a corruption check, for one member or for the whole cluster."""

    OK = "ok"
    #: The checksum differs from the majority's.
    OUTVOTED = "outvoted"
    #: Checksums differ, and no majority says which is right, or the difference may be in a table that stops no node.
    UNDECIDED = "undecided"
    #: The member's resource managers or row types differ from most members', so its checksum cannot be compared.
    NOT_COMPARABLE = "not_comparable"
    #: The member has sent no checksum.
    MISSING = "missing"
    #: Only for the whole check: no difference was found, but not every member was compared.
    INCOMPLETE = "incomplete"


_DIFFERENT = Verdict.OUTVOTED, Verdict.UNDECIDED
_PLAIN_CAUSES = "no node stops, because either the manager's state differs, or equal states give different bytes"


@attrs.frozen
class MemberResult:
    """One member's result in a corruption check: its checksum, if any, and whether it matches the majority's."""

    node_id: int
    checksum: int | None
    verdict: Verdict


@attrs.frozen
class CheckReport:
    """The results of the corruption check at entry ``seq``.

    :ivar pending: whether a normal member has yet to send its checksum.
    :ivar enforced: the members' verdicts if the tables that stop no node are left out.
    :ivar has_one_layout: whether all checksums cover the same tables and databases, with the same columns.
    """

    seq: int
    members: tuple[MemberResult, ...]
    pending: bool
    enforced: frozenset[Verdict]
    has_one_layout: bool = True

    @classmethod
    def of(cls, seq: int, members: Collection[int], sums: Mapping[int, SnapshotChecksum], pending: bool) -> CheckReport:
        """Build a report by comparing each member's checksums in ``sums`` with the majority's."""
        enforced = _verdicts({node: each.enforced for node, each in sums.items()}, len(members))
        complete = _verdicts({node: each.complete for node, each in sums.items()}, len(members))
        good = {sums[node].complete for node in sums if enforced[node] is Verdict.OK}

        def result(node: int) -> MemberResult:
            if node not in sums:
                return MemberResult(node, None, Verdict.MISSING)
            verdict, own = enforced[node], sums[node].complete
            if verdict not in _DIFFERENT and complete[node] in _DIFFERENT:
                verdict = Verdict.UNDECIDED
            elif verdict is Verdict.NOT_COMPARABLE and own in good:
                verdict = Verdict.OK
            return MemberResult(node, own.checksum, verdict)

        has_one_layout = len({each.complete.place for each in sums.values()}) < 2
        return cls(seq, tuple(map(result, members)), pending, frozenset(enforced.values()), has_one_layout)

    @property
    def verdict(self) -> Verdict:
        """The result of the whole check."""
        found = {member.verdict for member in self.members}
        for verdict in _DIFFERENT:
            if verdict in found:
                return verdict
        return Verdict.OK if found == {Verdict.OK} else Verdict.INCOMPLETE

    @property
    def differing(self) -> tuple[int, ...]:
        """The IDs of the members whose checksums differ from the majority's, or disagree when there is no majority."""
        verdict = self.verdict
        is_bad = verdict in _DIFFERENT
        return tuple(member.node_id for member in self.members if is_bad and member.verdict is verdict)

    @property
    def reason(self) -> str:
        """A description of the difference that was found, or an empty string."""
        nodes = list_nodes(self.differing)
        found = f"the corruption check at seq {self.seq} found"
        if self.verdict is Verdict.OUTVOTED:
            return f"{found} data that differs from the majority's on {nodes}"
        if Verdict.UNDECIDED in self.enforced:
            why = "there is no majority, so all keep running"
        elif Verdict.NOT_COMPARABLE in self.enforced:
            why = "it may be confined to databases, or to tables that lack IScannableRows and so stop no node"
        else:
            why = "it is confined to databases, or to tables that lack IScannableRows and so stop no node"
        return nodes and f"{found} different data on {nodes}; {why}"

    def to_json(self) -> CorruptionCheckStatus:
        """Return the report as the HTTP API shows it."""
        nodes: list[CheckedNode] = [
            {
                "node_id": member.node_id,
                "checksum": member.checksum,
                "result": member.verdict.value,
            }
            for member in self.members
        ]
        return {
            "seq": self.seq,
            "result": self.verdict.value,
            "reason": self.reason,
            "nodes": nodes,
            "not_compared": None,
        }

    def is_explained_by(self, databases: Mapping[str, DatabaseDifference]) -> bool:
        """Return whether this check has found a difference that those of ``databases`` account for."""
        nodes = {node for each in databases.values() if each.seq == self.seq for node in each.differing}
        return bool(self.differing) and self.enforced.isdisjoint(_DIFFERENT) and nodes.issuperset(self.differing)

    def with_databases(self, databases: Mapping[str, DatabaseDifference]) -> CorruptionCheckStatus:
        """Like :meth:`to_json`, but include the differences of databases, given by the name of their manager."""
        document = self.to_json()
        if not databases:
            return document
        reasons = [database_reason(name, each) for name, each in databases.items()]
        if self.reason and not self.is_explained_by(databases):
            reasons.insert(0, self.reason)
        document["reason"] = "; ".join(reasons)
        outvoted = {node for each in databases.values() for node in each.outvoted or ()}
        if self.verdict is not Verdict.OUTVOTED:
            document["result"] = "outvoted" if outvoted else "undecided"
        for node in document["nodes"]:
            if node["node_id"] in outvoted:
                node["result"] = "outvoted"
            elif node["result"] == "ok" and any(node["node_id"] in each.differing for each in databases.values()):
                node["result"] = "undecided"
        return document


def with_plain(document: CorruptionCheckStatus, plain: Mapping[str, PlainDifference]) -> CorruptionCheckStatus:
    """Add the differences of managers that provide only ``snapshot()``, given by name, to a check's result."""
    if not plain:
        return document
    document["differing_snapshots"], document["only_snapshots_differ"] = list(plain), not document["reason"]
    found = [
        f"the corruption check at seq {each.seq} found that snapshot() of resource manager {name} differs "
        f"{'from the others on' if each.others else 'between'} {list_nodes(each.differing)}"
        for name, each in plain.items()
    ]
    document["reason"] = "; ".join(filter(None, [document["reason"], *found, _PLAIN_CAUSES]))
    if document["result"] != "outvoted":
        document["result"] = "undecided"
    for node in document["nodes"]:
        if node["result"] == "ok" and any(node["node_id"] in each.differing for each in plain.values()):
            node["result"] = "undecided"
    return document


def list_nodes(nodes: Iterable[int]) -> str:
    """Name nodes for a message."""
    return ", ".join(f"node {node}" for node in nodes)


def is_undecided(found: DatabaseDifference) -> bool:
    """Return whether databases differ, and none of them is known to be right."""
    return bool(found.differing) and found.differing == found.compared


def database_reason(name: str, found: DatabaseDifference) -> str:
    """Describe a difference in the database of resource manager ``name``, and its consequence."""
    nodes, refusing = list_nodes(found.differing), [k for k in found.differing if k not in (found.outvoted or ())]
    if is_undecided(found):
        how = f"between {nodes}; there is no majority, so that manager refuses transactions"
    else:
        effects = [f"that stops {list_nodes(found.outvoted)}"] if found.outvoted else []
        effects += [f"that manager refuses transactions on {list_nodes(refusing)}"] if refusing else []
        how = f"from the others on {nodes}; {', and '.join(effects)}"
    return (
        f"the corruption check at seq {found.seq} found that the database of resource manager {name} differs {how}; "
        "the nodes' logs have a checksum of each table"
    )


def data_members(journal: Journal) -> list[int]:
    """Return the IDs of the members that hold data.

    Absent members are included, because the majority is counted over the whole cluster.
    """
    return [row.node_id for row in journal.committed_table.members if row.role is not Role.WITNESS and row.has_joined]


def majority(sums: Collection[SnapshotChecksum], members: int) -> SnapshotChecksum | UnsetType:
    """Return the checksum that a majority of the members report, or UNSET if there is none.

    A checksum must be reported by at least two members.
    """
    most, count = Counter(sums).most_common(1)[0] if sums else (UNSET, 0)
    return most if count > 1 and 2 * count > members else UNSET


def _verdicts(sums: Mapping[int, SnapshotChecksum], members: int) -> dict[int, Verdict]:
    agreed = majority(sums.values(), members)
    return {node: _verdict(own, sums.values(), agreed) for node, own in sums.items()}


def _verdict(
    own: SnapshotChecksum, sums: Collection[SnapshotChecksum], agreed: SnapshotChecksum | UnsetType
) -> Verdict:
    if agreed and own.place == agreed.place:
        return Verdict.OK if own == agreed else Verdict.OUTVOTED
    if any(other.place == own.place and other != own for other in sums):
        return Verdict.UNDECIDED
    places = Counter(sorted(each.place for each in sums))  # sorted, so that all nodes break a tie alike
    return Verdict.OK if own.place == places.most_common(1)[0][0] else Verdict.NOT_COMPARABLE
