"""Faults that make disks slow, full or failing.

A node whose disk fails must exit, log the reason in one line, and never report a failed write as durable. A node whose
disk is full must stop, and restart automatically once there is free space.
"""

import os
import random
import re
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar, Final, Self

import attrs

from tests.blackbox.disturbance import Disturbance, Violation
from tests.blackbox.lab import SMALL_DISK_MIB, Lab, LabNode
from tests.store.samples import SYNCS

#: SQLite's and the operating system's messages for EIO.
_IO_ERROR: Final = "disk I/O error|Input/output error"
#: The system calls that fail, their error code, and a pattern for the node's log message.
_WAYS_TO_FAIL: Final = (
    (SYNCS, "EIO", _IO_ERROR),
    ("pwrite64,pwritev,pwritev2", "EIO", _IO_ERROR),
    ("pwrite64,pwritev,pwritev2", "ENOSPC", "full"),
)
#: How long to wait for a node to hit the disk error.
_END_S: Final = 60.0


@attrs.define(eq=False)
class Tracer:
    """An strace process that injects faults into the system calls of a running node."""

    _process: subprocess.Popen[bytes] | None = None

    def attach(self, lab: Lab, node: LabNode, calls: str, injection: str) -> None:
        """Apply ``injection`` to ``calls`` in every thread, and wait until all threads are traced."""
        command = ["strace", "-f", "-qq", "-o", os.devnull, f"-etrace={calls}", f"-einject={calls}:{injection}"]
        pid = node.pid
        self._process = subprocess.Popen([*command, "-p", str(pid)], stderr=subprocess.DEVNULL)
        # The injected fault may kill the node before it is seen to be traced.
        lab.wait(f"node {node.node_id} is traced", lambda: not node.runs or _is_traced(pid))

    def detach(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGTERM)
        self._process.wait()


def _is_traced(pid: int) -> bool:
    try:
        tasks = list(Path(f"/proc/{pid}/task").iterdir())
        return all("TracerPid:\t0\n" not in (task / "status").read_text() for task in tasks)
    except FileNotFoundError, ProcessLookupError:  # a thread or the node has just exited
        return False


@attrs.define(eq=False)
class _Traced(Disturbance):
    """A fault that strace injects into one node."""

    needs: ClassVar[tuple[str, ...]] = ("tracing",)
    nodes: tuple[int, ...]
    _tracer: Tracer = attrs.field(factory=Tracer, init=False, repr=False)

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),))


@attrs.define(eq=False)
class SlowDisk(_Traced):
    """Every sync call of a node is delayed."""

    delay_ms: int = 100

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Choose a node and a delay, which may exceed the heartbeat timeout."""
        return cls((rng.choice(node_ids),), rng.choice((20, 100, 300, 1200)))

    def begin(self, lab: Lab) -> None:
        self._tracer.attach(lab, lab[self.nodes[0]], SYNCS, f"delay_enter={self.delay_ms * 1000}")

    def heal(self, lab: Lab) -> None:
        self._tracer.detach()


@attrs.define(eq=False)
class KillAtSync(_Traced):
    """A node is killed at its ``number``-th sync call from now."""

    alone: ClassVar[bool] = True
    number: int = 1

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),), rng.randint(1, 6))

    def begin(self, lab: Lab) -> None:
        """Inject the signal, and wait until client writes have triggered it."""
        node = lab[self.nodes[0]]
        self._tracer.attach(lab, node, SYNCS, f"signal=SIGKILL:when={self.number}")
        lab.wait(f"node {node.node_id} has been killed at a sync", lambda: not node.runs)
        node.reap()

    def heal(self, lab: Lab) -> None:
        self._tracer.detach()
        lab[self.nodes[0]].start()


def await_exit(lab: Lab, node: LabNode, reason: str) -> None:
    """Wait until a node exits because of a disk error.

    :raises Violation: if its exit status is not 1, or its last "stopping" log line does not match ``reason``.
    """
    lab.wait(f"node {node.node_id} has exited because of a disk error", lambda: not node.runs, _END_S)
    assert node.process is not None
    status = node.process.returncode
    node.reap()
    word = f"stopping node {node.node_id}: "
    lines = [line for line in node.log.read_text(errors="replace").splitlines() if word in line]
    if status != 1 or not lines or not re.search(reason, lines[-1]):
        raise Violation(f"node {node.node_id} exited after a disk error with status {status}, and logged {lines[-1:]}")


def _times_full(node: LabNode) -> int:
    """Return how often a node has stopped because its disk was full."""
    return node.log.read_text(errors="replace").count("waiting for free space: this node restarts when")


def _await_absence(lab: Lab, node: LabNode, times: int) -> None:
    """Wait until a node has stopped for a full disk more than ``times`` times."""
    lab.wait(f"node {node.node_id} waits for free space", lambda: _times_full(node) > times, _END_S)


@attrs.define(eq=False)
class FailDisk(_Traced):
    """One kind of system call fails on a node, which must then stop."""

    alone: ClassVar[bool] = True
    calls: str = SYNCS
    error: str = "EIO"
    reason: str = _IO_ERROR

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls((rng.choice(node_ids),), *rng.choice(_WAYS_TO_FAIL))

    def begin(self, lab: Lab) -> None:
        """Inject the error, and wait until the node exits or, for ENOSPC, waits for free space."""
        node = lab[self.nodes[0]]
        lab.wait_serving(node.node_id)  # a node that is still starting logs a different message
        times = _times_full(node)
        self._tracer.attach(lab, node, self.calls, f"error={self.error}")
        if self.error == "ENOSPC":
            _await_absence(lab, node, times)
        else:
            await_exit(lab, node, self.reason)

    def heal(self, lab: Lab) -> None:
        """Stop injecting the error, and start the node unless it restarts automatically."""
        self._tracer.detach()
        node = lab[self.nodes[0]]
        if node.runs:
            lab.wait_serving(node.node_id)
        else:
            node.start()


@attrs.define(eq=False)
class FillDisk(Disturbance):
    """The highest node's small disk is filled completely. The node must stop until there is free space."""

    needs: ClassVar[tuple[str, ...]] = ("small disk",)
    alone: ClassVar[bool] = True
    nodes: tuple[int, ...]

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Choose the highest node, which is the only one with a small disk."""
        return cls((max(node_ids),))

    def begin(self, lab: Lab) -> None:
        """Fill the disk, and wait until client writes have made the node stop."""
        node = lab[self.nodes[0]]
        lab.wait_serving(node.node_id)
        times = _times_full(node)
        with filler(node).open("wb", buffering=0) as file:
            left = SMALL_DISK_MIB << 20
            try:
                while left:
                    left -= file.write(bytes(min(left, 1 << 16)))
            except OSError:  # the disk is full
                pass
        _await_absence(lab, node, times)

    def heal(self, lab: Lab) -> None:
        """Free the space, and wait until the node has restarted automatically."""
        node = lab[self.nodes[0]]
        filler(node).unlink()
        lab.wait_serving(node.node_id)


def filler(node: LabNode) -> Path:
    """Return the file that exists while :class:`FillDisk` fills the disk of ``node``."""
    return node.data_dir / "filler"
