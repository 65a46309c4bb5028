"""Consistency checks on a session's operation history, logs, applied transactions and final keys."""

import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import attrs
import msgspec

from tests.blackbox.diary import Line, read_diaries
from tests.blackbox.lab import Lab
from tests.cluster.running import live_transactions
from tests.simulation.checks import history_check, linearizability
from tests.simulation.checks.history_check import ClientCall, Get, Logged, Registers, Set
from tests.simulation.checks.linearizability import HistoryVerdict, Linearizability
from txvbcast.wire.messages import Entry

#: Log text that indicates a bug.
_DEFECTS = ("Traceback", "Unhandled error", "#error", "#critical")
#: The critical line that a node is expected to log when its disk fails.
_DISK_FAILS = re.compile(
    r"stopping node \d+: .+: (disk I/O error|Input/output error|database or disk is full|No space left on device)[ ;]"
)


@attrs.frozen
class Evidence:
    """The data that a session collects for its checks.

    :ivar asked: the clients' operation history.
    :ivar logs: the log on each node's disk.
    :ivar delivered: the applied transactions by node and incarnation, as in ``{1: {"life1": ...}}``.
    :ivar stores: each node's final keys, with their values and versions.
    """

    asked: Sequence[ClientCall]
    logs: Mapping[int, Sequence[Entry]]
    delivered: Mapping[int, Mapping[str, Sequence[Line]]]
    stores: Mapping[int, Mapping[str, tuple[bytes, int]]]


@attrs.frozen
class CheckResult:
    """The violations that the checks found, and the result of the linearizability search."""

    complaints: tuple[str, ...]
    finding: HistoryVerdict

    @property
    def is_good(self) -> bool:
        """Whether there is no violation and the history is linearizable."""
        return not self.complaints and self.finding.verdict is Linearizability.LINEARIZABLE


def gather(lab: Lab, asked: Sequence[ClientCall]) -> Evidence:
    """Collect the evidence from an idle lab."""
    return Evidence(
        list(asked),
        lab.logs(),
        {k: read_diaries(node.diaries) for k, node in lab.nodes.items()},
        {k: _store(node.api.get("/v1/kv", {"consistency": "local"}).to_json()) for k, node in lab.nodes.items()},
    )


def _store(document: Mapping[str, list[Mapping[str, object]]]) -> dict[str, tuple[bytes, int]]:
    return {str(item["key"]): (str(item["value"]).encode(), int(str(item["version"]))) for item in document["items"]}


def judge(evidence: Evidence) -> CheckResult:
    """Run all checks on a session's evidence."""
    log = evidence.logs[min(evidence.logs)]
    applied = applied_lines(log)
    finding = linearizability.check(history_check.operations(evidence.asked))
    return CheckResult(
        (
            *_unequal_logs(evidence.logs),
            *history_check.check(evidence.asked, writes_in(log)),
            *_wrong_deliveries(evidence.delivered, applied),
            *_wrong_stores(evidence.stores, writes_in(log)),
            *([] if finding.verdict is Linearizability.LINEARIZABLE else [str(finding)]),
        ),
        finding,
    )


def writes_in(log: Sequence[Entry]) -> list[Logged]:
    """Return the writes of a log that take effect. Only the first of any duplicates does."""
    writes: dict[str, Logged] = {}
    for logged in live_transactions(log):
        name = logged.request_id
        assert name is not None
        if name not in writes:
            writes[name] = Logged(logged.place, name, request_in(logged.payload))
    return list(writes.values())


def request_in(payload: bytes) -> Set:
    """Decode a key-value transaction, independently of the store's own decoder."""
    tag, key, *rest = msgspec.msgpack.decode(payload)
    return Set(key, rest[0], rest[1]) if tag == "put" else Set(key, None, rest[0])


def applied_lines(log: Sequence[Entry]) -> list[tuple[int, str]]:
    """Return the seq and request ID of each transaction that a node with this log must apply, in order."""
    return [(write.place[0], write.name) for write in writes_in(log)]


def _unequal_logs(logs: Mapping[int, Sequence[Entry]]) -> list[str]:
    first, *others = sorted(logs)
    complaints = []
    if [entry.first - 1 for entry in logs[first]] != [0, *(entry.seq for entry in logs[first])][:-1]:
        complaints.append(f"the log of node {first} has gaps or duplicates")
    for other in others:
        pairs = zip(logs[first], logs[other], strict=False)
        complaints += [f"node {first} has {one}, node {other} has {two}" for one, two in pairs if one != two][:3]
        if len(logs[first]) != len(logs[other]):
            complaints.append(f"node {first} has {len(logs[first])} entries, node {other} has {len(logs[other])}")
    return complaints


def _wrong_deliveries(
    delivered: Mapping[int, Mapping[str, Sequence[Line]]], applied: Sequence[tuple[int, str]]
) -> list[str]:
    """Check that every incarnation applied a prefix of the log, and that each node's last one applied all of it."""
    lists: dict[str, Sequence[object]] = {"the log": applied}
    complaints = []
    for k, incarnations in delivered.items():
        for life, lines in incarnations.items():
            lists[f"node {k} in {life}"] = [(seq, request_id) for seq, _, request_id in lines]
            if len(lines) > len(applied):
                complaints.append(f"node {k} in {life} has applied more transactions than the log contains")
        last = max(incarnations, key=lambda life: int(life.removeprefix("life")))
        if len(incarnations[last]) != len(applied):
            complaints.append(
                f"node {k} has applied {len(incarnations[last])} of {len(applied)} transactions in {last}"
            )
    return complaints + history_check.check_prefixes(lists)


def _wrong_stores(stores: Mapping[int, Mapping[str, tuple[bytes, int]]], writes: Sequence[Logged]) -> list[str]:
    model = Registers()
    for write in writes:
        model.apply(write.request, write.place[0])
    return [f"the keys of node {k} do not match the log" for k, store in stores.items() if store != model.values]


def defects(lab: Lab) -> list[str]:
    """Return the lines in the nodes' log files that indicate a bug."""
    return [
        f"node {k}: {line}"
        for k, node in (lab.nodes | lab.extra_nodes).items()
        for line in node.log.read_text(errors="replace").splitlines()
        if any(word in line for word in _DEFECTS) and not _DISK_FAILS.search(line) and line not in node.excused
    ]


def outcomes(asked: Sequence[ClientCall]) -> dict[str, int]:
    """Count the operations by outcome."""
    counts = Counter(_outcome(each) for each in asked)
    return dict(sorted(counts.items()))


def _outcome(asked: ClientCall) -> str:
    if asked.answer is not None:
        return "reads answered" if isinstance(asked.request, Get) else "writes answered"
    return "writes refused" if asked.refused else "writes unknown"


def save(asked: Sequence[ClientCall], path: Path) -> None:
    """Write the operation history as JSON Lines."""
    path.write_text("".join(json.dumps(attrs.asdict(each), default=_text) + "\n" for each in asked))


def _text(value: object) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)
