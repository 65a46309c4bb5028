"""Hosts on which an operator installs one version after another: each has an installation, and programs that use it."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.patience import WAIT_S


class Host:
    """A directory with the commands ``python`` and ``vbcast``, which run the installed version.

    :param variables: the environment of the host's programs.
    :ivar programs: the programs that have been started and not stopped, by name.
    """

    def __init__(self, directory: Path, variables: Mapping[str, str]) -> None:
        self.directory = directory
        self.programs: dict[str, subprocess.Popen[bytes]] = {}
        self._environment = {"PATH": f"{directory / 'bin'}{os.pathsep}{os.environ['PATH']}", **variables}
        (directory / "bin").mkdir(parents=True)
        self.write_script("vbcast", '#!/bin/sh\nexec python -m txvbcast.cli.main "$@"\n')

    def write_script(self, name: str, text: str) -> None:
        """Add a command to the host."""
        path = self.directory / "bin" / name
        path.write_text(text)
        path.chmod(0o755)

    def install(self, tree: Path) -> None:
        """Make new processes run the version in ``tree``, with the plugins in the host's directory."""
        path = shlex.quote(f"{tree}{os.pathsep}{self.directory}")
        self.write_script("python", f'#!/bin/sh\nPYTHONPATH={path} exec {shlex.quote(sys.executable)} "$@"\n')

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a command line that must succeed."""
        done = subprocess.run(
            shlex.split(command),
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
        )
        if done.returncode:
            raise AssertionError(f"{command} exited with {done.returncode} on {self.directory}: {done.stderr}")
        return done

    def start(self, name: str, *words: object) -> None:
        """Start a program in a process group of its own."""
        with (self.directory / f"{name}.log").open("ab") as log:
            self.programs[name] = subprocess.Popen(
                list(map(str, words)),
                cwd=self.directory,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def log(self, name: str) -> str:
        """Return the output of all runs of a program."""
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def check_running(self) -> None:
        """Fail if a program has exited by itself."""
        for name, process in self.programs.items():
            if process.poll() is not None:
                raise AssertionError(f"{name} exited with {process.returncode} on {self.directory}: {self.log(name)}")

    def signal_all(self, number: int) -> None:
        """Send a signal to each program."""
        for process in self.programs.values():
            process.send_signal(number)

    def stop(self, name: str) -> None:
        """Send SIGTERM to a program, and wait until it has exited."""
        process = self.programs.pop(name)
        process.terminate()
        process.wait(WAIT_S)

    def stop_all(self) -> None:
        """Stop the programs in the reverse order of their starts, even if they are frozen."""
        self.signal_all(signal.SIGCONT)
        for name in reversed(list(self.programs)):
            self.stop(name)
