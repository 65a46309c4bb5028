"""``python -m tests.blackbox --seed N --minutes M``: run a session in its own namespaces.

The exit status is 0 if all checks pass, 1 if any fails, and 2 if this machine cannot run a session.
"""

import argparse
import os
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.blackbox import machine, nemesis
from tests.blackbox.scenarios import SCENARIOS
from tests.blackbox.session import Plan, Report, Session
from tests.blackbox.whole import WholeSession

REPORT: Final = "report.json"
#: The extra argument with which the command runs itself inside the namespaces.
_INSIDE: Final = "--inside"
_UNSUPPORTED: Final = 2


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.blackbox", description="Inject faults into a real cluster.")
    parser.add_argument(
        "--story",
        default="attack",
        choices=("attack", "whole", *SCENARIOS),
        help="attack (default): random faults; whole: random faults while all features are in use; or a fixed scenario",
    )
    parser.add_argument("--seed", type=int, default=1, help="seed that determines the faults (default: 1)")
    parser.add_argument("--nodes", type=int, default=3, choices=range(3, 8), help="number of nodes (default: 3)")
    parser.add_argument("--episodes", type=int, help="maximum number of episodes, each with one or two faults")
    parser.add_argument("--minutes", type=float, help="maximum duration, excluding the final checks")
    kinds = [kind.__name__ for kind in (*nemesis.KINDS, *nemesis.SOLE_KINDS)]
    parser.add_argument("--only", action="append", choices=kinds, help="inject only this kind of fault; repeatable")
    parser.add_argument("--heartbeat-timeout", type=float, metavar="SECONDS", help="raise it on a busy machine")
    parser.add_argument("--upgrade-from", metavar="COMMIT", help="with --story whole: begin with a rolling upgrade")
    parser.add_argument("--directory", type=Path, help="output directory (default: a new temporary directory)")
    parser.add_argument(_INSIDE, action="store_true", help=argparse.SUPPRESS)
    return parser


def main() -> int:
    """Re-execute this command inside new namespaces, or run the session if already inside them."""
    parser = _parser()
    options = parser.parse_args()
    if options.story not in SCENARIOS and options.episodes is None and options.minutes is None:
        parser.error("a limit is required: --minutes M or --episodes E")
    session = WholeSession if options.story == "whole" else Session
    kinds = frozenset(kind.__name__ for kind in session.kinds)
    only = frozenset(options.only or kinds)
    if only - kinds:
        parser.error(f"--only {min(only - kinds)} is not available with --story {options.story}")
    if options.upgrade_from and session is not WholeSession:
        parser.error("--upgrade-from needs --story whole")
    directory = options.directory or Path(tempfile.mkdtemp(prefix="txvbcast-blackbox-")) / "session"
    if options.inside:
        more = (options.episodes, options.minutes, options.heartbeat_timeout, options.upgrade_from)
        return _inside(session, Plan(options.story, options.seed, options.nodes, directory, only, *more))
    why = machine.lack("namespaces")
    if not why:
        again = [
            sys.executable,
            "-m",
            "tests.blackbox",
            *sys.argv[1:],
            _INSIDE,
            "--directory",
            str(directory.absolute()),
        ]
        words = machine.isolated(*again)
        os.execvp(words[0], words)  # killing this process then kills the session and all its children
    _print(f"this machine cannot run a session: {why}")
    return _UNSUPPORTED


def _inside(session: type[Session], plan: Plan) -> int:
    report = session(plan, _print).run()
    report.save(plan.directory / REPORT)
    _summarize(plan, report)
    return 1 if report.complaints else 0


def _summarize(plan: Plan, report: Report) -> None:
    for need, why in report.missing.items():
        _print(f"skipped the faults that need {need}: {why}")
    for anomaly, noticed in report.lies.items():
        _print(f"detected the injected anomaly: {anomaly}: {noticed[:200]}")
    for workload, counts in report.work.items():
        _print(f"{workload}: {counts}")
    if report.stalls_s:
        _print(f"seconds until writes committed during a fault: {report.stalls_s}")
    _print(f"kinds: {dict(report.kinds)}")
    _print(f"{len(report.episodes)} episodes, {report.lives} incarnations of {report.nodes} nodes, {report.outcomes}")
    for complaint in report.complaints:
        _print(f"VIOLATION: {complaint}")
    _print(f"seed {plan.seed}: {'FAILED' if report.complaints else 'passed'}; files in {plan.directory}")


def _print(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
