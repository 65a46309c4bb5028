"""The rules by which ``scripts/upstream-tests`` passes or fails."""

from pathlib import Path

import msgspec
from twisted.trial import unittest

from tests.upstream.verdict import Exceptions, Execution, Verdict, judge, problems

PASS = "=== RUN   TestPut\n--- PASS: TestPut (0.10s)\nPASS\n"
FAIL = "=== RUN   TestPut\n    kv_test.go:7: wrong hash\n--- FAIL: TestPut (0.10s)\nFAIL\n"

EXCEPTIONS = """
[[left_out]]
reason = "They use the v2 API."
tests = ["etcd/TestV2*"]

[[failing]]
reason = "Hashes differ."
tests."etcd/TestHash" = "wrong hash"
"""


def verdict(status, output, expected_failure=None, clusters=1, server_errors=()):
    return judge("TestPut", Execution(status, output, clusters, server_errors), expected_failure)


class JudgeTests(unittest.SynchronousTestCase):
    def test_pass_counts_only_with_a_cluster(self):
        self.assertIs(verdict(0, PASS), Verdict.PASSED)
        self.assertIs(verdict(0, PASS, clusters=0), Verdict.NO_STORE)

    def test_failure_is_expected_only_with_the_listed_message(self):
        self.assertIs(verdict(1, FAIL), Verdict.FAILED)
        self.assertIs(verdict(1, FAIL, "wrong size"), Verdict.FAILED)
        self.assertIs(verdict(1, FAIL, "wrong hash"), Verdict.EXPECTED_FAILURE)

    def test_listed_test_that_passes_is_reported(self):
        self.assertIs(verdict(0, PASS, "wrong hash"), Verdict.UNEXPECTED_PASS)

    def test_crash_of_the_test_is_never_expected(self):
        for status, output in ((2, FAIL + "panic: nil pointer\n"), (-9, FAIL), (1, "wrong hash"), (1, PASS)):
            self.assertIs(verdict(status, output, "wrong hash"), Verdict.CRASHED)

    def test_crash_of_a_server_overrides_the_result(self):
        errors = ("member 1 exited",)
        self.assertIs(verdict(0, PASS, server_errors=errors), Verdict.CRASHED)
        self.assertIs(verdict(1, FAIL, "wrong hash", server_errors=errors), Verdict.CRASHED)

    def test_timeout_is_never_expected(self):
        for status, output in ((None, FAIL), (2, "wrong hash\npanic: test timed out after 5m0s\n")):
            self.assertIs(verdict(status, output, "wrong hash"), Verdict.TIMED_OUT)

    def test_test_whose_subtests_are_all_skipped_does_not_pass(self):
        output = "--- PASS: TestPut (0.00s)\n    --- SKIP: TestPut/a (0.00s)\n"
        self.assertIs(verdict(0, output), Verdict.NOT_RUN)
        self.assertIs(verdict(0, output + "    --- PASS: TestPut/b (0.00s)\n"), Verdict.PASSED)

    def test_skipped_or_missing_test_does_not_pass(self):
        for line in ("--- SKIP: TestPut (0.00s)", "testing: warning: no tests to run", "--- PASS: TestPutAll (0.00s)"):
            self.assertIs(verdict(0, f"{line}\nPASS\n"), Verdict.NOT_RUN)


class RunTests(unittest.SynchronousTestCase):
    def test_any_unlisted_result_but_a_pass_fails_the_run(self):
        accepted = (Verdict.PASSED, Verdict.NO_STORE, Verdict.LEFT_OUT, Verdict.EXPECTED_FAILURE)
        for each in Verdict:
            found = problems({"etcd/TestGet": Verdict.PASSED, "etcd/TestPut": each})
            self.assertEqual(found, [] if each in accepted else [f"{each.value}: etcd/TestPut"])

    def test_run_without_tests_fails(self):
        (problem,) = problems({})
        self.assertIn("no test was selected", problem)

    def test_suite_that_reaches_no_store_fails_the_run(self):
        verdicts = {
            "kubernetes/TestGet": Verdict.PASSED,
            "etcd/TestA": Verdict.NO_STORE,
            "etcd/TestB": Verdict.LEFT_OUT,
        }
        self.assertEqual(problems(verdicts), ["no test of etcd ran against a store"])

    def test_stale_entry_fails_the_run(self):
        (problem,) = problems({"etcd/TestGet": Verdict.PASSED}, ["etcd/TestGone"])
        self.assertIn("etcd/TestGone", problem)


class ExceptionListTests(unittest.SynchronousTestCase):
    def test_entries_match_whole_names(self):
        exceptions = Exceptions.parse(EXCEPTIONS)
        self.assertTrue(exceptions.leaves_out("etcd/TestV2Get"))
        self.assertFalse(exceptions.leaves_out("etcd/clientv3/TestV2Get"))
        self.assertEqual(exceptions.expected_failure("etcd/TestHash"), "wrong hash")
        self.assertIsNone(exceptions.expected_failure("etcd/TestHashKV"))

    def test_entries_without_a_test_are_stale(self):
        exceptions = Exceptions.parse(EXCEPTIONS)
        self.assertEqual(exceptions.stale_entries(["etcd/TestV2Get", "etcd/TestHash"]), [])
        self.assertEqual(exceptions.stale_entries(["etcd/TestPut"]), ["etcd/TestV2*", "etcd/TestHash"])

    def test_expected_failure_that_is_also_left_out_is_stale(self):
        exceptions = Exceptions.parse(EXCEPTIONS.replace("TestV2*", "Test*"))
        self.assertEqual(exceptions.stale_entries(["etcd/TestHash"]), ["etcd/TestHash"])

    def test_entry_without_a_reason_is_rejected(self):
        self.assertRaises(msgspec.ValidationError, Exceptions.parse, '[[left_out]]\ntests = ["etcd/TestPut"]')

    def test_committed_list_has_reasons_and_messages(self):
        exceptions = Exceptions.parse(Path(__file__).with_name("exceptions.toml").read_text())
        self.assertTrue(all(group.reason for group in (*exceptions.left_out, *exceptions.failing)))
        self.assertTrue(all(message for group in exceptions.failing for message in group.tests.values()))
