"""Wait for other processes."""

import time
from collections.abc import Callable

TIMEOUT_S = 90


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Poll a condition, and raise ``TimeoutError`` with the description ``what`` if it does not come to hold."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"timed out after {TIMEOUT_S} s waiting until {what}")
        time.sleep(0.05)
