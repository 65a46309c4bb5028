"""A disk that stands still under a node that runs."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from twisted.trial import unittest

from tests.store.samples import SYNCS
from txvbcast.cli.local_cluster import LocalNode

#: Longer than any test takes.
FOR_EVER_US = 600_000_000


def _is_traced(pid: int) -> bool:
    tasks = Path(f"/proc/{pid}/task").iterdir()
    return all("TracerPid:\t0\n" not in (task / "status").read_text() for task in tasks)


@contextlib.contextmanager
def standing_disk(node: LocalNode) -> Iterator[None]:
    """Inside, nothing that ``node`` wants to make durable comes to its end."""
    if shutil.which("strace") is None:
        raise unittest.SkipTest("strace is not installed")
    delay = f"-einject={SYNCS}:delay_enter={FOR_EVER_US}"
    command = ["strace", "-f", "-qq", "-o", os.devnull, f"-etrace={SYNCS}", delay, "-p", str(node.pid)]
    tracer = subprocess.Popen(command, stderr=subprocess.DEVNULL)
    try:
        while not _is_traced(node.pid):
            if tracer.poll() is not None:
                raise unittest.SkipTest("strace may not trace here")
            time.sleep(0.01)
        yield
    finally:
        tracer.terminate()
        tracer.wait()
