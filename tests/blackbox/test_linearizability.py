"""The linearizability search: hand-written histories, generated histories, and the number of steps."""

import itertools
import random
from collections.abc import Iterable, Sequence

import attrs
from twisted.trial import unittest

from tests.simulation.checks.linearizability import (
    NEVER,
    Action,
    Linearizability,
    RegisterCall,
    RegisterRead,
    RegisterSwap,
    RegisterWrite,
    apply,
    check,
)

A, B, C = b"a", b"b", b"c"
GOOD, BAD, OPEN = Linearizability.LINEARIZABLE, Linearizability.NOT_LINEARIZABLE, Linearizability.NOT_DECIDED


def history(*lines: tuple[float, float, Action]) -> list[RegisterCall]:
    """Return operations on one key, from (call time, return time, action) tuples."""
    return [RegisterCall(f"op{number}", "k", action, *times) for number, (*times, action) in enumerate(lines)]


class SmallHistoryTests(unittest.TestCase):
    def verdict(self, wanted: Linearizability, *lines: tuple[float, float, Action]) -> None:
        """Check the verdict of the search on a history."""
        finding = check(history(*lines))
        self.assertIs(finding.verdict, wanted, str(finding))

    def test_empty_history_is_linearizable(self) -> None:
        self.verdict(GOOD)

    def test_sequential_history_is_linearizable(self) -> None:
        self.verdict(
            GOOD,
            (0, 1, RegisterRead(None)),
            (2, 3, RegisterWrite(A)),
            (4, 5, RegisterRead(A)),
            (6, 7, RegisterWrite(None)),
            (8, 9, RegisterRead(None)),
        )

    def test_stale_read_is_not_linearizable(self) -> None:
        self.verdict(BAD, (0, 1, RegisterWrite(A)), (2, 3, RegisterWrite(B)), (4, 5, RegisterRead(A)))

    def test_read_of_an_unwritten_value_is_not_linearizable(self) -> None:
        self.verdict(BAD, (0, 1, RegisterWrite(A)), (2, 3, RegisterRead(B)))

    def test_read_of_a_future_write_is_not_linearizable(self) -> None:
        self.verdict(BAD, (0, 1, RegisterRead(A)), (2, 3, RegisterWrite(A)))

    def test_overlapping_reads_may_differ(self) -> None:
        self.verdict(GOOD, (0, 9, RegisterWrite(A)), (1, 2, RegisterRead(None)), (3, 4, RegisterRead(A)))

    def test_value_seen_during_a_write_must_be_seen_by_later_reads(self) -> None:
        self.verdict(BAD, (0, 9, RegisterWrite(A)), (1, 2, RegisterRead(A)), (3, 4, RegisterRead(None)))

    def test_reads_must_agree_on_one_order_of_overlapping_writes(self) -> None:
        writes = ((0, 9, RegisterWrite(A)), (0, 9, RegisterWrite(B)))
        self.verdict(GOOD, *writes, (1, 2, RegisterRead(B)), (3, 4, RegisterRead(A)))
        self.verdict(BAD, *writes, (1, 2, RegisterRead(B)), (3, 4, RegisterRead(A)), (5, 6, RegisterRead(B)))

    def test_operations_with_equal_return_and_call_times_overlap(self) -> None:
        self.verdict(GOOD, (0, 2, RegisterWrite(A)), (2, 3, RegisterRead(None)))
        self.verdict(BAD, (0, 2, RegisterWrite(A)), (2.1, 3, RegisterRead(None)))
        self.verdict(GOOD, (1, 1, RegisterWrite(A)), (1, 1, RegisterRead(None)), (1, 1, RegisterRead(A)))

    def test_unknown_write_may_take_effect_late(self) -> None:
        self.verdict(GOOD, (0, NEVER, RegisterWrite(A)), (5, 6, RegisterRead(None)), (7, 8, RegisterRead(A)))

    def test_unknown_write_may_never_take_effect(self) -> None:
        self.verdict(GOOD, (0, NEVER, RegisterWrite(A)), (5, 6, RegisterRead(None)))

    def test_unknown_write_takes_effect_once(self) -> None:
        self.verdict(
            BAD,
            (0, NEVER, RegisterWrite(A)),
            (1, 2, RegisterRead(A)),
            (3, 4, RegisterWrite(B)),
            (5, 6, RegisterRead(B)),
            (7, 8, RegisterRead(A)),
        )

    def test_unknown_write_cannot_take_effect_before_its_call(self) -> None:
        self.verdict(BAD, (0, 1, RegisterRead(A)), (2, NEVER, RegisterWrite(A)))

    def test_unknown_read_is_ignored(self) -> None:
        self.verdict(GOOD, (0, 1, RegisterWrite(A)), (2, NEVER, RegisterRead(B)))

    def test_swap_succeeds_exactly_if_the_expected_value_is_present(self) -> None:
        self.verdict(
            GOOD, (0, 1, RegisterSwap(None, A, True)), (2, 3, RegisterSwap(None, B, False)), (4, 5, RegisterRead(A))
        )
        self.verdict(BAD, (0, 1, RegisterSwap(None, A, True)), (2, 3, RegisterSwap(None, B, True)))
        self.verdict(BAD, (0, 1, RegisterWrite(A)), (2, 3, RegisterSwap(A, B, False)))

    def test_only_one_of_two_swaps_wins(self) -> None:
        self.verdict(GOOD, (0, 9, RegisterSwap(None, A, True)), (0, 9, RegisterSwap(None, B, False)))
        self.verdict(BAD, (0, 9, RegisterSwap(None, A, True)), (0, 9, RegisterSwap(None, B, True)))

    def test_unknown_swap_takes_effect_only_if_the_expected_value_is_present(self) -> None:
        self.verdict(GOOD, (0, NEVER, RegisterSwap(None, A)), (1, 2, RegisterRead(A)))
        self.verdict(GOOD, (0, NEVER, RegisterSwap(B, A)), (1, 2, RegisterRead(None)))
        self.verdict(BAD, (0, NEVER, RegisterSwap(B, A)), (1, 2, RegisterRead(A)))

    def test_search_backtracks_over_the_orders_of_overlapping_writes(self) -> None:
        self.verdict(
            GOOD,
            (0, 9, RegisterWrite(A)),
            (0, 9, RegisterWrite(B)),
            (0, 9, RegisterWrite(C)),
            (10, 11, RegisterRead(A)),
        )

    def test_verdict_names_the_key_and_the_offending_operation(self) -> None:
        fine = [
            attrs.evolve(operation, key="fine")
            for operation in history((0, 1, RegisterWrite(A)), (2, 3, RegisterRead(A)))
        ]
        finding = check([*fine, *history((0, 1, RegisterWrite(A)), (2, 3, RegisterWrite(B)), (4, 5, RegisterRead(A)))])
        self.assertEqual(finding.key, "k")
        self.assertEqual(finding.stuck, RegisterCall("op2", "k", RegisterRead(A), 4, 5))
        self.assertIn("op2", str(finding))

    def test_keys_are_checked_independently(self) -> None:
        one, two = history((0, 1, RegisterWrite(A)), (2, 3, RegisterRead(None)))
        self.assertIs(check([one, attrs.evolve(two, key="other")]).verdict, GOOD)


def linearizable_history(seed: int, count: int, clients: int, keys: int, unknown: float = 0.0) -> list[RegisterCall]:
    """Return a random linearizable history, in which each operation takes effect between its call and its return."""
    rng = random.Random(seed)
    values: dict[str, bytes | None] = {}
    free_at = [rng.random() for _ in range(clients)]
    drafts = []
    for number in range(count):
        client = min(range(clients), key=lambda each: free_at[each])
        called = free_at[client]
        effect = called + rng.random()
        free_at[client] = effect + rng.random() + 0.01
        drafts.append((effect, number, called, free_at[client] - 0.01))
    made = []
    for _, number, called, returned in sorted(drafts):
        key, new = f"k{rng.randrange(keys)}", b"%d" % number
        before = values.get(key)
        kind = rng.choice(("read", "read", "write", "swap"))
        expected = rng.choice((before, b"never"))
        action: Action = RegisterRead(before) if kind == "read" else RegisterWrite(new)
        if kind == "swap":
            action = RegisterSwap(expected, new, expected == before)
        _, values[key] = apply(action, before)
        made.append(RegisterCall(f"op{number}", key, action, called, returned))
        if kind != "read" and rng.random() < unknown:
            unknown_action = attrs.evolve(action, happened=None) if isinstance(action, RegisterSwap) else action
            made[-1] = attrs.evolve(made[-1], action=unknown_action, returned=NEVER)
    return made


def with_stale_read(operations: Iterable[RegisterCall]) -> list[RegisterCall]:
    """Make one read in the last tenth of a history return the first value written to its key."""
    operations = sorted(operations, key=lambda operation: operation.called)
    for index in range(len(operations) * 9 // 10, len(operations)):
        read = operations[index]
        writes = [each for each in operations if each.key == read.key and isinstance(each.action, RegisterWrite)]
        if isinstance(read.action, RegisterRead) and isinstance(writes[0].action, RegisterWrite):
            stale = attrs.evolve(read, action=RegisterRead(writes[0].action.value))
            return [*operations[:index], stale, *operations[index + 1 :]]
    raise AssertionError("no read")


def arbitrary_history(rng: random.Random) -> list[RegisterCall]:
    """Return a few overlapping operations on one key, with arbitrary results."""
    made = []
    for number in range(rng.randint(1, 6)):
        called = rng.randint(0, 8)
        returned = NEVER if rng.random() < 0.2 else called + rng.randint(0, 5)
        value, expected = rng.choice((None, A, B)), rng.choice((None, A, B))
        action: Action = rng.choice(
            (RegisterRead(value), RegisterWrite(value), RegisterSwap(expected, value, rng.random() < 0.5))
        )
        if returned == NEVER and isinstance(action, RegisterSwap):
            action = attrs.evolve(action, happened=None)
        made.append(RegisterCall(f"op{number}", "k", action, called, returned))
    return made


def brute_force(operations: Sequence[RegisterCall]) -> bool:
    """Decide linearizability by brute force, over all orders and all subsets of the unknown operations."""
    answered = [operation for operation in operations if operation.returned != NEVER]
    unknown = [operation for operation in operations if operation.returned == NEVER]
    return any(
        is_legal(order)
        for count in range(len(unknown) + 1)
        for happened in itertools.combinations(unknown, count)
        for order in itertools.permutations([*answered, *happened])
    )


def is_legal(order: Sequence[RegisterCall]) -> bool:
    """Return whether an order respects real time and the semantics of a register."""
    if any(later.returned < earlier.called for earlier, later in itertools.combinations(order, 2)):
        return False
    value = None
    for operation in order:
        legal, value = apply(operation.action, value)
        if not legal:
            return False
    return True


class GeneratedHistoryTests(unittest.TestCase):
    """Generated histories with known verdicts. Cost is counted in steps, so it does not depend on the machine."""

    def test_linearizable_histories_pass(self) -> None:
        for seed in range(30):
            finding = check(linearizable_history(seed, 300, 5, 3, unknown=0.02))
            self.assertIs(finding.verdict, GOOD, f"seed {seed}: {finding}")

    def test_search_agrees_with_brute_force(self) -> None:
        rng = random.Random(1)
        verdicts = []
        for number in range(1500):
            operations = arbitrary_history(rng)
            verdicts.append(brute_force(operations))
            self.assertIs(check(operations).verdict, GOOD if verdicts[-1] else BAD, f"number {number}: {operations}")
        self.assertGreater(min(verdicts.count(True), verdicts.count(False)), 300)

    def test_single_stale_read_is_detected(self) -> None:
        for seed in range(30):
            finding = check(with_stale_read(linearizable_history(seed, 300, 4, 6, unknown=0.02)))
            self.assertIs(finding.verdict, BAD, f"seed {seed}: {finding}")

    def test_history_with_many_keys_takes_few_steps_per_operation(self) -> None:
        operations = linearizable_history(1, 100_000, 20, 1000, unknown=0.01)
        finding = check(operations)
        self.assertIs(finding.verdict, GOOD, str(finding))
        self.assertLess(finding.steps, 3 * len(operations))
        finding = check(with_stale_read(operations))
        self.assertIs(finding.verdict, BAD, str(finding))
        self.assertLess(finding.steps, 4 * len(operations))

    def test_history_with_one_key_takes_under_40_steps_per_operation(self) -> None:
        operations = linearizable_history(2, 5_000, 5, 1)
        finding = check(operations)
        self.assertIs(finding.verdict, GOOD, str(finding))
        self.assertLess(finding.steps, 40 * len(operations))

    def test_search_that_reaches_the_step_limit_is_undecided(self) -> None:
        writes = [RegisterCall(f"w{number}", "k", RegisterWrite(b"%d" % number), 0, NEVER) for number in range(30)]
        finding = check([*writes, RegisterCall("r", "k", RegisterRead(b"none of them"), 1, 2)], steps_max=10_000)
        self.assertIs(finding.verdict, OPEN)
        self.assertEqual(finding.steps, 10_000)
        self.assertIn("not decided", str(finding))

    def test_step_limit_is_shared_by_all_keys(self) -> None:
        operations = linearizable_history(3, 300, 3, 10)
        needed = check(operations).steps
        self.assertIs(check(operations, needed).verdict, GOOD)
        self.assertIs(check(operations, needed - 1).verdict, OPEN)
