"""PostgreSQL servers under Patroni beside the nodes of a cluster, configured as in ``examples/patroni``."""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any, Final

import yaml
from twisted.trial import unittest

from tests import ROOT
from tests.blackbox.machine import is_reference
from tests.net.samples import free_port
from txvbcast.cli.local_cluster import LocalNode

EXAMPLE: Final = ROOT / "examples" / "patroni"
#: Of Debian and its relatives, for each version.
_PROGRAMS: Final = Path("/usr/lib/postgresql")
#: An answer of Patroni takes milliseconds, unless it is stopped.
_ANSWER_S: Final = 2.0


def programs() -> Path:
    """The folder with the programs of the newest PostgreSQL that is installed.

    :raises SkipTest: there is none, and this is no machine where nothing may be missing.
    """
    found = sorted(_PROGRAMS.glob("*/bin/postgres"), key=lambda path: int(path.parts[-3]))
    if not found:
        failure = RuntimeError if is_reference() else unittest.SkipTest
        raise failure("PostgreSQL is not installed: it is in Debian's package postgresql")
    return found[-1].parent


def _not_as_root() -> tuple[str, ...]:
    """Before a command: PostgreSQL refuses to run as root.  For the command, what is root's is that user's."""
    if os.geteuid() != 0:
        return ()
    user = pwd.getpwnam("postgres")
    return ("unshare", "--user", f"--map-user={user.pw_uid}", f"--map-group={user.pw_gid}", "--")


class Database:
    """A PostgreSQL server with its Patroni, on the machine of a node.

    :ivar address: where it takes connections.
    """

    def __init__(self, folder: Path, node: LocalNode) -> None:
        self.name = f"pg{node.node_id}"
        self.address = f"127.0.0.1:{free_port()}"
        self._folder = folder
        self._rest = f"127.0.0.1:{free_port()}"
        self._process: subprocess.Popen[bytes] | None = None
        self.config = folder / f"{self.name}.yaml"
        config = yaml.safe_load((EXAMPLE / self.config.name).read_text())
        config["etcd3"]["host"] = yaml.safe_load(node.config.read_text())["listen"]["etcd"]
        config["restapi"].update(listen=self._rest, connect_address=self._rest)
        config["postgresql"].update(listen=self.address, connect_address=self.address, bin_dir=str(programs()))
        self.config.write_text(yaml.safe_dump(config))

    def start(self) -> None:
        """Start Patroni, which makes and starts the server."""
        command = [*_not_as_root(), sys.executable, "-m", "patroni", self.config.name]
        with (self._folder / f"{self.name}.log").open("ab") as log:
            self._process = subprocess.Popen(
                command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, cwd=self._folder, start_new_session=True
            )
        (self._folder / f"{self.name}.pid").write_text(f"{self._process.pid}\n")

    def kill(self) -> None:
        """End all its processes at once, whether they are stopped or not."""
        if self._process is None:
            return
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._process = None
        with contextlib.suppress(FileNotFoundError):
            postmaster = (self._folder / self.name / "postmaster.pid").read_text().split()[0]
            children = Path(f"/proc/{postmaster}/task/{postmaster}/children").read_text().split()
            for pid in (postmaster, *children):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)

    def ask(self, path: str) -> dict[str, Any]:
        """A document of Patroni; empty while it cannot be had."""
        try:
            with urllib.request.urlopen(f"http://{self._rest}/{path}", timeout=_ANSWER_S) as answer:
                found = json.load(answer)
        except (OSError, ValueError):
            return {}
        assert isinstance(found, dict)
        return found


def switch_over(leader: Database, candidate: Database) -> None:
    """Have another server lead, as an operator would."""
    command = [Path(sys.executable).parent / "patronictl", "-c", leader.config, "switchover", "--force"]
    subprocess.run(
        [*command, "--leader", leader.name, "--candidate", candidate.name],
        cwd=leader.config.parent,
        check=True,
        capture_output=True,
    )
