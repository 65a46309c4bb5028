"""The workloads' checks, on small examples. No cluster is started."""

import threading
from collections.abc import Iterable
from types import SimpleNamespace

from twisted.trial import unittest

from tests.blackbox.disturbance import Violation
from tests.blackbox.workloads.actions import runs_in
from tests.blackbox.workloads.backups import Contents, check_restored
from tests.blackbox.workloads.base import Step, Workload
from tests.blackbox.workloads.managers import check_ledgers
from tests.blackbox.workloads.order import check_order
from txvbcast import Committed
from txvbcast.errors import Forbidden, NoQuorum


class OrderTests(unittest.TestCase):
    def complaints(self, one: str, other: str) -> str:
        """Check two observers, where ``a`` and ``b`` have committed and ``x`` was aborted."""
        return "; ".join(check_order({"one": one, "other": other}, {"a", "b"}, {"x"}))

    def test_unknown_outcome_must_be_the_same_everywhere(self) -> None:
        self.assertEqual(self.complaints("ab", "ab") + self.complaints("abu", "abu"), "")
        self.assertEqual(self.complaints("abu", "ab"), "other lacks ['u']")

    def test_different_order_is_reported(self) -> None:
        self.assertIn("applied different transactions", self.complaints("ab", "ba"))

    def test_faults_that_all_observers_share_are_reported(self) -> None:
        for seen, words in (("aab", "has a 2 times"), ("a", "lacks ['b']"), ("abx", "has the aborted ['x']")):
            self.assertIn(words, self.complaints(seen, seen))

    def test_ledger_must_match_the_clients_result(self) -> None:
        for seq, result, count in ((5, b"77", 0), (5, b"", 0), (6, b"77", 1), (5, b"78", 1)):
            told = {"a": Committed(seq=seq, index=0, result=result)}
            self.assertEqual(len(list(check_ledgers({"one": [(5, "a", 77)]}, told, ()))), count, told)

    def test_only_a_restarted_node_may_repeat_a_run(self) -> None:
        self.assertEqual(runs_in("a 1\na 2\nb 2\nb 2\na 3\n"), ["a", "b", "b", "a"])


class BackupTests(unittest.TestCase):
    def test_restored_data_must_be_that_of_the_backups_seq(self) -> None:
        keys, records = {"old": ("v", 3), "changed": ("v", 4)}, [(5, "a", 1)]
        final = Contents({**keys, "changed": ("w", 6)}, [*records, (7, "b", 2)])
        self.assertEqual(list(check_restored(5, Contents(keys, records), final)), [])
        for restored, words in (
            (Contents({}, records), "lost or changed"),
            (Contents(final.keys, records), "did not have then"),
            (Contents({**keys, "progress/1": ("v", 2)}, records), "did not have then"),
            (Contents(keys, final.records), "another ledger"),
        ):
            (complaint,) = check_restored(5, restored, final)
            self.assertIn(words, complaint)


class Failing(Workload):
    """A workload whose step raises one error after the other."""

    required = ("writes",)
    pause_s = 0.0

    def __init__(self, *errors: Exception) -> None:
        super().__init__(SimpleNamespace(lull=threading.Event()), 1)
        self._errors = iter(errors)
        self.start()
        self.join()

    def steps(self) -> Iterable[Step]:
        return (self._fail,)

    def _fail(self) -> None:
        raise next(self._errors)


class WorkloadTests(unittest.TestCase):
    def test_step_is_repeated_after_a_transient_error_which_counts_as_no_work(self) -> None:
        workload = Failing(NoQuorum("no master"), Violation("wrong"))
        self.assertEqual((workload.complaints, workload.missing()), (["Failing: wrong"], ["Failing: writes"]))

    def test_error_that_no_fault_explains_is_reported(self) -> None:
        (complaint,) = Failing(Forbidden("denied")).complaints
        self.assertIn("denied", complaint)
