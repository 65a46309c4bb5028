"""Run a program in a new session: ``python hook_launcher.py FOLDER PROGRAM [ARGUMENT...]``.

This is a separate script that replaces itself with the program. Doing the same set-up in the node would require a fork,
which gets slower as the node's memory grows.
"""

from __future__ import annotations

import os
import signal
import sys

#: Files that the program creates are readable by everyone, and writable only by their owner.
UMASK = 0o022


def main(folder: str, *command: str) -> None:
    """Execute ``command`` in ``folder``. If that fails, exit with status 126 or 127, as ``env`` does."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and the program would inherit that
        signal.signal(number, signal.SIG_DFL)
    os.setsid()
    os.umask(UMASK)
    try:
        os.chdir(folder)
        os.execvp(command[0], command)
    except OSError as error:
        missing = isinstance(error, FileNotFoundError)
        sys.stderr.write(f"cannot run {command[0]} in {folder}: {error.strerror}\n")
        sys.exit(127 if missing else 126)


if __name__ == "__main__":
    main(*sys.argv[1:])
