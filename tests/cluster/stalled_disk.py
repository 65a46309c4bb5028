"""Stall the disk of a running node."""

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Iterator

from twisted.trial import unittest

from tests.store.samples import SYNCS
from txvbcast.bench.slowdowns import tracers_of
from txvbcast.deploy.local_cluster import LocalNode

#: Longer than any test takes.
FOREVER_US = 600_000_000


@contextlib.contextmanager
def stalled_disk(node: LocalNode) -> Iterator[None]:
    """Block all sync system calls of ``node`` for the duration of the context."""
    if shutil.which("strace") is None:
        raise unittest.SkipTest("strace is not installed")
    delay = f"-einject={SYNCS}:delay_enter={FOREVER_US}"
    command = ["strace", "-f", "-qq", "-o", os.devnull, f"-etrace={SYNCS}", delay, "-p", str(node.pid)]
    tracer = subprocess.Popen(command, stderr=subprocess.DEVNULL)
    try:
        while 0 in tracers_of(node.pid):
            if tracer.poll() is not None:
                raise unittest.SkipTest("strace is not permitted to attach to processes here")
            time.sleep(0.01)
        yield
    finally:
        tracer.terminate()
        tracer.wait()
