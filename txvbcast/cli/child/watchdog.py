"""Kill a command's process group if this process dies, even by SIGKILL."""

import os
import subprocess
from contextlib import suppress
from typing import Final

_SCRIPT: Final = 'read group && [ "$group" ] && ! read finished && kill -s KILL -- "-$group"'


class Watchdog:
    """A shell in a session of its own, which reads a group's ID from a pipe, and kills it if no second line follows.

    :ivar pid: the shell's process ID.
    """

    def __init__(self) -> None:
        self._shell = subprocess.Popen(
            ("/bin/sh", "-c", _SCRIPT), 0, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True
        )
        self.pid = self._shell.pid

    def guard_own_group(self) -> None:
        """Name the calling process's group as the one to kill.

        The child calls this before it executes the command, because its parent could die before doing so. The pipe is
        unbuffered, so this needs no lock that another thread may have held at the fork.
        """
        self._write(b"%d\n" % os.getpgrp())

    def dismiss(self) -> None:
        """Make the shell exit without killing the group, and reap it."""
        self._write(b"\n")
        self.close()

    def close(self) -> None:
        """Reap the shell, which first kills the group unless it was dismissed."""
        self._shell.__exit__(None, None, None)

    def _write(self, line: bytes) -> None:
        assert self._shell.stdin is not None
        if not self._shell.stdin.closed:
            with suppress(BrokenPipeError):
                self._shell.stdin.write(line)
