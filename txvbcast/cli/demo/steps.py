"""The steps of ``vbcast demo``: freeze or kill a node, measure the cost, and check the guarantees."""

import enum
import itertools
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

import attrs

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.demo.check import shortened
from txvbcast.cli.demo.handback import normal_master, postponed_text, wait_for_handback
from txvbcast.cli.demo.load import DemoLoad, DemoWrite, WriteOutcome
from txvbcast.cli.demo.lock import TTL_S, LockHolder
from txvbcast.cli.demo.view import StatusPoller, View
from txvbcast.deploy.local_cluster import POLL_INTERVAL_S, LocalCluster
from txvbcast.events import Event, as_event

#: How long the master stays frozen. That must cover an election, after which the lock's TTL starts again.
MASTER_FREEZE_S = 10.0
#: How long a follower stays frozen, and how long a killed node stays down.
FREEZE_S = 4.0
DEAD_S = 2.0
#: Quiet period before the first step and between steps.
CALM_S = 0.7
#: Time that the cluster gets to confirm an announcement.
CONFIRM_S = 30.0
#: Timeout for all other waits. It allows for a busy machine, because reaching it fails the demo.
TIMEOUT_S = 120.0


class AbsenceKind(enum.Enum):
    """How a demo step takes a node out of the cluster."""

    ANNOUNCED = "announced"
    FROZEN = "unannounced"
    KILLED = "killed"


@attrs.frozen
class DemoStep:
    """One step of the demo: which node becomes absent, and how."""

    letter: str
    node_id: int
    how: AbsenceKind
    is_master: bool

    @property
    def role(self) -> str:
        """The node's role before the absence: ``master`` or ``follower``."""
        return "master" if self.is_master else "follower"

    @property
    def has_lock(self) -> bool:
        """Whether a client holds a lock through the node, and is frozen with it."""
        return self.is_master and self.how is not AbsenceKind.KILLED

    @property
    def absent_s(self) -> float:
        """How long the node stays frozen or down."""
        if self.how is AbsenceKind.KILLED:
            return DEAD_S
        return MASTER_FREEZE_S if self.is_master else FREEZE_S

    def under(self, master: int, nodes: int) -> DemoStep:
        """Return this step for a node that has its role while ``master`` leads a cluster of ``nodes`` nodes."""
        if self.is_master:
            return attrs.evolve(self, node_id=master)
        return attrs.evolve(self, node_id=max({nodes - 1, nodes} - {master})) if self.node_id == master else self

    @property
    def title(self) -> str:
        """The heading that is printed before the step runs."""
        who = f"({self.letter}) Node {self.node_id}, {'the master' if self.is_master else 'a follower'},"
        if self.how is AbsenceKind.KILLED:
            return f"{who} is killed with SIGKILL, and restarted {self.absent_s:.0f} s later."
        if self.how is AbsenceKind.FROZEN:
            return f"{who} is frozen for {self.absent_s:.0f} s without announcing it."
        return f"{who} announces a {self.absent_s:.0f} s freeze and is then frozen."


@attrs.frozen
class StepCost:
    """The measured effect of freezing or killing one node in the demo. The field names are keys of the JSON report.

    :ivar absent_ms: time from the freeze or kill to the thaw or restart.
    :ivar commits: number of commits that the other nodes acknowledged during that time.
    :ivar longest_gap_ms: longest gap between commits, from the start of the step until the cluster had recovered.
    :ivar failed: number of writes in that period that failed.
    :ivar unknown: number of writes in that period whose outcome stayed unknown.
    :ivar repeated: number of writes in that period that were retried after an unknown outcome.
    :ivar changes: the id of each new master, in order, as the other nodes saw it.
    :ivar catch_up_ms: time from the thaw or restart until all other nodes saw the node as normal, or None if the
        cluster did not recover.
    :ivar broken: a description of each failed check.
    :ivar handback_ms: time from that recovery until the lowest id was master again, or None without such a handback.
    :ivar handback_postponed: the master's reason for not having handed back in time, or None.
    :ivar lock_kept: whether the client that was frozen with the node kept its lock, or None without such a client.
    :ivar lock_lost_reason: why that client lost its lock, or None.
    """

    step: str
    node_id: int
    role: str
    how: AbsenceKind
    absent_ms: int
    commits: int
    longest_gap_ms: int
    failed: int
    unknown: int
    repeated: int
    master_before: int | None
    master_during: int | None
    master_after: int | None
    changes: tuple[int, ...]
    catch_up_ms: int | None
    broken: tuple[str, ...]
    handback_ms: int | None = None
    handback_postponed: str | None = None
    lock_kept: bool | None = None
    lock_lost_reason: str | None = None


class StepRunner:
    """Runs one step of the demo: freezes or kills a node under load, brings it back, and measures the effect.

    :ivar writes: the writes scheduled during the step. Set by :meth:`run`.
    """

    def __init__(self, plan: DemoStep, cluster: LocalCluster, load: DemoLoad, poller: StatusPoller, view: View) -> None:
        self._plan = plan
        self._cluster = cluster
        self._node = cluster[plan.node_id]
        self._load = load
        self._poller = poller
        self._view = view
        self.writes: list[DemoWrite] = []
        self._broken: list[str] = []
        self._change_id: int | None = None
        self._recovered = False
        self._others = [k for k in cluster.nodes if k != plan.node_id]
        self._marks: dict[int, int] = {}
        self._holder = LockHolder(cluster, plan.node_id, f"lock-{plan.letter}") if plan.has_lock else None

    def run(self) -> StepCost:
        """Run the step, wait until the cluster recovers or the timeout expires, and return the cost.

        :raises CommandError: if a request to a node fails.
        :raises RuntimeError: if the node's process has exited, or the lock's client has failed.
        """
        self._view.title(self._plan.title)
        if self._holder is None:
            return self._measure()
        with self._holder:
            self._holder.wait_acquired()
            self._view.narrate(f"A client that will be frozen with it holds a lock with a TTL of {TTL_S} s.")
            return self._measure()

    def _measure(self) -> StepCost:
        earlier = {k: self._events_of(k, 0) for k in self._cluster.nodes}
        self._marks = {k: _newest(events) for k, events in earlier.items()}
        began_s, before = time.monotonic(), self._poller.master()
        self._take_away()
        gone_s = time.monotonic()
        time.sleep(self._plan.absent_s)
        with suppress(TimeoutError):  # if this process has just stalled, all samples are stale
            self._cluster.wait("the others respond", lambda: self._poller.fresh().keys() >= {*self._others}, TIMEOUT_S)
        during = self._poller.master()
        back_s, back_unix_s = time.monotonic(), time.time()
        self._bring_back()
        self._wait_for_recovery(back_s)
        normal_s = time.monotonic()
        postponed = wait_for_handback(self._cluster, self._poller, back_s) if self._recovered else None
        ended_s = time.monotonic()
        self.writes = self._finished_writes(began_s, ended_s)
        events = self._events()
        if self._plan.how is AbsenceKind.ANNOUNCED:
            followed = {k: masters[-1] for k in earlier if (masters := _masters(earlier[k]))}
            for failure in violated_guarantees(self._plan, self.writes, events, followed):
                self._fail(failure)
        changes = _masters(events[self._others[0]])
        has_handed_back = self._recovered and not postponed and changes[-1:] == (min(self._cluster.nodes),)
        after = self._poller.master()
        lost = self._holder.release() if self._holder else None
        result = StepCost(
            step=self._plan.letter,
            node_id=self._plan.node_id,
            role=self._plan.role,
            how=self._plan.how,
            absent_ms=_ms(back_s - gone_s),
            commits=sum(commit.by != self._plan.node_id for commit in self._load.commits_of(gone_s, back_s)),
            longest_gap_ms=_ms(self._load.longest_gap_s(began_s, ended_s, self._plan.node_id)),
            failed=_count(self.writes, WriteOutcome.FAILED),
            unknown=_count(self.writes, WriteOutcome.UNKNOWN),
            repeated=sum(write.retries > 0 for write in self.writes),
            master_before=before,
            master_during=during,
            master_after=after,
            changes=changes,
            catch_up_ms=self._catch_up_ms(events, normal_s - back_s, back_unix_s),
            broken=tuple(self._broken),
            handback_ms=_ms(ended_s - normal_s) if has_handed_back else None,
            handback_postponed=postponed,
            lock_kept=lost is None if self._holder else None,
            lock_lost_reason=lost,
        )
        self._narrate_result(result)
        return result

    # --- absence and recovery ----------------------------------------------------------

    def _take_away(self) -> None:
        plan, node = self._plan, self._node
        if plan.how is AbsenceKind.KILLED:
            node.kill()
            self._is_now("killed")
            return
        if plan.how is AbsenceKind.ANNOUNCED:
            self._announce()
        if self._holder:
            self._holder.freeze()
        node.freeze()
        self._is_now("frozen")

    def _announce(self) -> None:
        asked_s = time.monotonic()
        body = {"kind": "freeze", "expected_ms": _ms(self._plan.absent_s), "wait_ms": _ms(CONFIRM_S)}
        response = self._node.api.send("POST", "/v1/inactive", body=body, wait_s=CONFIRM_S)
        self._change_id = response.field("change_id", int)
        took_ms = _ms(time.monotonic() - asked_s)
        if response.field("confirmed", bool):
            self._view.narrate(f"The cluster confirmed the announcement after {took_ms} ms.")
        else:
            self._fail(
                f"the cluster did not confirm the announcement: {response.to_json().get('unsafe') or 'no response'}"
            )

    def _bring_back(self) -> None:
        if self._plan.how is AbsenceKind.KILLED:
            self._node.start()
            self._is_now("running")
            return
        self._node.thaw()
        if self._holder:
            self._holder.thaw()
        self._is_now("running")
        if self._change_id is not None:
            self._end(self._change_id)

    def _end(self, change_id: int) -> None:
        try:
            self._node.api.send("DELETE", f"/v1/inactive/{change_id}", {"outcome": "done"})
        except CommandError as failed:
            if failed.kind != "not-found":  # not-found: the change has already timed out
                raise

    def _is_now(self, word: str) -> None:
        self._view.processes[self._plan.node_id] = word
        returned = "has been restarted" if self._plan.how is AbsenceKind.KILLED else "has resumed (SIGCONT)"
        done = {"frozen": "is frozen now (SIGSTOP)", "killed": "has been killed", "running": returned}[word]
        self._view.narrate(f"Node {self._plan.node_id} {done}.")

    def _wait_for_recovery(self, since_s: float) -> None:
        """Wait until all nodes see each other as normal and agree on a master."""
        try:
            self._cluster.wait(
                "every node is normal again", lambda: normal_master(self._poller, since_s) > 0, TIMEOUT_S
            )
            self._recovered = True
        except TimeoutError as error:
            self._fail(str(error))

    def _finished_writes(self, began_s: float, ended_s: float) -> list[DemoWrite]:
        """Wait until every write scheduled in the interval has an outcome, and return those writes."""
        writes = self._load.created(began_s, ended_s)
        while any(write.outcome is None for write in writes):
            time.sleep(POLL_INTERVAL_S)
        return writes

    # --- results -----------------------------------------------------------------------

    def _events(self) -> dict[int, list[Event]]:
        """Return each node's events since the step began. A killed node is left out."""
        node_ids = self._others if self._plan.how is AbsenceKind.KILLED else list(self._cluster.nodes)
        return {node_id: self._events_of(node_id, self._marks[node_id] + 1) for node_id in node_ids}

    def _events_of(self, node_id: int, first: int) -> list[Event]:
        return list(map(as_event, self._cluster[node_id].api.events({"from": first, "follow": 0})))

    def _fail(self, failure: str) -> None:
        self._broken.append(f"({self._plan.letter}) {failure}")

    def _catch_up_ms(self, events: dict[int, list[Event]], took_s: float, back_unix_s: float) -> int | None:
        """Return the milliseconds from the node's return until all other nodes saw it as normal, or None if they never
        did.
        """
        if not self._recovered:
            return None
        seen_s = [_normal_at_s(events[node_id], self._plan.node_id, back_unix_s) for node_id in self._others]
        # Without a quorum the absence was never committed, so there is no node_normal event. Use took_s then.
        return _ms(max(took_s if time_s is None else time_s - back_unix_s for time_s in seen_s))

    def _narrate_result(self, result: StepCost) -> None:
        failed, unknown = (count or "none" for count in (result.failed, result.unknown))
        again = f"; {result.repeated} got no response and were retried on another node" if result.repeated else ""
        self._view.narrate(f"Meanwhile the others committed {result.commits} writes. {_return(result)}")
        self._view.narrate(
            f"Longest gap between commits: {result.longest_gap_ms} ms; {failed} failed, {unknown} unknown{again}."
        )
        if result.lock_kept:
            self._view.narrate("The client kept its lock.", "green")
        if result.lock_lost_reason:
            self._view.narrate(f"The lock was lost: {result.lock_lost_reason}.", "yellow")
        if result.changes:
            self._view.narrate(f"Node {result.master_before} was master, {_joined(result.changes)}.")
        if result.handback_ms is not None:
            self._view.narrate(f"The handback came {result.handback_ms} ms after all nodes were normal.")
        if result.handback_postponed:
            self._view.narrate(postponed_text(result.handback_postponed), "yellow")
        for failure in result.broken:
            self._view.narrate(f"FAILED: {failure}", "red")


def violated_guarantees(
    plan: DemoStep,
    writes: Iterable[DemoWrite],
    events: Mapping[int, Sequence[Event]],
    followed: Mapping[int, int] | None = None,
) -> list[str]:
    """Describe each guarantee that an announced absence violated.

    :param writes: the writes scheduled between the announcement and the recovery.
    :param events: each node's events in that period, by node id.
    :param followed: each node's master before that period, by node id. The default is node 1.
    """
    bad = [write for write in writes if write.outcome is not WriteOutcome.COMMITTED or write.retries]
    found = shortened([f"write of {write.key} through node {write.home}: {write.reason}" for write in bad])
    for node_id, node_events in events.items():
        failed = [event for event in node_events if event["kind"] == "node_failed"]
        found += [f"node {node_id} marked node {event['node_id']} as failed: {event['reason']}" for event in failed]
    for node_id in sorted(events.keys() - {plan.node_id}):
        before, masters = (followed or {}).get(node_id, 1), _masters(events[node_id])
        # A handback goes to a lower id, and may come at any time after an earlier step has postponed it.
        others = [old for old, new in itertools.pairwise((before, *masters)) if new >= old]
        must_leave = before == plan.node_id
        if others not in ([], [plan.node_id]) or must_leave and not masters:
            expected = "one handover, and then only handbacks" if must_leave else "no change of master but a handback"
            found.append(f"expected {expected}, but node {node_id} saw {list(masters) or 'none'}")
    return found


def _return(result: StepCost) -> str:
    if result.catch_up_ms is None:
        return f"Node {result.node_id} is not normal yet."
    returned = "its restart" if result.how is AbsenceKind.KILLED else "it resumed"
    return f"Node {result.node_id} was normal {result.catch_up_ms} ms after {returned}."


def _joined(masters: Iterable[int]) -> str:
    return ", ".join(f"then node {master}" for master in masters)


def _normal_at_s(events: Iterable[Event], node_id: int, since_s: float) -> float | None:
    """Return the wall-clock time of the first ``node_normal`` event for ``node_id`` after ``since_s``, if any."""
    for event in events:
        if event["kind"] == "node_normal" and event["node_id"] == node_id and event["time_s"] > since_s:
            return float(event["time_s"])
    return None


def _newest(events: Iterable[Event]) -> int:
    return max((event["id"] for event in events), default=0)


def _masters(events: Iterable[Event]) -> tuple[int, ...]:
    return tuple(event["master"] for event in events if event["kind"] == "master_changed")


def _count(writes: Iterable[DemoWrite], outcome: WriteOutcome) -> int:
    return sum(write.outcome is outcome for write in writes)


def _ms(time_s: float) -> int:
    return round(time_s * 1000)
