"""Throttle a node's process, as a hypervisor does during a live migration."""

import contextlib
import signal
import threading
from collections.abc import Iterator

from txvbcast.deploy.local_cluster import LocalNode

#: The end of the line that a master logs when it leaves for lack of CPU.
STARVED = "this node alone is short of CPU"


@contextlib.contextmanager
def throttled(node: LocalNode, stopped_s: float = 0.19, running_s: float = 0.01) -> Iterator[None]:
    """Stop and continue a node's process again and again."""
    over = threading.Event()

    def cycle() -> None:
        while not over.wait(running_s):
            node.signal(signal.SIGSTOP)
            over.wait(stopped_s)
            node.signal(signal.SIGCONT)

    thread = threading.Thread(target=cycle, daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
