"""Invariant 49 in runs with lasting faults: automatic handovers prefer healthy members, and do not flap.

Health is judged by the injected faults, never by the nodes' reports. Elections and operators' moves are exempt.
"""

from collections.abc import Collection, Sequence
from math import inf

import attrs

from tests.simulation.checks.starvation import PROBATION_S_FIRST
from tests.simulation.machines.impairments import MachineFaults, Machines
from txvbcast.core.base.effects import Effect, Persist, Send
from txvbcast.core.base.inputs import Input, Received
from txvbcast.core.terms.master_term import MasterTerm
from txvbcast.core.terms.term_state import HandoverPlan
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Claim, Handoff, HandoverWhy, Standing

#: A fault is reported after this long, and forgotten this long after its end.
REPORTED_AFTER_S, FORGOTTEN_AFTER_S = 7.0, 13.0
#: An idle disk shows nothing, so either also takes this many writes, which are this far apart.
WRITES_MIN, WRITE_GAP_S = 12, 0.3
#: The range of the stops and syncs that a node must report. Longer ones are pauses and stalls.
SLOW_S_MIN, SLOW_S_MAX = 0.08, 1.0
#: Such stops must be this many times as long as the time between them.
STOPPED_RATIO_MIN = 3
#: A new master has received the members' reports after this many heartbeat timeouts.
INFORMED_TIMEOUTS = 5


@attrs.define
class _Condition:
    """A machine's faults since their latest change, which is at ``-inf`` if it has never had any."""

    faults: MachineFaults
    since_s: float
    writes: int = 0
    written_s: float = -inf


class SuccessorCheck(SimObserver):
    """Judges each automatic handover when the master chooses its successor.

    :param scarce_nodes: the machines with scarce resources, which count as neither healthy nor faulty.
    """

    def __init__(self, machines: Machines, scarce_nodes: Collection[int] = ()) -> None:
        self._machines = machines
        self._scarce_nodes = scarce_nodes
        self._conditions = {k: _Condition(faults, -inf) for k, faults in machines.faults.items()}
        self._began_s: dict[int, float] = {}  # by epoch
        self._judged: dict[int, tuple[HandoverPlan, int]] = {}
        self._offered: set[int] = set()  # the epochs that a starved master has handed over
        self._relieved_s: dict[int, float] = {}  # when the successor received each of them
        self._candidates: set[int] = set()  # the members that have claimed an epoch, or were chosen as successors
        self._has_dropped_connections = False

    def on_fault(self, what: str) -> None:
        self._has_dropped_connections |= what.startswith("connections_dropped")

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        now_s, condition = self.world.clock.seconds(), self._condition(node.node_id)
        if now_s >= condition.written_s + WRITE_GAP_S and any(isinstance(each, Persist) for each in effects):
            condition.writes, condition.written_s = condition.writes + 1, now_s
        if isinstance(event, Received) and isinstance(event.message, Handoff) and event.message.epoch in self._offered:
            self._relieved_s.setdefault(event.message.epoch, now_s)
        if any(type(each) is Send and type(each.message) is Claim for each in effects):
            self._candidates.add(node.node_id)
        term = node.driver.replica.term
        if term is None:
            return
        self._began_s.setdefault(term.epoch, now_s)
        plan = term.plan
        if plan is None or plan.why is HandoverWhy.OPERATOR:
            return
        if self._judged.get(node.node_id) != (plan, plan.to):
            self._judged[node.node_id] = plan, plan.to
            self._check_choice(node, term, plan)
            self._check_flapping(node, term, plan)
            self._candidates.add(plan.to)
        if plan.why is HandoverWhy.STARVED and term.successor:
            self._offered.add(node.driver.view.promised)

    def _condition(self, node_id: int) -> _Condition:
        faults = self._machines.faults[node_id]
        if self._conditions[node_id].faults is not faults:
            self._conditions[node_id] = _Condition(faults, self.world.clock.seconds())
        return self._conditions[node_id]

    def _check_choice(self, node: SimNode, term: MasterTerm, plan: HandoverPlan) -> None:
        me, replica, config = node.node_id, node.driver.replica, node.driver.config
        informed_s = self._began_s[term.epoch] + INFORMED_TIMEOUTS * config.heartbeat.timeout_s
        if not (fault := self._reportable_fault(plan.to)):
            return
        is_uninformed = self.world.clock.seconds() < informed_s
        is_skipped = is_uninformed or bool(self._machines.cut_nodes())
        self.world.count_check("unhealthy successor", is_skipped)
        if is_skipped:
            return
        if plan.why is HandoverWhy.HANDBACK:  # the master could stay, unless it is slow too or the delay is configured
            others = [] if config.master.has_handback_delay else [me]
        else:
            others = [k for k in replica.context.others if self._could_take_over(node, k)]
        for node_id in others:
            standings = {replica.journal.table[node_id].standing, replica.peers[node_id].core.standing}
            if standings == {Standing.NORMAL} and self._is_healthy(node_id):
                raise self._violation(me, plan, f"that node has {fault}, and node {node_id} is healthy")

    def _could_take_over(self, master: SimNode, node_id: int) -> bool:
        """Return whether a member is a voter that can lead. The master's doubts count only if a fault explains them."""
        replica = master.driver.replica
        if node_id in self.world.witnesses or not replica.journal.table[node_id].voter:
            return False
        if node_id in self._candidates and node_id in replica.health.failed.passed_over:
            return False
        is_impaired = self._condition(master.node_id).since_s > -inf or master.node_id in self._scarce_nodes
        return not (is_impaired or self._has_dropped_connections) or replica.election.can_take_over(node_id)

    def _reportable_fault(self, node_id: int) -> str:
        """Describe a fault of a machine that the master must know of by now, or return an empty string."""
        condition = self._condition(node_id)
        faults, stalls = condition.faults, condition.faults.cpu_stalls
        if not faults.is_connected or self.world.clock.seconds() < condition.since_s + REPORTED_AFTER_S:
            return ""
        if SLOW_S_MIN <= stalls.stop_s <= SLOW_S_MAX and stalls.stop_s >= STOPPED_RATIO_MIN * stalls.run_s:
            return "too little CPU"
        # A node cannot tell its own stops from a slow disk or link.
        if stalls.stop_s or self._scarce_nodes or condition.writes < WRITES_MIN:
            return ""
        if SLOW_S_MIN <= faults.sync_s <= SLOW_S_MAX:
            return "a slow disk"
        is_distant = 4 * faults.delay_s >= max(self.world.config.heartbeat.timeout_s, 4 * SLOW_S_MIN)
        others = self._conditions.keys() - {node_id}
        return "slow links" if is_distant and all(self._condition(k).since_s == -inf for k in others) else ""

    def _is_healthy(self, node_id: int) -> bool:
        condition = self._condition(node_id)
        is_forgotten = self.world.clock.seconds() >= condition.since_s + FORGOTTEN_AFTER_S
        has_recovered = condition.since_s == -inf or (is_forgotten and condition.writes >= WRITES_MIN)
        return has_recovered and not condition.faults.active() and node_id not in self._scarce_nodes

    def _check_flapping(self, node: SimNode, term: MasterTerm, plan: HandoverPlan) -> None:
        """Reject an optional handover by the successor of a starved master, unless a new fault explains it."""
        if plan.why not in (HandoverWhy.HANDBACK, HandoverWhy.STARVED) or term.epoch not in self._relieved_s:
            return
        changed_s = max(self._condition(k).since_s for k in self._conditions)
        calm_s = changed_s - self._relieved_s[term.epoch]
        if plan.why is HandoverWhy.HANDBACK or calm_s < PROBATION_S_FIRST - REPORTED_AFTER_S:
            raise self._violation(node.node_id, plan, "it took over from a starved master, and no new fault has begun")

    def _violation(self, master: int, plan: HandoverPlan, problem: str) -> Violation:
        return Violation(
            f"invariant 49: node {master} hands over to node {plan.to} ({plan.why.value}), although {problem}; "
            f"{self._machines.describe()}"
        )
