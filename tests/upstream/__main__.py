"""Run Kubernetes' storage tests and etcd's integration tests against real nodes.

The first run downloads and compiles them in .tools/upstream, or $TXVBCAST_TOOLS/upstream. The exit status is 0 if all
results agree with tests/upstream/exceptions.toml, 1 if they do not or no test ran, and 2 if the set-up failed.
"""

import argparse
import functools
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final, NoReturn

import msgspec

from tests import ROOT
from tests.blackbox import machine
from tests.blackbox.lab import make_network
from tests.upstream.clusters import ControlCluster, NodeCluster
from tests.upstream.execution import MEMBERS_MAX, execute
from tests.upstream.suites import SUITES, GoTest, SetupError, Sources
from tests.upstream.verdict import Exceptions, Verdict, count_by_suite, judge, problems
from txvbcast.bench import tools

_EXCEPTIONS: Final = Path(__file__).with_name("exceptions.toml")
#: The extra argument with which the command runs itself inside the namespaces.
_INSIDE: Final = "--inside"


def _pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a regular expression: {error}") from None


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="scripts/upstream-tests", description=__doc__)
    parser.add_argument(
        "pattern",
        nargs="?",
        default="",
        type=_pattern,
        help="regular expression for the start of test names, such as kubernetes or etcd/clientv3/TestKV",
    )
    parser.add_argument("--control", action="store_true", help="test etcd, which must also pass the expected failures")
    parser.add_argument(_INSIDE, action="store_true", help=argparse.SUPPRESS)
    return parser


def main() -> int:
    options = _parser().parse_args()
    try:
        exceptions = Exceptions.parse(_EXCEPTIONS.read_text())
    except msgspec.DecodeError as error:
        raise SetupError(f"{_EXCEPTIONS}: {error}") from None
    if not options.inside:
        if why := machine.lack("namespaces"):
            raise SetupError(f"the tests need iproute2, and root or user namespaces: {why}")
        if subprocess.call([ROOT / "scripts/get-tools", "upstream"], stdout=subprocess.DEVNULL):
            raise SetupError("the download failed; see the output above")
    sources = Sources((tools.directory().parent / "upstream").resolve())
    tests = {test.name: test for suite in SUITES for test in sources.tests(suite)}
    selected = [name for name in tests if options.pattern.match(name)]
    verdicts = {name: Verdict.LEFT_OUT for name in selected if exceptions.leaves_out(name)}
    to_run = [tests[name] for name in selected if name not in verdicts]
    if to_run:
        if not options.inside:
            _build_and_isolate(sources, to_run)
        verdicts |= _run(to_run, exceptions, sources.etcd if options.control else None)
    _print_counts(sources, verdicts)
    found = problems(verdicts, exceptions.stale_entries(tests))
    print(*found, "FAILED" if found else "PASSED", sep="\n")
    return 1 if found else 0


def _build_and_isolate(sources: Sources, tests: list[GoTest]) -> NoReturn:
    """Compile the tests, and run this command again in namespaces that no packet leaves and no process outlives."""
    for package in dict.fromkeys(test.package for test in tests):
        print(f"Compiling {package.name} ...", flush=True)
        sources.build(package)
    command = machine.isolated(sys.executable, "-u", "-m", "tests.upstream", _INSIDE, *sys.argv[1:])
    os.execvp(command[0], command)


def _run(tests: list[GoTest], exceptions: Exceptions, etcd: Path | None) -> dict[str, Verdict]:
    make_network(MEMBERS_MAX)
    logs = Path(tempfile.mkdtemp(prefix="txvbcast-upstream-"))
    print(f"Testing {'etcd' if etcd else 'txvbcast'}; the logs are in {logs}")
    factory = functools.partial(ControlCluster, program=etcd) if etcd else NodeCluster
    verdicts = {}
    for number, test in enumerate(tests, 1):
        began_s = time.monotonic()
        execution = execute(test, factory, logs / test.name)
        expected_failure = None if etcd else exceptions.expected_failure(test.name)
        verdict = verdicts[test.name] = judge(test.function, execution, expected_failure)
        print(f"[{number}/{len(tests)}] {test.name} {verdict.value} ({time.monotonic() - began_s:.1f} s)")
        if verdict.fails_run:
            for line in (*execution.server_errors, f"see {logs / test.name}/test.log"):
                print(f"    {line}")
    return verdicts


def _print_counts(sources: Sources, verdicts: dict[str, Verdict]) -> None:
    by_suite = count_by_suite(verdicts)
    for suite in SUITES:
        if counts := by_suite.get(suite.name):
            text = ", ".join(f"{counts[verdict]} {verdict.value}" for verdict in Verdict if counts[verdict])
            print(f"{suite.name} ({suite.debian_package} {sources.version(suite)}): {text}")


if __name__ == "__main__":
    try:
        sys.exit(main())
    except SetupError as error:
        print(f"scripts/upstream-tests: {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)
