"""Breadth-first search of all reachable states of a small cluster.

A global state is a tuple of small integers: each node's local state, the set of packets sent, the history variables and
the number of times that each kind of event may still occur (its budget). A step looks up the event's effect on one
node, so the replica runs only once per pair of local state and event.

The network is as hostile as the protocol allows. A packet may arrive at any time after it was sent, any number of
times, in any order, or never. Packets therefore form a growing set, and loss needs no separate event, since any packet
can be delayed forever.
"""

import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import attrs

from tests.simulation.explore.invariants import InvariantChecker, Past
from tests.simulation.explore.nodes import Event, Local, Locals, Packet, StepOutcome, another_disk
from tests.simulation.explore.scopes import BUDGETS, Scope
from txvbcast.core.base import epochs
from txvbcast.core.base.states import MastershipRole, OwnState
from txvbcast.sim.base.violations import Violation
from txvbcast.wire.messages import Heartbeat, HeartbeatReply

#: One step of the search: ("deliver", packet number) or (event name, node ID, arguments).
Action = tuple[str | int, ...]

#: A global state: the indices of each node's local state, of the set of packets in transit and of the history
#: variables, followed by the remaining event budgets packed into one integer.
State = tuple[int, ...]

_BITS = 4
_SHIFTS = {name: position * _BITS for position, name in enumerate(BUDGETS)}
_MASK = (1 << _BITS) - 1
#: Number of states to expand between checks of the search limits.
_CHECK_LIMITS_EVERY = 256
#: Maximum number of timeouts that a node needs before it requests votes: one to step down as master, one to abandon a
#: pre-vote round, and one to start a new round.
_PATIENCE_MAX = 3
#: Maximum number of actions for bringing up the cluster before the search. It normally takes a few dozen.
_SETTLE_MAX = 2000


@attrs.frozen
class Option:
    """An action that the search may try in a node's current state, if the action's budget allows it.

    :ivar shift: the bit offset of the action's remaining count (its budget) in the global state, or None if the action
        is unlimited.
    :ivar left: the exact remaining budget that the action requires, or 0 if any remaining budget will do.
    """

    action: Action
    event: Event
    shift: int | None = None
    left: int = 0


@attrs.frozen
class SearchEvent:
    """One event on one node. ``packet`` is set if the event is a delivery."""

    node_id: int
    event: Event
    packet: Packet | None = None


@attrs.frozen
class Counterexample:
    """The shortest trace from an unstarted cluster to a violation.

    :ivar what: the message of the violation.
    :ivar settling: the events that brought the cluster up before the search began.
    :ivar steps: the events of each subsequent search step.
    """

    scope: Scope
    what: str
    settling: tuple[SearchEvent, ...]
    steps: tuple[tuple[SearchEvent, ...], ...]


@attrs.frozen
class SearchResult:
    """The result of a search.

    :ivar states: the number of distinct global states.
    :ivar runs: the number of times that a replica was executed.
    :ivar stopped: the reason why the search ended early, or an empty string.
    """

    scope: Scope
    states: int
    transitions: int
    depth: int
    local_states: int
    packets: int
    runs: int
    seconds: float
    stopped: str
    counterexample: Counterexample | None = None

    @property
    def exhausted(self) -> bool:
        """Whether every state of the scope was visited."""
        return not self.stopped and self.counterexample is None


#: The index of the empty set of packets.
NO_PACKETS = 0


class MessageSets:
    """Interned sets of packets in transit, each identified by an index. ``inboxes`` splits each set by receiver."""

    def __init__(self, locals_: Locals, node_ids: tuple[int, ...]) -> None:
        self.inboxes: list[tuple[int, ...]] = []
        self.contents: list[tuple[int, ...]] = []
        self.inbox_packets: list[tuple[int, ...]] = []
        self._locals = locals_
        self._node_ids = node_ids
        self._numbers: dict[tuple[int, ...], int] = {}
        self._inbox_numbers: dict[tuple[int, ...], int] = {}
        self._sums: dict[tuple[int, tuple[int, ...]], int] = {}
        self._without: dict[tuple[int, int], int] = {}
        self.number(())

    def number(self, packets: tuple[int, ...]) -> int:
        """Return the index that identifies a set of packets, given as a sorted tuple of packet indices."""
        number = self._numbers.get(packets)
        if number is None:
            number = self._numbers[packets] = len(self.contents)
            self.contents.append(packets)
            self.inboxes.append(tuple(self._inbox(packets, node_id) for node_id in self._node_ids))
        return number

    def _inbox(self, packets: tuple[int, ...], node_id: int) -> int:
        mine = tuple(number for number in packets if self._locals.packets[number].to == node_id)
        number = self._inbox_numbers.get(mine)
        if number is None:
            number = self._inbox_numbers[mine] = len(self.inbox_packets)
            self.inbox_packets.append(mine)
        return number

    def plus(self, message_set: int, sends: tuple[int, ...]) -> int:
        """Return the index of the packet set ``message_set`` with ``sends`` added.

        Only the latest heartbeat and heartbeat reply are kept for each pair of nodes.
        """
        key = (message_set, sends)
        number = self._sums.get(key)
        if number is None:
            packets = set(self.contents[message_set])
            for sent in sends:
                packets -= self._superseded(packets, self._locals.packets[sent])
                packets.add(sent)
            number = self._sums[key] = self.number(tuple(sorted(packets)))
        return number

    def _superseded(self, packets: set[int], sent: Packet) -> set[int]:
        kind = type(sent.message)
        if kind not in (Heartbeat, HeartbeatReply):
            return set()
        known = self._locals.packets
        return {
            number
            for number in packets
            if (known[number].sender, known[number].to) == (sent.sender, sent.to)
            and type(known[number].message) is kind
        }

    def without(self, message_set: int, node_id: int) -> int:
        """Return the index of the packet set ``message_set`` without the packets addressed to a node."""
        key = (message_set, node_id)
        number = self._without.get(key)
        if number is None:
            kept = tuple(each for each in self.contents[message_set] if self._locals.packets[each].to != node_id)
            number = self._without[key] = self.number(kept)
        return number


class Search:
    """A breadth-first search of all states that one small cluster configuration (a scope) can reach.

    :param progress: called periodically with the number of states, the depth, and the number of states to expand.
    """

    def __init__(self, scope: Scope, progress: Callable[[int, int, int], None] = lambda *_: None) -> None:
        self.scope = scope
        self.locals = Locals(scope)
        self.checker = InvariantChecker(scope)
        self.pasts: list[Past] = []
        self._recording: list[SearchEvent] | None = None
        self.message_sets = MessageSets(self.locals, scope.node_ids)
        self.actions: list[Action] = []
        self.transitions = 0
        self._past_numbers: dict[Past, int] = {}
        self._pasts_after: dict[tuple[int, int, StepOutcome], int] = {}
        self._applied: dict[tuple[int, ...], State] = {}
        self._progress = progress
        self._count = scope.nodes
        self._parents, self._causes = array("L", [0]), array("L", [0])
        self._action_numbers: dict[Action, int] = {}
        self._options: dict[int, tuple[Option, ...]] = {}
        self._deliveries: dict[tuple[int, int], tuple[tuple[int, StepOutcome], ...]] = {}
        self._past(Past())

    # --- initial state -------------------------------------------------------------------------

    def settle(self) -> State:
        """Return the search's initial state: start every node, and deliver messages in order until all are normal.

        The scope's initial absences then begin.

        :raises Violation: if an invariant is violated or the cluster does not settle.
        """
        self.locals.begin(settled=False)
        budgets = sum(self.scope.budgets.get(name, 0) << shift for name, shift in _SHIFTS.items())
        nodes = [self.locals.down(node_id) for node_id in self.scope.node_ids]
        state: State = (*nodes, NO_PACKETS, 0, budgets)
        for node_id in self.scope.first_ids:
            state = self.apply(state, ("restart", node_id))
        delivered: set[int] = set()
        state = self._repeat(state, lambda now: self._settling_action(now, delivered))
        for node_id in self.scope.absent:
            state = self.apply(state, ("leave", node_id, 0))
            state = self._repeat(state, lambda now: self._pending_action(now, delivered))
        self.locals.begin(settled=True)
        self.locals.settled_disks = {local.node_id: local.durable for local in self.nodes(state)}
        return (*state[: self._count], NO_PACKETS, state[-2], state[-1])

    def _repeat(self, state: State, next_action: Callable[[State], Action | None]) -> State:
        for _ in range(_SETTLE_MAX):
            action = next_action(state)
            if action is None:
                return state
            state = self.apply(state, action)
        raise Violation("the cluster did not settle before the search began")

    def _pending_action(self, state: State, delivered: set[int]) -> Action | None:
        for number in state[: self._count]:
            local = self.locals.states[number]
            if local.pending:
                return ("sync", local.node_id)
        for packet in self.message_sets.contents[state[self._count]]:
            if packet not in delivered:
                delivered.add(packet)
                return ("deliver", packet)
        return None

    def _settling_action(self, state: State, delivered: set[int]) -> Action | None:
        if action := self._pending_action(state, delivered):
            return action
        facts = [self.locals.states[state[node_id - 1]].facts for node_id in self.scope.first_ids]
        tails = {(len(each.log), each.applied, each.committed) for each in facts if each is not None}
        if all(each is not None and each.state is OwnState.NORMAL for each in facts) and len(tails) == 1:
            return None
        masters = [each for each, found in zip(self.scope.first_ids, facts, strict=True) if found and found.term]
        return ("beat", masters[0]) if masters else ("silence", 1, *self.scope.first_ids[1:])

    # --- actions -------------------------------------------------------------------------------

    def apply(self, state: State, action: Action) -> State:
        """Return the state that results from an action, without using up the action's budget.

        :raises Violation: if an invariant is violated afterwards.
        """
        if action[0] == "deliver":
            packet = int(action[1])
            return self._apply_event(state, self.locals.packets[packet].to, packet)
        if action[0] == "claim":
            return self._claim(state, int(action[1]))
        if action[0] == "disk":
            return self._change_disk(state, int(action[1]), str(action[2]))
        return self._act(state, int(action[1]), (action[0], *action[2:]))

    def _claim(self, state: State, node_id: int) -> State:
        """Make a node start an election.

        The heartbeat timeout expires on that node, and on enough other nodes for its pre-vote to succeed.
        """
        before, recorded = state, len(self._recording or ())
        claimed = self._claimed(state, node_id)
        others = tuple(peer for peer in self.scope.node_ids if peer != node_id)
        for timed_out in (*others, *[node_id] * _PATIENCE_MAX):
            facts = self.locals.states[state[timed_out - 1]].facts
            if facts is not None and not (
                timed_out != node_id and (facts.term or facts.role is MastershipRole.PROBING)
            ):
                silent = (peer for peer in self.scope.node_ids if peer != timed_out)
                state = self._act(state, timed_out, ("silence", *silent))
            if self._claimed(state, node_id) != claimed:
                return state
        if self._recording is not None:
            del self._recording[recorded:]
        return before

    def _claimed(self, state: State, node_id: int) -> int:
        """Return the epoch in which a node has voted for itself, or 0 if its latest vote was for another node."""
        facts = self.locals.states[state[node_id - 1]].facts
        if facts is None or epochs.master_of(facts.promised) != node_id:
            return 0
        return facts.promised

    def _search_event(self, node_id: int, event: Event | int) -> SearchEvent:
        if isinstance(event, int):
            return SearchEvent(node_id, ("receives",), self.locals.packets[event])
        return SearchEvent(node_id, event)

    def _act(self, state: State, node_id: int, event: Event) -> State:
        """Apply an event to a node, and close or open its links if it crashes or restarts."""
        state = self._apply_event(state, node_id, event)
        if event[0] not in ("crash", "restart"):
            return state
        running = [local.node_id for local in self.nodes(state) if local.state is not None and local.node_id != node_id]
        if event[0] == "crash":
            state = (*state[: self._count], self.message_sets.without(state[self._count], node_id), *state[-2:])
            for peer in running:
                state = self._apply_event(state, peer, ("down", node_id))
        else:
            for peer in running:
                state = self._connect(state, node_id, peer)
        return state

    def _connect(self, state: State, one: int, other: int) -> State:
        for node_id, peer in ((one, other), (other, one)):
            facts = self.locals.states[state[peer - 1]].facts
            assert facts is not None
            state = self._apply_event(state, node_id, ("up", peer, facts.identity))
        return state

    def _change_disk(self, state: State, node_id: int, how: str) -> State:
        """Replace the disk of a node that is down, provided that another registered disk has every applied entry."""
        log = tuple(entry for entry, _ in self.pasts[state[-2]].log)
        others = [
            local
            for local in self.nodes(state)
            if local.node_id != node_id and local.durable.is_self_registered(local.node_id)
        ]
        if not any(local.durable.entries[: len(log)] == log for local in others):
            return state
        past, disk = self.pasts[state[-2]], self.locals.states[state[node_id - 1]].durable
        number = (state[-1] >> _SHIFTS["disks"]) & _MASK  # the remaining budget makes the disk ID unique
        another = another_disk(node_id, how, number, self.locals.settled_disks[node_id], past.lost)
        if another is None:
            return state
        state = (*state[:-2], self._past(attrs.evolve(past, lost=(*past.lost, (node_id, disk)))), state[-1])
        return self._apply_event(state, node_id, ("disk", how, number, another))

    def _apply_event(self, state: State, node_id: int, event: Event | int) -> State:
        """Apply an event to a node, followed by the immediate deliveries and link resets that it causes."""
        before = state[node_id - 1]
        if self._recording is not None:
            self._recording.append(self._search_event(node_id, event))
        outcome = self.locals.outcome(before, event)
        nodes = (*state[: node_id - 1], outcome.to, *state[node_id : self._count])
        past = state[-2]
        if outcome.notable:
            past = self._check_invariants(past, nodes, before, outcome)
        message_set = self.message_sets.plus(state[self._count], outcome.sends) if outcome.sends else state[self._count]
        state = (*nodes, message_set, past, state[-1])
        for packet in outcome.prompt:
            to = self.locals.packets[packet].to
            if self.locals.states[state[to - 1]].state is not None:
                state = self._apply_event(state, to, packet)
        if outcome.resets:
            for local in self.nodes(state):
                if local.node_id != node_id and local.state is not None:
                    state = self._apply_event(state, node_id, ("down", local.node_id))
                    state = self._apply_event(state, local.node_id, ("down", node_id))
                    state = self._connect(state, node_id, local.node_id)
        return state

    def _check_invariants(self, past: int, nodes: Sequence[int], before: int, outcome: StepOutcome) -> int:
        """Check the invariants after a step, and return the index of the updated history variables (:class:`Past`)."""
        if outcome.error:
            raise Violation(f"a node stopped with an error: {outcome.error}")
        states = self.locals.states
        was, now = states[before], states[outcome.to]
        key = (past, before, outcome)
        after = self._pasts_after.get(key)
        if after is None:
            after = self._pasts_after[key] = self._past(self.checker.alone(self.pasts[past], was, now, outcome.notes))
        self.checker.together(self.pasts[after], was, now, outcome.notes, [states[number] for number in nodes])
        return after

    def _past(self, past: Past) -> int:
        number = self._past_numbers.get(past)
        if number is None:
            number = self._past_numbers[past] = len(self.pasts)
            self.pasts.append(past)
        return number

    def nodes(self, state: State) -> list[Local]:
        """Return every node's local state, in order of node ID."""
        return [self.locals.states[number] for number in state[: self._count]]

    def in_progress(self, state: State) -> set[Packet]:
        """Return the packets that may still arrive."""
        return {self.locals.packets[number] for number in self.message_sets.contents[state[self._count]]}

    def _options_of(self, number: int) -> tuple[Option, ...]:
        options = self._options.get(number)
        if options is None:
            options = self._options[number] = tuple(self._choices(self.locals.states[number]))
        return options

    def _choices(self, local: Local) -> Iterator[Option]:
        me, scope, facts = local.node_id, self.scope, local.facts
        if facts is None:
            yield Option(("restart", me), ("restart",))
            for how in scope.disks if me in scope.crashing else ():
                yield Option(("disk", me, how), ("disk",), _SHIFTS["disks"])
            return
        if local.pending:
            yield Option(("sync", me), ("sync",))
        for number, submission in enumerate(scope.submissions, 1):
            if submission.node_id == me:
                left = len(scope.submissions) - number + 1
                yield Option(("submit", me, number), ("submit", number), _SHIFTS["submits"], left)
        if me in scope.claiming and facts.role is not MastershipRole.CLAIMING:
            yield Option(("claim", me), ("claim",), _SHIFTS["claims"])
        if me in scope.silent:
            others = tuple(peer for peer in scope.node_ids if peer != me)
            for silent in (others, *((peer,) for peer in others if facts.term and len(others) > 1)):
                yield Option(("silence", me, *silent), ("silence", *silent), _SHIFTS["silences"])
        if facts.term:
            yield Option(("beat", me), ("beat",), _SHIFTS["beats"])
            for to in scope.moves_to:
                if to != me and facts.opened:
                    yield Option(("move", me, to), ("move", to), _SHIFTS["moves"])
            for what, members in (("add", scope.added), ("remove", scope.removed)):
                for member in members:
                    yield Option(("change", me, what, member), ("change", what, member), _SHIFTS["changes"])
        yield from self._absences(local)

    def _absences(self, local: Local) -> Iterator[Option]:
        me, scope, facts = local.node_id, self.scope, local.facts
        assert facts is not None
        if me in scope.crashing:
            for keeps in (0, 1) if local.pending else (0,):
                yield Option(("crash", me, keeps), ("crash", keeps), _SHIFTS["crashes"])
        if me in scope.frozen:
            yield Option(("wake", me), ("wake",), _SHIFTS["freezes"])
        if me in scope.leaving and not facts.changes and facts.state is OwnState.NORMAL:
            yield Option(("leave", me, 0), ("leave", 0), _SHIFTS["leaves"])
        for change_id in facts.changes:
            yield Option(("end", me, change_id), ("end", change_id), _SHIFTS["ends"])

    def _deliveries_of(self, number: int, inbox: int) -> tuple[tuple[int, StepOutcome], ...]:
        """Return the possible deliveries from a node's inbox, as (action index, outcome) pairs.

        Packets that would have no effect are left out.
        """
        key = (number, inbox)
        found = self._deliveries.get(key)
        if found is None and self.locals.states[number].state is None:
            found = self._deliveries[key] = ()
        if found is None:
            outcomes = (
                (packet, self.locals.outcome(number, packet)) for packet in self.message_sets.inbox_packets[inbox]
            )
            found = self._deliveries[key] = tuple(
                (self._action_number(("deliver", packet)), outcome)
                for packet, outcome in outcomes
                if outcome.to != number or outcome.sends or outcome.complex
            )
        return found

    def _action_number(self, action: Action) -> int:
        number = self._action_numbers.get(action)
        if number is None:
            number = self._action_numbers[action] = len(self.actions)
            self.actions.append(action)
        return number

    # --- the search ----------------------------------------------------------------------------

    def run(self, states_max: int, seconds_max: float) -> SearchResult:
        """Search until all states are visited, a limit is reached, or an invariant is violated."""
        began_s = time.monotonic()
        seen: set[State] = set()
        depth, stopped = 0, ""
        counterexample = None
        try:
            frontier = [(0, self.settle())]
            seen.add(frontier[0][1])
            while frontier and not stopped:
                frontier, stopped = self._expand(frontier, seen, depth, states_max, began_s + seconds_max)
                depth += 1
        except Violation as violation:
            counterexample = self._counterexample((), str(violation))
        except _Found as found:
            actions = (*self._path(found.index), found.action)
            counterexample = self._counterexample(actions, str(found.violation))
        return SearchResult(
            scope=self.scope,
            states=len(seen),
            transitions=self.transitions,
            depth=depth,
            local_states=len(self.locals.states),
            packets=len(self.locals.packets),
            runs=self.locals.steps,
            seconds=time.monotonic() - began_s,
            stopped="an invariant was violated" if counterexample else stopped,
            counterexample=counterexample,
        )

    def _expand(
        self, frontier: Sequence[tuple[int, State]], seen: set[State], depth: int, states_max: int, until_s: float
    ) -> tuple[list[tuple[int, State]], str]:
        """Expand one level of the search. Return the newly found states, and the reason to stop or an empty string."""
        following: list[tuple[int, State]] = []
        parents, causes = self._parents, self._causes
        for done, (index, state) in enumerate(frontier):
            if not done % _CHECK_LIMITS_EVERY:
                self._progress(len(seen), depth, len(frontier) - done + len(following))
                stopped = _why_stop(len(seen), states_max, until_s)
                if stopped:
                    return following, stopped
            for cause, new in self._successors(index, state):
                self.transitions += 1
                if new not in seen:
                    seen.add(new)
                    following.append((len(parents), new))
                    parents.append(index)
                    causes.append(cause)
        return following, ""

    def _path(self, index: int) -> tuple[Action, ...]:
        """Return the actions that lead from the initial state to the ``index``-th state that the search discovered."""
        path: list[Action] = []
        while index:
            path.append(self.actions[self._causes[index]])
            index = self._parents[index]
        return tuple(reversed(path))

    def _counterexample(self, actions: Sequence[Action], what: str) -> Counterexample:
        """Repeat the actions that led to a violation, recording the events on each node."""
        state, settling = self.record(self.settle)
        steps: list[tuple[SearchEvent, ...]] = []
        for action in actions:
            assert state is not None, "the recorded path failed before its last action"
            state, step = self.record(partial(self.apply, state, action))
            steps.append(step)
        return Counterexample(self.scope, what, settling, tuple(steps))

    def record(self, go: Callable[[], State]) -> tuple[State | None, tuple[SearchEvent, ...]]:
        """Call ``go`` and return the resulting state and the events. The state is None after a violation."""
        recorded: list[SearchEvent] = []
        self._recording = recorded
        try:
            return go(), tuple(recorded)
        except Violation:
            return None, tuple(recorded)
        finally:
            self._recording = None

    def successors(self, state: State) -> Iterator[tuple[Action, State]]:
        """Yield every possible action in a state, with the resulting state."""
        for cause, after in self._successors(0, state):
            yield self.actions[cause], after

    def _successors(self, index: int, state: State) -> Iterator[tuple[int, State]]:
        """Yield (action index, next state) for every possible action.

        ``index`` is the state's position in discovery order.
        """
        count = self._count
        message_set, past, budgets = state[count:]
        inboxes = self.message_sets.inboxes[message_set]
        for position in range(count):
            number = state[position]
            for cause, outcome in self._deliveries_of(number, inboxes[position]):
                if outcome.complex:
                    yield cause, self._apply_memoized(cause, index, state)
                    continue
                sent = self.message_sets.plus(message_set, outcome.sends) if outcome.sends else message_set
                yield cause, (*state[:position], outcome.to, *state[position + 1 : count], sent, past, budgets)
            for option in self._options_of(number):
                shift = option.shift
                if shift is None:
                    left = 1
                else:
                    left = (budgets >> shift) & _MASK
                    if not left or (option.left and option.left != left):
                        continue
                cause = self._action_number(option.action)
                after = self._apply_memoized(cause, index, state)
                if after == state:
                    continue  # a claim that had no effect
                if shift is not None:
                    after = (*after[:-1], after[-1] - (1 << shift))
                yield cause, after

    def _apply_memoized(self, cause: int, index: int, state: State) -> State:
        """Return the state after an action.

        The action's effect is memoized, as it does not depend on packets in transit.
        """
        count, action = self._count, self.actions[cause]
        key = (cause, *state[:count], *state[-2:])
        alone = self._applied.get(key)
        if alone is None:
            try:
                alone = self._applied[key] = self.apply((*state[:count], NO_PACKETS, *state[-2:]), action)
            except Violation as violation:
                raise _Found(index, action, violation) from violation
        message_set = state[count]
        if action[0] == "crash":
            message_set = self.message_sets.without(message_set, int(action[1]))
        if alone[count] != NO_PACKETS:
            message_set = self.message_sets.plus(message_set, self.message_sets.contents[alone[count]])
        return (*alone[:count], message_set, *alone[-2:])


class _Found(Exception):
    """Raised inside the search when an action causes a violation."""

    def __init__(self, index: int, action: Action, violation: Violation) -> None:
        super().__init__(str(violation))
        self.index = index
        self.action = action
        self.violation = violation


def _why_stop(states: int, states_max: int, until_s: float) -> str:
    if states >= states_max:
        return f"{states_max} states were visited"
    if time.monotonic() >= until_s:
        return "the time limit was reached"
    return ""
