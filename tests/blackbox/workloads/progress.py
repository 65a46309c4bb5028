"""Writers that know all nodes, and that planned faults must neither fail nor stop."""

import contextlib
import time
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Final

from tests.blackbox.disturbance import Violation
from tests.blackbox.lab import Lab
from tests.blackbox.ports import eventually, read_keys
from tests.blackbox.workloads.base import Step, Workload

PREFIX: Final = "progress/"
#: How long the writers may make no progress in a cluster that should be available.
STALL_S: Final = 45.0


def await_commits(lab: Lab, when: str) -> None:
    """Wait until each writer has committed a write that began after this call.

    :raises Violation: if one does not.
    """
    wanted = {port: lab.commits[port] + 2 for port in Progress.required}

    def stalled() -> list[str]:
        return [port for port, count in wanted.items() if lab.commits[port] < count]

    try:
        lab.wait("writes commit", lambda: not stalled(), STALL_S)
    except TimeoutError:
        raise Violation(f"the {' and '.join(stalled())} client committed nothing for {STALL_S:.0f} s {when}") from None


class Progress(Workload):
    """A native and a gRPC client that write each key once."""

    settings = {"etcd": {"drain_timeout": "20s"}}
    required = ("native", "etcd")
    pause_s = 0.1

    def __init__(self, lab: Lab, seed: int) -> None:
        super().__init__(lab, seed)
        self._acknowledged: set[str] = set()
        self._errors: list[str] = []

    def steps(self) -> Iterable[Step]:
        return [partial(self._write, port) for port in self.required]

    def _write(self, port: str) -> None:
        key = f"{PREFIX}{next(self.numbers)}"
        try:
            if port == "native":
                self.ports.native(min(self.lab.nodes)).put(key, port, timeout=STALL_S / 2)
            else:
                self.ports.etcd(*self.lab.nodes).call("Put", STALL_S / 2, key=key.encode(), value=b"etcd")
        except Exception as error:
            self._errors.append(f"{time.strftime('%T')} {port}: {error!r}")
            raise
        self._acknowledged.add(key)
        self.done[port] += 1
        self.lab.commits[port] += 1

    @contextlib.contextmanager
    def without_failures(self, what: str) -> Iterator[None]:
        """Raise :class:`Violation` if a write fails that overlaps the block."""
        await_commits(self.lab, f"before {what}")
        self._errors.clear()
        yield
        await_commits(self.lab, f"after {what}")
        if self._errors:
            raise Violation(f"{len(self._errors)} writes failed during {what}: {self._errors[:3]}")

    def check(self) -> Iterator[str]:
        for k, node in self.lab.nodes.items():
            keys = eventually(self.lab, f"node {k} lists its keys", partial(read_keys, node.api, PREFIX))
            if lost := self._acknowledged - keys.keys():
                yield f"node {k} lacks {len(lost)} acknowledged writes, such as {min(lost)}"
