"""Check whether a history of register operations is linearizable.

This is the search of Wing and Gong (Testing and verifying concurrent objects, 1993) with the memoization of Lowe
(Testing for linearizability, 2017). Each key is a separate register and is searched separately, since a history is
linearizable exactly if each key's history is (Herlihy and Wing's locality property). The functions are pure. Times may
be in any unit, but must come from one clock.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from enum import Enum
from typing import Final, Union

import attrs

#: The value of a register. None means that the key does not exist.
Value = Union[bytes, None]

#: The return time of an operation without a response, which may take effect at any later time or never.
NEVER: Final = math.inf

#: Default limit on the search steps for all keys of a history together.
STEPS_MAX: Final = 5_000_000


@attrs.frozen
class RegisterRead:
    """A read of a register. ``heard`` is the value that it returned."""

    heard: Value


@attrs.frozen
class RegisterWrite:
    """A write to a register. A value of None deletes the key."""

    value: Value


@attrs.frozen
class RegisterSwap:
    """A compare-and-swap, which sets ``value`` if the register holds ``expected``.

    :ivar happened: whether the swap succeeded, or None if the client received no response.
    """

    expected: Value
    value: Value
    happened: bool | None = None


Action = Union[RegisterRead, RegisterWrite, RegisterSwap]


@attrs.frozen
class RegisterCall:
    """An operation of one client on one register.

    :ivar name: identifies the operation in a verdict.
    :ivar called: the time of the request.
    :ivar returned: the time of the response, or :data:`NEVER` if there was none.
    """

    name: str
    key: str
    action: Action
    called: float
    returned: float = NEVER


class Linearizability(Enum):
    """The possible results of a linearizability search."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    #: The search reached its step limit. This counts as a test failure, because workloads must be small enough to
    #: check.
    NOT_DECIDED = "not decided"


@attrs.frozen
class HistoryVerdict:
    """The verdict on an operation history.

    :ivar steps: the number of search steps for all keys together.
    :ivar key: the key whose check failed or was undecided, or an empty string.
    :ivar stuck: the operation that could not be added to the longest valid order found.
    """

    verdict: Linearizability
    steps: int
    key: str = ""
    stuck: RegisterCall | None = None

    def __str__(self) -> str:
        if self.verdict is Linearizability.LINEARIZABLE:
            return f"linearizable, found in {self.steps} steps"
        if self.verdict is Linearizability.NOT_DECIDED:
            return f"key {self.key!r}: not decided within {self.steps} steps; use more keys, or fewer unknown outcomes"
        return f"key {self.key!r}: not linearizable; no valid order includes {self.stuck}"


def check(history: Iterable[RegisterCall], steps_max: int = STEPS_MAX) -> HistoryVerdict:
    """Search for an order of ``history`` that explains every response and respects real-time order.

    Reads without a response are ignored. All keys are initially absent.

    :param steps_max: the step limit for all keys together. If it is reached, the verdict is ``NOT_DECIDED``.
    """
    of_key: dict[str, list[RegisterCall]] = defaultdict(list)
    for operation in history:
        if operation.returned != NEVER or not isinstance(operation.action, RegisterRead):
            of_key[operation.key].append(operation)
    steps = 0
    for key, operations in of_key.items():
        search = _Search(operations)
        verdict = search.run(steps_max - steps)
        steps += search.steps
        if verdict is not Linearizability.LINEARIZABLE:
            return HistoryVerdict(verdict, steps, key, search.stuck)
    return HistoryVerdict(Linearizability.LINEARIZABLE, steps)


def apply(action: Action, value: Value) -> tuple[bool, Value]:
    """Apply ``action`` to a register that holds ``value``. Return whether the response matches, and the new value."""
    if isinstance(action, RegisterRead):
        return action.heard == value, value
    if isinstance(action, RegisterWrite):
        return True, action.value
    matches = action.expected == value
    return action.happened in (None, matches), action.value if matches else value


_HEAD: Final = 0


class _Search:
    """The linearizability search for one key.

    Calls and returns are events in a doubly linked list, sorted by time, with a sentinel head. An operation that has
    been linearized is unlinked from the list. It keeps its own links, so backtracking can reinsert operations in
    reverse order.
    """

    def __init__(self, operations: Sequence[RegisterCall]) -> None:
        self.steps = 0
        self.stuck: RegisterCall | None = None
        self._operations = operations
        self._unplaced = sum(operation.returned != NEVER for operation in operations)
        self._fewest_unplaced = self._unplaced + 1
        events = [(operation.called, False, number) for number, operation in enumerate(operations)]
        events += [
            (operation.returned, True, number)
            for number, operation in enumerate(operations)
            if operation.returned != NEVER
        ]
        events.sort()  # on a tie calls sort before returns, so the operations overlap
        self._is_return = [False, *(is_return for _, is_return, _ in events)]
        self._number = [-1, *(number for _, _, number in events)]
        self._return_of = {number: event for event, (_, is_return, number) in enumerate(events, 1) if is_return}
        self._next = [*range(1, len(events) + 1), _HEAD]
        self._before = [len(events), *range(len(events))]

    def run(self, steps_max: int) -> Linearizability:
        """Run the search and return the verdict for this key."""
        value: Value = None
        placed = 0  # a bit set of the linearized operations
        seen: set[tuple[int, Value]] = set()
        undo: list[tuple[int, Value]] = []
        event = self._next[_HEAD]
        while self._unplaced:
            if self.steps >= steps_max:
                return Linearizability.NOT_DECIDED
            self.steps += 1
            number = self._number[event]
            if self._is_return[event]:  # this operation returned without being linearized, so backtrack
                self._note(number)
                if not undo:
                    return Linearizability.NOT_LINEARIZABLE
                event, value = undo.pop()
                placed ^= 1 << self._number[event]
                self._put_back(event)
                event = self._next[event]
                continue
            legal, after = apply(self._operations[number].action, value)
            if legal and (reached := (placed | 1 << number, after)) not in seen:
                seen.add(reached)
                undo.append((event, value))
                placed, value = reached
                self._lift(event)
                event = self._next[_HEAD]
            else:
                event = self._next[event]
        return Linearizability.LINEARIZABLE

    def _note(self, number: int) -> None:
        if self._unplaced < self._fewest_unplaced:
            self._fewest_unplaced = self._unplaced
            self.stuck = self._operations[number]

    def _lift(self, event: int) -> None:
        self._unlink(event)
        returned = self._return_of.get(self._number[event])
        if returned is not None:
            self._unlink(returned)
            self._unplaced -= 1

    def _put_back(self, event: int) -> None:
        returned = self._return_of.get(self._number[event])
        if returned is not None:
            self._link(returned)
            self._unplaced += 1
        self._link(event)

    def _unlink(self, event: int) -> None:
        before, after = self._before[event], self._next[event]
        self._next[before], self._before[after] = after, before

    def _link(self, event: int) -> None:
        before, after = self._before[event], self._next[event]
        self._next[before] = self._before[after] = event
