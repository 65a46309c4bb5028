"""Tests of the environment that child processes get, from a Python that starts in its caller's locale."""

import os
import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from tests.patience import WAIT_S

IMPORT = "from txvbcast.runtime.children import PYTHON, caller_environ"
RUN = "import subprocess; subprocess.run(['env'], env=caller_environ())"
RUN_HOOK = """
from pathlib import Path
from twisted.internet import reactor
from txvbcast.node.processes.command_process import CommandProcess, CommandSpec
command = CommandSpec(("env",), Path("/"), 600.0, b"", {})
reactor.callWhenRunning(CommandProcess(reactor, command, lambda result: (print(result.printed), reactor.stop())).start)
reactor.run()
"""
RUN_ADAPTER = """
from twisted.internet import task
from txvbcast.adapters.child import ChildProcess
def main(reactor):
    child = ChildProcess(reactor, ["env"], sys.stdout.buffer.write)
    child.start()
    return child.ended()
task.react(main)
"""
#: Python sets its own locale in all but the last three.
LOCALES: tuple[dict[str, str], ...] = (
    {},
    {"LANG": "C.UTF-8", "LC_CTYPE": "POSIX"},
    {"LANG": "C", "LC_CTYPE": ""},
    {"LC_CTYPE": "xx_XX.missing"},
    {"LC_CTYPE": "C.UTF-8"},
    {"LANG": "C.UTF-8"},
    {"LC_ALL": "C"},
)


class LocaleTests(SynchronousTestCase):
    def received(self, program: str, locale: dict[str, str]) -> dict[str, str]:
        """Run a Python program that runs ``env``, and return the printed variables, except the search paths."""
        environment = {"PATH": os.defpath, "PYTHONPATH": str(ROOT), **locale}
        command = [sys.executable, "-c", f"import os, sys\n{program}"]
        lines = subprocess.check_output(command, env=environment, text=True, timeout=WAIT_S).splitlines()
        return dict(line.split("=", 1) for line in lines if not line.startswith(("PATH=", "PYTHONPATH=")))

    def test_child_gets_the_callers_variables(self) -> None:
        for locale in LOCALES:
            self.assertEqual(self.received(f"{IMPORT}; {RUN}", locale), locale)

    def test_command_of_a_hook_or_an_action_gets_the_callers_variables(self) -> None:
        for locale in LOCALES[:5]:
            self.assertEqual(self.received(RUN_HOOK, locale), locale)

    def test_program_of_an_adapter_gets_the_callers_variables(self) -> None:
        for locale in LOCALES[:2]:
            self.assertEqual(self.received(RUN_ADAPTER, locale), locale)

    def test_value_that_the_process_has_set_is_kept(self) -> None:
        for locale, value in ({}, "de_DE.UTF-8"), ({"LC_CTYPE": "POSIX"}, "C"), ({"LANG": "C.UTF-8"}, "C.UTF-8"):
            change = f"os.environ['LC_CTYPE'] = {value!r}"
            for program in (f"{change}; {IMPORT}; {RUN}", f"{IMPORT}; {change}; {RUN}"):
                self.assertEqual(self.received(program, locale), {**locale, "LC_CTYPE": value})

    def test_variable_that_the_process_has_deleted_stays_unset(self) -> None:
        self.assertEqual(self.received(f"{IMPORT}; del os.environ['LC_CTYPE']; {RUN}", {"LC_CTYPE": "POSIX"}), {})

    def test_own_environment_is_unchanged(self) -> None:
        self.assertEqual(list(self.received(f"{IMPORT}; caller_environ(); os.execlp('env', 'env')", {})), ["LC_CTYPE"])

    def test_python_without_ctypes_compares_with_its_initial_variables(self) -> None:
        for locale in LOCALES:
            self.assertEqual(self.received(f"sys.modules['ctypes'] = None; {IMPORT}; {RUN}", locale), locale)


class InterpreterTests(SynchronousTestCase):
    def test_child_ignores_pythonhome_if_its_parent_does(self) -> None:
        program = f"{IMPORT}; import subprocess; subprocess.run([*PYTHON, '-c', 'print(7)'])"
        environment = {"PYTHONHOME": "/no/such/python"}
        command = [sys.executable, "-E", "-c", program]
        self.assertEqual(subprocess.check_output(command, env=environment, cwd=ROOT, timeout=WAIT_S), b"7\n")
