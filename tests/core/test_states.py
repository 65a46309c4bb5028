"""The states of the core's machines have types that the type checker enforces."""

import inspect
import subprocess
import sys
from pathlib import Path

from twisted.trial import unittest

from txvbcast.core.base import states

MISTAKES = """
def mistakes(own: OwnState, role: MastershipRole, flight: CoordinatorPhase, vote: ParticipantPhase) -> None:
    print(own is OwnState.NORMAL)
    print(own is OwnState.NROMAL)  # error
    print(own == "nromal")  # error
    print(role in ("starting", "mastre"))  # error
    print(flight != "votign")  # error
    print(vote is CoordinatorPhase.VOTING)  # error
"""


class TypeCheckTests(unittest.TestCase):
    def test_misspelt_state_and_state_of_another_machine_fail_the_type_checker(self) -> None:
        directory = Path(self.mktemp()).resolve()
        directory.mkdir(parents=True)
        source = inspect.getsource(states) + MISTAKES  # importing the module would check the whole package
        (directory / "mistakes.py").write_text(source)
        command = [sys.executable, "-m", "mypy", "--strict", "--config-file=", "--no-error-summary", "mistakes.py"]
        report = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False).stdout
        found = {int(line.split(":")[1]) for line in report.splitlines() if ": error: " in line}
        marked = {number for number, line in enumerate(source.splitlines(), 1) if line.endswith("# error")}
        self.assertEqual(found, marked, report)
