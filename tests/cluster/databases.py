"""PostgreSQL servers under Patroni, one per cluster node, configured as in ``examples/patroni``."""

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
from tests.net.samples import free_port
from txvbcast.deploy.local_cluster import LocalNode

EXAMPLE: Final = ROOT / "examples" / "patroni"
#: Debian and its derivatives install each PostgreSQL version in a subdirectory of this one.
_INSTALL_DIR: Final = Path("/usr/lib/postgresql")
#: The timeout for Patroni's REST API, which responds within milliseconds unless Patroni is frozen.
_REQUEST_TIMEOUT_S: Final = 2.0


def bin_dir() -> Path:
    """Return the ``bin`` directory of the newest installed PostgreSQL.

    :raises SkipTest: if PostgreSQL is not installed.
    """
    found = sorted(_INSTALL_DIR.glob("*/bin/postgres"), key=lambda path: int(path.parts[-3]))
    if not found:
        raise unittest.SkipTest("PostgreSQL is not installed: it is in Debian's package postgresql")
    return found[-1].parent


def _not_as_root() -> tuple[str, ...]:
    """Return a command prefix that maps root to the user ``postgres``, because PostgreSQL refuses to run as root."""
    if os.geteuid() != 0:
        return ()
    user = pwd.getpwnam("postgres")
    return ("unshare", "--user", f"--map-user={user.pw_uid}", f"--map-group={user.pw_gid}", "--")


class Database:
    """A PostgreSQL server and its Patroni process, which uses one node as its etcd.

    :ivar address: the address on which PostgreSQL listens.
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
        config["postgresql"].update(listen=self.address, connect_address=self.address, bin_dir=str(bin_dir()))
        self.config.write_text(yaml.safe_dump(config))

    def start(self) -> None:
        """Start Patroni, which initializes and starts the server."""
        command = [*_not_as_root(), sys.executable, "-m", "patroni", self.config.name]
        with (self._folder / f"{self.name}.log").open("ab") as log:
            self._process = subprocess.Popen(
                command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, cwd=self._folder, start_new_session=True
            )
        (self._folder / f"{self.name}.pid").write_text(f"{self._process.pid}\n")

    def kill(self) -> None:
        """Kill Patroni and all PostgreSQL processes, even if they are frozen."""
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
        """Return a JSON object from Patroni's REST API, or an empty one if the request fails."""
        try:
            with urllib.request.urlopen(f"http://{self._rest}/{path}", timeout=_REQUEST_TIMEOUT_S) as answer:
                found = json.load(answer)
        except OSError, ValueError:
            return {}
        assert isinstance(found, dict)
        return found


def switch_over(leader: Database, candidate: Database) -> None:
    """Make ``candidate`` the leader with ``patronictl switchover``."""
    command = [Path(sys.executable).parent / "patronictl", "-c", leader.config, "switchover", "--force"]
    subprocess.run(
        [*command, "--leader", leader.name, "--candidate", candidate.name],
        cwd=leader.config.parent,
        check=True,
        capture_output=True,
    )
