"""Prove that a session's checks can fail, by injecting one anomaly at a time into the real operation history.

Every session does this with its own history.
"""

import random
import time
from collections.abc import Callable, Mapping, Sequence

import attrs
import msgspec

from tests.blackbox.history import CheckResult, Evidence, judge, writes_in
from tests.blackbox.lab import Lab
from tests.blackbox.partitions import Split
from tests.simulation.checks.history_check import AFTER_ALL, ClientCall, Get, GetResult, Set, SetResult
from tests.simulation.checks.linearizability import Linearizability
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.wire.messages import Entry

_KEY = "calibration"


def stale_read(lab: Lab) -> list[ClientCall]:
    """Return two writes and a stale read from the real cluster.

    The read is a local read on a partitioned node, but is recorded as linearizable.
    """
    cut_off, healthy = min(lab.nodes), max(lab.nodes)
    history = [_put(lab, healthy, "calibration/old")]
    lab.wait("the value is everywhere", lambda: _read_locally(lab, cut_off, "").answer == _found(history[0]))
    split = Split((cut_off,))
    split.begin(lab)
    try:
        lab.wait("the rest has a master", lambda: (lab[healthy].status() or {}).get("master") not in (None, cut_off))
        history.append(_put(lab, healthy, "calibration/new"))
        history.append(_read_locally(lab, cut_off, "calibration/lie"))
    finally:
        split.heal(lab)
    return history


def _found(written: ClientCall) -> GetResult:
    assert isinstance(written.request, Set) and isinstance(written.answer, SetResult)
    return GetResult(written.request.value, written.answer.version)


def _put(lab: Lab, node_id: int, name: str) -> ClientCall:
    called = time.monotonic()
    query = {"request_id": name, "timeout_ms": 20_000}
    answer = lab[node_id].api.send("PUT", f"/v1/kv/{_KEY}", query, name.encode(), wait_s=20.0)
    facts = answer.to_json()
    done = SetResult(True, facts["version"], facts["found_version"])
    place = (facts["seq"], facts["index"])
    return ClientCall(name, Set(_KEY, name.encode()), called, time.monotonic(), done, place)


def _read_locally(lab: Lab, node_id: int, name: str) -> ClientCall:
    called = time.monotonic()
    try:
        answer = lab[node_id].api.get(f"/v1/kv/{_KEY}", {"consistency": "local"})
    except CommandError as failed:
        if failed.kind != "not-found":
            raise
        found, applied = GetResult(None, 0), int(failed.document["applied"])
    else:
        found, applied = (
            GetResult(answer.content, answer.header_number("Vbcast-Version")),
            answer.header_number("Vbcast-Applied"),
        )
    return ClientCall(name, Get(_KEY), called, time.monotonic(), found, (applied, AFTER_ALL))


# --- anomalies that are injected into the evidence afterwards ---


def lost_write(evidence: Evidence, rng: random.Random) -> Evidence:
    """Remove an acknowledged write from every log."""
    answered = {asked.name for asked in evidence.asked if isinstance(asked.request, Set) and asked.place is not None}
    lost = rng.choice([write for write in writes_in(evidence.logs[min(evidence.logs)]) if write.name in answered])

    def without(log: Sequence[Entry]) -> list[Entry]:
        return [_without(entry, lost.place[1]) if entry.seq == lost.place[0] else entry for entry in log]

    return attrs.evolve(evidence, logs={k: without(log) for k, log in evidence.logs.items()})


def _without(entry: Entry, index: int) -> Entry:
    assert entry.flight is not None
    items, indices = list(entry.flight.items), list(entry.flight.indices or range(len(entry.flight.items)))
    del items[index], indices[index]
    flight = msgspec.structs.replace(entry.flight, items=tuple(items), indices=tuple(indices))
    return msgspec.structs.replace(entry, flight=flight)


def reordered_delivery(evidence: Evidence, rng: random.Random) -> Evidence:
    """Swap two adjacent transactions in one node's apply order."""
    k = rng.choice(list(evidence.delivered))
    incarnations = dict(evidence.delivered[k])
    incarnation = max(incarnations, key=lambda name: len(incarnations[name]))
    lines = list(incarnations[incarnation])
    place = rng.randrange(len(lines) - 1)
    lines[place : place + 2] = reversed(lines[place : place + 2])
    return attrs.evolve(evidence, delivered={**evidence.delivered, k: {**incarnations, incarnation: lines}})


def old_answer(evidence: Evidence, rng: random.Random) -> Evidence:
    """Make one read return a value that was overwritten before the read began."""
    relied_on = {
        (asked.request.key, asked.request.if_version) for asked in evidence.asked if isinstance(asked.request, Set)
    }
    reads = [
        asked
        for asked in evidence.asked
        if isinstance(asked.answer, GetResult)
        and asked.answer.value is not None
        and (asked.request.key, asked.answer.version) not in relied_on
    ]
    rng.shuffle(reads)
    overwritten = _overwritten(evidence.asked)
    for read in reads:
        assert isinstance(read.request, Get)
        older = [found for found, until in overwritten.get(read.request.key, ()) if until < read.called]
        if older:
            stale_call = attrs.evolve(read, answer=older[-1])
            return attrs.evolve(evidence, asked=[stale_call if asked is read else asked for asked in evidence.asked])
    raise AssertionError("no value was overwritten before a read: the session was too short to be calibrated")


def _overwritten(asked: Sequence[ClientCall]) -> dict[str, list[tuple[GetResult, float]]]:
    """Return each key's overwritten values, with the time at which a later read returned a different value."""
    found: dict[str, list[tuple[GetResult, float]]] = {}
    last: dict[str, GetResult] = {}
    for each in sorted(asked, key=lambda one: one.returned):
        if isinstance(each.request, Get) and isinstance(each.answer, GetResult):
            before = last.get(each.request.key)
            if before is not None and before.value is not None and before != each.answer:
                found.setdefault(each.request.key, []).append((before, each.returned))
            last[each.request.key] = each.answer
    return found


ANOMALIES: Mapping[str, Callable[[Evidence, random.Random], Evidence]] = {
    "a lost write": lost_write,
    "a reordered delivery": reordered_delivery,
    "an old answer": old_answer,
}


def calibrate(evidence: Evidence, stale: Sequence[ClientCall], seed: int) -> dict[str, CheckResult]:
    """Return the checks' result for each anomaly.

    :param stale: the stale read from :func:`stale_read`. The evidence must contain the two writes.
    """
    with_stale_read = attrs.evolve(evidence, asked=[*evidence.asked, *stale])
    rng = random.Random(seed)
    results = {name: judge(inject(evidence, rng)) for name, inject in ANOMALIES.items()}
    return {"a stale read": judge(with_stale_read), **results}


def undetected(results: Mapping[str, CheckResult]) -> list[str]:
    """Return a message for each anomaly that a check should have detected but did not."""
    by_search = ("a stale read", "an old answer")
    passed = [f"{name} was not detected" for name, result in results.items() if result.is_good]
    return passed + [
        f"{name}: the linearizability search returned: {results[name].finding}"
        for name in by_search
        if results[name].finding.verdict is not Linearizability.NOT_LINEARIZABLE
    ]
