"""Sample a quantity in the background, and keep its highest value."""

import threading
from collections.abc import Callable


class PeakSampler:
    """A context manager that calls ``read`` in a thread every ``interval_s``.

    :ivar peak: the highest value so far, or 0.
    """

    def __init__(self, read: Callable[[], int], interval_s: float) -> None:
        self._read = read
        self._interval_s = interval_s
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._poll, daemon=True)
        self.peak = 0

    def __enter__(self) -> PeakSampler:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _poll(self) -> None:
        while not self._over.wait(self._interval_s):
            self.peak = max(self.peak, self._read())
