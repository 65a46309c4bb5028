"""Runs a program in a session of its own: ``python hook_launcher.py FOLDER PROGRAM [ARGUMENT...]``.

A script of its own, which this process becomes in turn: what it does could otherwise only be done behind a fork, which
takes the longer the more memory a node has.
"""

from __future__ import annotations

import os
import signal
import sys

#: Files that the program makes can be read by others, and written by their owner alone.
UMASK = 0o022


def main(folder: str, *command: str) -> None:
    """Become the program ``command``, in ``folder``; exits with 126 or 127, as ``env`` does, if that cannot be."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # which Python ignores, and the program would then
        signal.signal(number, signal.SIG_DFL)
    os.setsid()
    os.umask(UMASK)
    try:
        os.chdir(folder)
        os.execvp(command[0], command)
    except OSError as error:
        missing = isinstance(error, FileNotFoundError)
        sys.stderr.write(f"{command[0]} cannot be run in {folder}: {error.strerror}\n")
        sys.exit(127 if missing else 126)


if __name__ == "__main__":
    main(*sys.argv[1:])
