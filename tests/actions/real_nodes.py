"""Support for tests of actions on real node processes."""

import io
import json
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import attrs

from tests.cluster.running import ClusterCase
from txvbcast.cli import main as cli

#: Records each command in the host's journal. A file such as ``check.2`` holds further shell code for that host.
SCRIPT = """\
echo "$1 $(cat)" >> "journal.$VBCAST_NODE_ID"
if [ -e "$1.$VBCAST_NODE_ID" ]; then . "./$1.$VBCAST_NODE_ID"; fi
"""
ACTIONS = """\
actions:
  deploy:
    check: [sh, script, check]
    apply: [sh, script, apply]
    abort: [sh, script, abort]
    args: {version: '[0-9.]*'}
    timeout: 10m
"""
#: Shell code that blocks until the test creates the file ``go``.
BLOCK = "until [ -e go ]; do sleep 0.05; done"


@attrs.frozen
class Ran:
    """The exit code and the output of a ``vbcast`` command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)


class RealActionCase(ClusterCase):
    """Base class for clusters whose nodes have the action ``deploy``."""

    has_other_clients = True

    def configure(self, nodes: int, more: str = "") -> None:
        """Create a cluster without starting it. ``more`` is appended to each node's configuration."""
        self.folder = self.make(nodes).directory
        self.addCleanup((self.folder / "go").touch)
        (self.folder / "script").write_text(SCRIPT)
        for node in self.cluster.nodes.values():
            with node.config.open("a") as config:
                config.write(ACTIONS + more)

    def behave(self, command: str, node_id: int, code: str = "") -> None:
        """Set the shell code that a command runs on one host."""
        (self.folder / f"{command}.{node_id}").write_text(code)

    def journal(self, node_id: int) -> list[str]:
        """Return the commands that a host has started, each with its input."""
        path = self.folder / f"journal.{node_id}"
        return path.read_text().splitlines() if path.exists() else []

    def vbcast(self, *words: str | Path, node_id: int = 1, stdin: str = "") -> Ran:
        """Run ``vbcast`` in this process, through the local socket of a node unless credentials are given."""
        out, err, given = io.StringIO(), io.StringIO(), io.TextIOWrapper(io.BytesIO(stdin.encode()))
        with mock.patch.multiple(sys, stdout=out, stderr=err, stdin=given):
            code = cli.main(["--node", self.cluster[node_id].api.url, *map(str, words)])
        return Ran(code, out.getvalue(), err.getvalue())

    def deploy(self, name: str, *words: str, node_id: int = 1) -> Ran:
        """Run the action with ``name`` as both the run's ID and its input."""
        return self.vbcast("action", "run", "deploy", "--id", name, "--input", "-", *words, node_id=node_id, stdin=name)

    def begin(self, name: str, node_id: int = 1) -> None:
        """Like :meth:`deploy`, without waiting for the hosts."""
        self.cluster[node_id].api.send("POST", "/v1/actions/deploy/runs", body={"id": name, "input": name}, wait_s=10)

    def wait_for_hosts(self, name: str, *states: str, node_id: int = 1) -> None:
        """Wait until the hosts of a run are in these states."""

        def is_reached() -> bool:
            hosts = self.vbcast("action", "show", name, "--json", node_id=node_id).json.get("hosts", ())
            return tuple(host["state"] for host in hosts) == states

        self.wait_until(f"the hosts of run {name} are {states}", is_reached)
