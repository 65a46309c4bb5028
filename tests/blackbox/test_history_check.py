"""The history checker, which compares clients' operations with their log positions."""

import attrs
from twisted.trial import unittest

from tests.simulation.checks import linearizability
from tests.simulation.checks.history_check import (
    AFTER_ALL,
    REPORTED_MAX,
    ClientCall,
    Get,
    GetResult,
    Logged,
    Place,
    Set,
    SetResult,
    check,
    check_prefixes,
    operations,
)
from tests.simulation.checks.linearizability import (
    NEVER,
    Linearizability,
    RegisterCall,
    RegisterRead,
    RegisterSwap,
    RegisterWrite,
)


def write(
    name: str, place: Place, called: float, returned: float, value: bytes | None = None, found: int = 0, key: str = "k"
) -> ClientCall:
    """Return an acknowledged write. The value defaults to the name."""
    request = Set(key, name.encode() if value is None else value)
    return ClientCall(name, request, called, returned, SetResult(True, place[0], found), place)


def read(name: str, seq: int, called: float, returned: float, found: GetResult) -> ClientCall:
    """Return a successful read of the key ``k``."""
    return ClientCall(name, Get("k"), called, returned, found, (seq, AFTER_ALL))


def logged(asked: ClientCall, place: Place | None = None) -> Logged:
    """Return the log record of a write, by default at the position that its client received."""
    where = place or asked.place
    assert where is not None and isinstance(asked.request, Set)
    return Logged(where, asked.name, asked.request)


FIRST = write("first", (1, 0), 0, 1)
SECOND = write("second", (2, 0), 2, 3, found=1)
READ = read("read", 2, 4, 5, GetResult(b"second", 2))
LOG = [logged(FIRST), logged(SECOND)]
#: The second write as it is answered if its own entry overwrites it.
OVERWRITTEN = attrs.evolve(SECOND, answer=SetResult(True, 1, 1))
LATEST = write("latest", (2, 1), 2, 3, found=1)
TWICE = [*LOG, logged(LATEST)]


class HistoryCheckTests(unittest.TestCase):
    def assert_complaint(self, words: str, history: list[ClientCall], log: list[Logged]) -> None:
        """Check that there is at least one violation, and that every violation contains ``words``."""
        complaints = check(history, log)
        self.assertNotEqual(complaints, [])
        for complaint in complaints:
            self.assertIn(words, complaint)

    def test_consistent_history_passes(self) -> None:
        self.assertEqual(check([], []), [])
        self.assertEqual(check([READ, SECOND, FIRST], LOG), [])

    def test_write_with_unknown_outcome_may_or_may_not_be_in_the_log(self) -> None:
        unknown = ClientCall("unknown", Set("k", b"u"), 0.5)
        self.assertEqual(check([unknown, FIRST, SECOND, READ], LOG), [])
        later = [attrs.evolve(FIRST, place=(2, 0), answer=SetResult(True, 2, 1)), unknown]
        self.assertEqual(check(later, [logged(unknown, (1, 0)), logged(FIRST, (2, 0))]), [])

    def test_acknowledged_write_missing_from_the_log_is_reported(self) -> None:
        self.assert_complaint("answered and is not in the log", [FIRST], [])

    def test_rejected_write_in_the_log_is_reported(self) -> None:
        refused = ClientCall("first", FIRST.request, 0, refused=True)
        self.assert_complaint("was refused", [refused], [logged(FIRST)])
        self.assertEqual(check([refused], []), [])

    def test_write_that_no_client_submitted_is_reported(self) -> None:
        self.assert_complaint("nobody has asked", [], [logged(FIRST)])

    def test_write_with_different_content_is_reported(self) -> None:
        self.assert_complaint("was asked for, the log has", [FIRST], [Logged((1, 0), "first", Set("k", b"other"))])

    def test_write_at_a_different_position_is_reported(self) -> None:
        later = attrs.evolve(FIRST, place=(2, 0))
        self.assert_complaint("a different position", [later], [logged(FIRST)])

    def test_write_applied_twice_is_reported(self) -> None:
        unknown = ClientCall("first", FIRST.request, 0)
        self.assert_complaint("a second time", [unknown], [logged(FIRST), logged(FIRST, (2, 0))])

    def test_log_out_of_order_is_reported(self) -> None:
        other = write("other", (2, 0), 0, 9, key="l")
        self.assert_complaint("comes after", [FIRST, other], [logged(other), logged(FIRST)])

    def test_results_that_differ_from_the_model_are_reported(self) -> None:
        for wrong in (SetResult(True, 1, 7), SetResult(False, 1, 0)):
            self.assert_complaint("the model says", [attrs.evolve(FIRST, answer=wrong)], [logged(FIRST)])
        for found in (GetResult(b"first", 1), GetResult(b"second", 1), GetResult(None, 0)):
            self.assert_complaint("the model says", [FIRST, SECOND, attrs.evolve(READ, answer=found)], LOG)

    def test_conditional_write_succeeds_only_at_the_expected_version(self) -> None:
        won = ClientCall("won", Set("k", b"w", 1), 2, 3, SetResult(True, 2, 1), (2, 0))
        late = ClientCall("late", Set("k", b"l", 1), 2, 3, SetResult(False, 2, 2), (2, 1))
        gone = ClientCall("gone", Set("k", None, 2), 4, 5, SetResult(True, 0, 2), (3, 0))
        after = read("after", 3, 6, 7, GetResult(None, 0))
        everything = [FIRST, won, late, gone, after]
        log = [logged(each) for each in everything[:-1]]
        self.assertEqual(check(everything, log), [])
        both_won = attrs.evolve(late, answer=SetResult(True, 2, 1))
        self.assert_complaint("the model says", [FIRST, won, both_won, gone, after], log)

    def test_read_at_an_entry_sees_all_its_transactions(self) -> None:
        self.assertEqual(check([FIRST, OVERWRITTEN, LATEST, read("r", 2, 4, 5, GetResult(b"latest", 2))], TWICE), [])

    def test_overwritten_write_that_returns_the_version_of_the_latest_is_reported(self) -> None:
        self.assert_complaint("the model says", [FIRST, SECOND, LATEST], TWICE)
        delete = ClientCall("delete", Set("k", None), 2, 3, SetResult(True, 0, 1), (2, 1))
        self.assertEqual(check([FIRST, OVERWRITTEN, delete], [*LOG, logged(delete)]), [])
        self.assert_complaint("the model says", [FIRST, SECOND, delete], [*LOG, logged(delete)])

    def test_stale_read_is_reported(self) -> None:
        """The result matches the read's log position, but that position violates real-time order."""
        stale = read("stale", 1, 4, 5, GetResult(b"first", 1))
        self.assert_complaint("was called after the return of", [FIRST, SECOND, stale], LOG)

    def test_overlapping_read_may_be_old(self) -> None:
        self.assertEqual(check([FIRST, SECOND, read("old", 1, 2.5, 5, GetResult(b"first", 1))], LOG), [])
        self.assertEqual(check([FIRST, SECOND, read("touching", 1, 3, 5, GetResult(b"first", 1))], LOG), [])

    def test_read_older_than_an_earlier_read_is_reported(self) -> None:
        early = read("early", 2, 2.2, 2.3, GetResult(b"second", 2))
        late = read("late", 1, 2.5, 2.6, GetResult(b"first", 1))
        self.assert_complaint("was called after the return of", [FIRST, SECOND, early, late], LOG)

    def test_write_ordered_before_an_earlier_read_is_reported(self) -> None:
        """This includes a write to another key, and one without a response."""
        early = read("early", 2, 4, 5, GetResult(b"second", 2))
        for returned, answer, place in ((9.0, SetResult(True, 2, 0), (2, 1)), (NEVER, None, None)):
            late = ClientCall("late", Set("l", b"late"), 6, returned, answer, place)
            log = [*LOG, logged(late, (2, 1))]
            self.assert_complaint("was called after the return of", [FIRST, SECOND, early, late], log)

    def test_long_list_of_violations_is_truncated_with_a_count(self) -> None:
        complaints = check([write(f"w{seq}", (seq, 0), seq, seq + 0.5) for seq in range(1, 21)], [])
        self.assertEqual(len(complaints), REPORTED_MAX + 1)
        self.assertIn(f"{20 - REPORTED_MAX} cases more", complaints[-1])


class PrefixTests(unittest.TestCase):
    """All nodes must apply prefixes of one sequence."""

    def test_prefixes_of_one_sequence_pass(self) -> None:
        self.assertEqual(check_prefixes({}), [])
        self.assertEqual(check_prefixes({"a": [1, 2, 3], "b": [1, 2], "c": []}), [])

    def test_reordered_items_are_reported(self) -> None:
        (complaint,) = check_prefixes({"a": [1, 2, 3], "b": [2, 1]})
        self.assertIn("number 1 at b is 2, at a it is 1", complaint)

    def test_skipped_item_is_reported(self) -> None:
        (complaint,) = check_prefixes({"a": [1, 2, 3], "b": [1, 3]})
        self.assertIn("number 2 at b is 3, at a it is 2", complaint)


class OperationsTests(unittest.TestCase):
    """Converting a history to operations for the linearizability search."""

    def test_swap_on_the_version_of_an_overwritten_put_must_fail(self) -> None:
        read_latest = read("read", 2, 4, 5, GetResult(b"latest", 2))
        for ok, verdict in ((False, Linearizability.LINEARIZABLE), (True, Linearizability.NOT_LINEARIZABLE)):
            swap = ClientCall("swap", Set("k", b"s", 2), 6, 7, SetResult(ok, 3, 2), (3, 0), expected=b"second")
            self.assertIs(linearizability.check(operations([SECOND, LATEST, read_latest, swap])).verdict, verdict)

    def test_calls_become_register_operations_and_rejected_ones_are_dropped(self) -> None:
        refused = ClientCall("refused", Set("k", b"r"), 0, refused=True)
        unknown = ClientCall("unknown", Set("k", b"u", 2), 6)
        fresh = ClientCall("fresh", Set("k", b"f", 0), 6, 7, SetResult(False, 2, 2), (3, 0))
        self.assertEqual(
            operations([FIRST, READ, refused, unknown, fresh]),
            [
                RegisterCall("first", "k", RegisterWrite(b"first"), 0, 1),
                RegisterCall("read", "k", RegisterRead(b"second"), 4, 5),
                RegisterCall("unknown", "k", RegisterSwap(b"second", b"u"), 6, NEVER),
                RegisterCall("fresh", "k", RegisterSwap(None, b"f", False), 6, 7),
            ],
        )

    def test_condition_on_a_version_that_no_client_saw_raises(self) -> None:
        error = self.assertRaises(ValueError, operations, [ClientCall("guess", Set("k", b"g", 5), 0)])
        self.assertIn("no client had read", str(error))

    def test_search_also_detects_a_stale_read(self) -> None:
        stale = read("stale", 1, 4, 5, GetResult(b"first", 1))
        finding = linearizability.check(operations([FIRST, SECOND, stale]))
        self.assertIs(finding.verdict, linearizability.Linearizability.NOT_LINEARIZABLE)
