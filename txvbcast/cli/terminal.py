"""Share the controlling terminal between this process's group and the group of a child command."""

import os
import signal
from contextlib import suppress


class Terminal:
    """This process's controlling terminal. If there is none, or it has hung up, no group is in the foreground."""

    def __init__(self) -> None:
        self._fd = -1
        with suppress(OSError):
            self._fd = os.open("/dev/tty", os.O_RDWR | os.O_NONBLOCK)

    @property
    def exists(self) -> bool:
        """Whether this process has a controlling terminal."""
        return self._fd >= 0

    def close(self) -> None:
        """Close the terminal's file descriptor."""
        if self.exists:
            os.close(self._fd)

    def is_foreground(self, group: int) -> bool:
        """Return whether the process group ``group`` receives the terminal's input and signals."""
        try:
            return os.tcgetpgrp(self._fd) == group
        except OSError:
            return False

    def hand_over(self, owner: int, successor: int) -> bool:
        """Put the group ``successor`` in the foreground if the group ``owner`` is there. Return whether it was."""
        if not self.is_foreground(owner):
            return False
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])  # a background process would be stopped
        with suppress(OSError):  # the successor has exited, or the terminal has hung up
            os.tcsetpgrp(self._fd, successor)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return True
