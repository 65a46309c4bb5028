"""Nodes that a fork server starts, at a fraction of the CPU time of a new interpreter.

They are real processes that run the same command as a :class:`LocalNode`. Under ``scripts/test --thorough``, every node
gets a new interpreter.
"""

import functools
import os
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from tests.patience import WAIT_S
from tests.runner.forking import NODE_MODULES, ForkedProcess, ForkServer
from tests.tiers import THOROUGH
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode, is_settled

#: The interval is long enough that polling adds no noticeable load to the cluster.
POLL_INTERVAL_S: Final = 0.1


def _startup_variables() -> dict[str, str]:
    """Return the environment variables that take effect only when an interpreter starts."""
    return {name: value for name, value in os.environ.items() if name.startswith(("PYTHON", "LD_", "TZ"))}


_SERVER_VARIABLES: Final = _startup_variables()


@functools.cache
def _server() -> ForkServer:
    return ForkServer.inherited or ForkServer.start(NODE_MODULES)


def fork_node(config: Path, log: Path, network: str | None = None, directory: Path | None = None) -> ForkedProcess:
    """Start a node.

    :param network: the file of the network namespace to enter.
    :param directory: the working directory, in which the node also finds plugins.
    """
    arguments = "-m", "twisted", "--log-format=text", "vbcast", "--config", str(config)
    return fork(arguments, log, directory or Path.cwd(), network)


def can_fork() -> bool:
    """Return whether a forked process can stand in for a new interpreter."""
    return not THOROUGH and _startup_variables() == _SERVER_VARIABLES


def fork(arguments: Sequence[str], log: Path, directory: Path, network: str | None = None) -> ForkedProcess:
    """Start the equivalent of ``python ARGUMENTS`` in ``directory``."""
    return _server().fork([sys.executable, *arguments], log, directory, network)


@attrs.define(eq=False)
class ForkedNode(LocalNode):
    """A node that is forked, unless it runs another version or needs an interpreter with other variables.

    Its ``program`` may also be a directory that has only plugins.
    """

    def start(self) -> None:
        if self.detached or not can_fork() or self.program and (self.program / "txvbcast").exists():
            super().start()
            return
        self.process = fork_node(self.config, self.log, directory=self.program)

    def freeze(self) -> None:
        if not isinstance(self.process, ForkedProcess):
            super().freeze()
            return
        self.signal(signal.SIGSTOP)
        if not _server().ask(is_stopped=self.process.pid):
            raise ChildProcessError(f"node {self.node_id} exited unexpectedly; its log is {self.log}")


def as_forked(nodes: dict[int, LocalNode]) -> dict[int, LocalNode]:
    """Return a :class:`ForkedNode` in place of each of these nodes, which have not started."""
    return {k: ForkedNode(**attrs.asdict(node, recurse=False)) for k, node in nodes.items()}


def is_settled_on_lowest(documents: Sequence[Any]) -> bool:
    """Return whether nodes with these statuses are settled, and no handback to the lowest of them is still to come.

    Any node may win an election, because one slow fsync outlasts the lowest node's head start.
    """
    return is_settled(documents) and documents[0]["master"] == min(each["node_id"] for each in documents)


class ForkedCluster(LocalCluster):
    """A local cluster of :class:`ForkedNode`, whose waits tolerate a busy machine."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.nodes = as_forked(self.nodes)

    def start(self) -> None:
        """Start every node, and wait until all are normal and the lowest is master."""
        super().start()
        nodes = self.nodes.values()
        self.wait("the lowest node is master", lambda: is_settled_on_lowest([node.status() for node in nodes]))

    def wait(
        self, what: str, condition: Callable[[], bool], timeout_s: float = WAIT_S, interval_s: float = POLL_INTERVAL_S
    ) -> float:
        return super().wait(what, condition, timeout_s, interval_s)

    def wait_settled(self, timeout_s: float = WAIT_S) -> float:
        return super().wait_settled(timeout_s)
