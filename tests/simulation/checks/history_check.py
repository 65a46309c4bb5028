"""Check an operation history against the log, which supplies the order of the operations.

No search is needed, because every completed operation reports its position in the log. The log is replayed on a
sequential model of the store, which must give the same responses. No operation may precede one that returned before it
was called. The check takes O(n log n) time. It complements :mod:`.linearizability`, which uses only
the clients' observations. The functions are pure and return a list of problems, which is empty on success. Times may be
in any unit, but must come from one clock.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Union

import attrs

from tests.simulation.checks.linearizability import (
    NEVER,
    Action,
    RegisterCall,
    RegisterRead,
    RegisterSwap,
    RegisterWrite,
)

#: A position in the log: the entry's seq, and the index within the entry.
Place = tuple[int, int]

#: The index within a log entry that is assigned to a read, which sees the whole entry. It is greater than any
#: transaction's index.
AFTER_ALL: Final = 1 << 62

#: Maximum number of problems of one kind to report. The rest are only counted.
REPORTED_MAX: Final = 5


@attrs.frozen
class Get:
    """A linearizable read of a key."""

    key: str


@attrs.frozen
class Set:
    """A write to a key.

    :ivar value: the new value, or None to delete the key.
    :ivar if_version: the version that the key must have, 0 if it must not exist, or None to write unconditionally.
    """

    key: str
    value: bytes | None
    if_version: int | None = None


Request = Union[Get, Set]


@attrs.frozen
class GetResult:
    """The response to a :class:`Get`. For a missing key, the value is None and the version is 0."""

    value: bytes | None
    version: int


@attrs.frozen
class SetResult:
    """The response to a :class:`Set`: whether it succeeded, and the key's version after and before it."""

    ok: bool
    version: int
    found_version: int


Answer = Union[GetResult, SetResult]


@attrs.frozen
class ClientCall:
    """One client operation and its response.

    :ivar name: a unique name, which also identifies a write in the log.
    :ivar returned: the time of the response, or :data:`~.linearizability.NEVER` if there was none.
    :ivar answer: the response, or None if there was none.
    :ivar place: the log position in the response, or None if there was none. A read's index is :data:`AFTER_ALL`.
    :ivar refused: whether the client was told that the operation did not take effect.
    :ivar expected: the value whose write returned the request's ``if_version``, or None if a read returned it.
    """

    name: str
    request: Request
    called: float
    returned: float = NEVER
    answer: Answer | None = None
    place: Place | None = None
    refused: bool = False
    expected: bytes | None = None


@attrs.frozen
class Logged:
    """A write in the log."""

    place: Place
    name: str
    request: Set


class Registers:
    """A sequential model of a versioned key-value store.

    The version of a key is the seq of the entry that last wrote it. A write that the same entry overwrites is reported
    with the seq before, so that its version never matches.
    """

    def __init__(self) -> None:
        self.values: dict[str, tuple[bytes, int]] = {}

    def get(self, key: str) -> GetResult:
        """Return the current value and version of ``key``."""
        return GetResult(*self.values.get(key, (None, 0)))

    def apply(self, request: Set, seq: int) -> SetResult:
        """Apply a write if its version condition holds. Return the response that it gets unless it is overwritten."""
        found = self.get(request.key).version
        if request.if_version not in (None, found):
            return SetResult(False, found, found)
        if request.value is None:
            self.values.pop(request.key, None)
        else:
            self.values[request.key] = (request.value, seq)
        return SetResult(True, self.get(request.key).version, seq - 1 if found == seq else found)


def check(history: Sequence[ClientCall], log: Sequence[Logged]) -> list[str]:
    """Return the inconsistencies between the operation history, the log, the model and the real-time order.

    :param log: every write that took effect, in order. A retried request appears once.
    """
    return [
        *_summarize("the log is out of order", _disorder(log)),
        *_summarize("the log and the clients disagree", _differences(history, log)),
        *_summarize("a response does not match the log", _wrong_answers(history, log)),
        *_summarize("the log reverses the real-time order of two operations", _reversals(history, log)),
    ]


def check_prefixes(delivered: Mapping[str, Sequence[object]]) -> list[str]:
    """Check total order: each node's sequence must be a prefix of the longest one. Return the problems found.

    :param delivered: the items that each incarnation of each node applied, in order, keyed by a display name.
    """
    if not delivered:
        return []
    longest_name = max(delivered, key=lambda name: len(delivered[name]))
    longest = delivered[longest_name]
    problems = []
    for name, items in delivered.items():
        for number, (own, others) in enumerate(zip(items, longest, strict=False), 1):
            if own != others:
                problems.append(f"number {number} at {name} is {own}, at {longest_name} it is {others}")
                break
    return _summarize("two nodes applied different transactions", problems)


def operations(history: Iterable[ClientCall]) -> list[RegisterCall]:
    """Convert an operation history to the input of :func:`tests.simulation.checks.linearizability.check`.

    Log positions and rejected operations are dropped. Each expected version is replaced by the value that a client read
    at that version, or whose write returned it.

    :raises ValueError: if a write expects a version that no client has read or written.
    """
    history = [asked for asked in history if not asked.refused]
    values: dict[tuple[str, int], bytes | None] = {
        (asked.request.key, asked.answer.version): asked.answer.value
        for asked in history
        if isinstance(asked.answer, GetResult)
    }
    return [
        RegisterCall(asked.name, asked.request.key, _action(asked, values), asked.called, asked.returned)
        for asked in history
    ]


def _action(asked: ClientCall, values: Mapping[tuple[str, int], bytes | None]) -> Action:
    request, answer = asked.request, asked.answer
    if isinstance(request, Get):
        return RegisterRead(answer.value if isinstance(answer, GetResult) else None)
    if request.if_version is None:
        return RegisterWrite(request.value)
    if request.if_version == 0:
        expected = None
    elif asked.expected is not None:
        expected = asked.expected
    elif (request.key, request.if_version) in values:
        expected = values[request.key, request.if_version]
    else:
        raise ValueError(f"{asked} is conditional on a key version that no client had read")
    return RegisterSwap(expected, request.value, answer.ok if isinstance(answer, SetResult) else None)


def _summarize(what: str, cases: Sequence[str]) -> list[str]:
    more = [f"{what}: {len(cases) - REPORTED_MAX} cases more"] if len(cases) > REPORTED_MAX else []
    return [f"{what}: {case}" for case in cases[:REPORTED_MAX]] + more


def _disorder(log: Sequence[Logged]) -> list[str]:
    pairs = zip(log, log[1:], strict=False)
    return [f"{after} comes after {before}" for before, after in pairs if after.place <= before.place]


def _differences(history: Sequence[ClientCall], log: Sequence[Logged]) -> list[str]:
    asked = {operation.name: operation for operation in history if isinstance(operation.request, Set)}
    logged: dict[str, Logged] = {}
    cases = []
    for entry in log:
        if entry.name in logged:
            cases.append(f"{entry} takes effect a second time, it did at {logged[entry.name].place}")
        logged[entry.name] = entry
        operation = asked.get(entry.name)
        if operation is None:
            cases.append(f"nobody has asked for {entry}")
        elif operation.request != entry.request:
            cases.append(f"{operation} was asked for, the log has {entry}")
        elif operation.refused:
            cases.append(f"{operation} was refused, the log has it at {entry.place}")
        elif operation.place not in (None, entry.place):
            cases.append(f"{operation} has a different position in the log: {entry.place}")
    return cases + [
        f"{operation} was answered and is not in the log"
        for operation in asked.values()
        if operation.place is not None and operation.name not in logged
    ]


def _wrong_answers(history: Sequence[ClientCall], log: Sequence[Logged]) -> list[str]:
    """Replay the log on a model of the store, and report the clients' responses that differ from the model's.

    A read is placed after all transactions of the last entry that it saw.
    """
    writers = {operation.name: operation for operation in history if isinstance(operation.request, Set)}
    steps: list[tuple[Place, Logged | ClientCall]] = [(entry.place, entry) for entry in log]
    steps += [
        (operation.place, operation)
        for operation in history
        if isinstance(operation.request, Get) and operation.place is not None
    ]
    steps.sort(key=lambda step: step[0])
    registers = Registers()
    answers: list[tuple[ClientCall | None, Answer]] = []
    latest_puts: dict[tuple[str, int], tuple[int, SetResult]] = {}  # each with its offset in answers, by key and seq
    for (seq, _), step in steps:
        if isinstance(step, ClientCall):
            answers.append((step, registers.get(step.request.key)))
            continue
        answer = registers.apply(step.request, seq)
        if answer.ok and (overwritten := latest_puts.pop((step.request.key, seq), None)):
            offset, earlier = overwritten
            answers[offset] = answers[offset][0], attrs.evolve(earlier, version=seq - 1)
        if answer.ok and answer.version:
            latest_puts[step.request.key, seq] = len(answers), answer
        answers.append((writers.get(step.name), answer))
    wrong = ((asked, answer) for asked, answer in answers if asked and asked.answer not in (None, answer))
    return [f"{asked}: the model says {answer}" for asked, answer in wrong]


def _reversals(history: Sequence[ClientCall], log: Sequence[Logged]) -> list[str]:
    """Report real-time order violations: operation A returned before B was called, yet the log puts B first.

    Two reads may share a position. A write without a response also counts if it is in the log.
    """
    places = {entry.name: entry.place for entry in log}
    placed = [
        (operation, place)
        for operation in history
        if (place := operation.place or places.get(operation.name)) is not None
    ]
    returns = sorted((pair for pair in placed if pair[0].returned != NEVER), key=lambda pair: pair[0].returned)
    calls = sorted(placed, key=lambda pair: pair[0].called)
    cases = []
    number = 0
    latest: tuple[ClientCall, Place] | None = None  # the returned operation with the highest log position
    for operation, place in calls:
        while number < len(returns) and returns[number][0].returned < operation.called:
            if latest is None or returns[number][1] > latest[1]:
                latest = returns[number]
            number += 1
        if latest is not None and place < latest[1]:
            cases.append(f"{operation} at {place} was called after the return of {latest[0]} at {latest[1]}")
    return cases
