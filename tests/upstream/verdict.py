"""Judge the results of upstream tests by the list of exceptions, ``exceptions.toml``."""

import enum
import re
from collections import Counter
from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase

import msgspec


class Verdict(enum.Enum):
    """The result of one test. The values in capitals fail the run."""

    PASSED = "passed"
    NO_STORE = "used no store"
    LEFT_OUT = "left out"
    EXPECTED_FAILURE = "failed as expected"
    FAILED = "FAILED"
    CRASHED = "CRASHED"
    TIMED_OUT = "TIMED OUT"
    NOT_RUN = "DID NOT RUN"
    UNEXPECTED_PASS = "PASSED UNEXPECTEDLY"

    @property
    def fails_run(self) -> bool:
        return self.value.isupper()


class Execution(msgspec.Struct, frozen=True):
    """The observations from one test's process.

    :ivar status: the exit status, or None if the process was killed at the time limit.
    :ivar clusters: the number of clusters that the test started.
    :ivar server_errors: the crashes and logged bugs of their members.
    """

    status: int | None
    output: str
    clusters: int
    server_errors: tuple[str, ...] = ()


class LeftOut(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Tests that are not run, as names or shell patterns."""

    reason: str
    tests: tuple[str, ...]


class Failing(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Tests that etcd passes and txvbcast fails, each with a string that its output must contain."""

    reason: str
    tests: dict[str, str]


class Exceptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The tests that need not pass."""

    left_out: tuple[LeftOut, ...] = ()
    failing: tuple[Failing, ...] = ()

    @classmethod
    def parse(cls, text: str) -> Exceptions:
        return msgspec.toml.decode(text, type=cls)

    def leaves_out(self, name: str) -> bool:
        return any(fnmatchcase(name, pattern) for group in self.left_out for pattern in group.tests)

    def expected_failure(self, name: str) -> str | None:
        """Return the message with which txvbcast fails a test, or None if it must pass."""
        return next((group.tests[name] for group in self.failing if name in group.tests), None)

    def stale_entries(self, names: Collection[str]) -> list[str]:
        """Return the entries that have no effect on any of the tests ``names``."""
        patterns = [pattern for group in self.left_out for pattern in group.tests]
        failing = [name for group in self.failing for name in group.tests]
        return [
            *(pattern for pattern in patterns if not any(fnmatchcase(name, pattern) for name in names)),
            *(name for name in failing if name not in names or self.leaves_out(name)),
        ]


def judge(function: str, execution: Execution, expected_failure: str | None) -> Verdict:
    """Return the verdict on a Go test function. An expected failure never excuses a crash or a timeout."""

    def has_line(start: str) -> bool:
        return re.search(f"^{re.escape(start)}", execution.output, re.MULTILINE) is not None

    if execution.server_errors:
        return Verdict.CRASHED
    if execution.status is None or has_line("panic: test timed out"):
        return Verdict.TIMED_OUT
    if execution.status == 1 and has_line(f"--- FAIL: {function} "):
        is_expected = expected_failure is not None and expected_failure in execution.output
        return Verdict.EXPECTED_FAILURE if is_expected else Verdict.FAILED
    if execution.status != 0:
        return Verdict.CRASHED
    if not has_line(f"--- PASS: {function} ") or has_line("    --- SKIP") and not has_line("    --- PASS"):
        return Verdict.NOT_RUN
    if expected_failure is not None:
        return Verdict.UNEXPECTED_PASS
    return Verdict.PASSED if execution.clusters else Verdict.NO_STORE


def count_by_suite(verdicts: Mapping[str, Verdict]) -> dict[str, Counter[Verdict]]:
    """Count the verdicts of each suite, whose name is the first part of a test's name."""
    counts: dict[str, Counter[Verdict]] = {}
    for name, verdict in verdicts.items():
        counts.setdefault(name.partition("/")[0], Counter())[verdict] += 1
    return counts


def problems(verdicts: Mapping[str, Verdict], stale_entries: Collection[str] = ()) -> list[str]:
    """Return the reasons why a run with these verdicts, by test name, has failed."""
    found = [f"{verdict.value}: {name}" for name, verdict in verdicts.items() if verdict.fails_run]
    found += [f"exceptions.toml: the entry {entry} has no effect; correct or remove it" for entry in stale_entries]
    found += [
        f"no test of {suite} ran against a store"
        for suite, counts in count_by_suite(verdicts).items()
        if counts.keys() <= {Verdict.LEFT_OUT, Verdict.NO_STORE}
    ]
    if not verdicts:
        found.append("no test was selected; names look like etcd/clientv3/TestKVPut")
    return found
