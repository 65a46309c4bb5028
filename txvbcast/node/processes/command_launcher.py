"""Run a program in a new session: ``python command_launcher.py FOLDER LOCK PROGRAM [ARGUMENT...]``.

This is a separate script that replaces itself with the program. Doing the same set-up in the node would require a fork,
which gets slower as the node's memory grows.
"""

import fcntl
import os
import signal
import sys

#: Files that the program creates are readable by everyone, and writable only by their owner.
UMASK = 0o022
#: The lowest file descriptor for the lock. Shell scripts use and close the low ones.
LOCK_DESCRIPTOR = 100
#: The variable that carries the program's ``LC_CTYPE`` past this script's Python, which may set its own. It is no
#: argument, because a running node uses the script of whichever version is installed.
_SAVED_LOCALE = b"TXVBCAST_SAVED_LC_CTYPE"


def saved_locale(value: bytes | None) -> dict[bytes, bytes]:
    """Return the variable that makes this script give the program ``value`` as its ``LC_CTYPE``, or none for None."""
    return {_SAVED_LOCALE: b"unset" if value is None else b"=" + value}


def _restore_locale() -> None:
    saved = os.environb.pop(_SAVED_LOCALE, b"")
    if saved == b"unset":
        os.environb.pop(b"LC_CTYPE", None)
    elif saved:
        os.environb[b"LC_CTYPE"] = saved.removeprefix(b"=")


def main(folder: str, lock: str, *command: str) -> None:
    """Execute ``command`` in ``folder``. If that fails, exit with status 126 or 127, as ``env`` does.

    :param folder: an empty string keeps the node's working directory and its umask.
    :param lock: a file for :func:`take_over`, or an empty string.
    """
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and the program would inherit that
        signal.signal(number, signal.SIG_DFL)
    os.setsid()
    _restore_locale()
    if folder:
        os.umask(UMASK)
    try:
        if lock:
            take_over(lock)
    except OSError as error:
        sys.stderr.write(f"cannot lock {lock}: {error.strerror}\n")
        sys.exit(126)
    try:
        if folder:
            os.chdir(folder)
        os.execvp(command[0], command)
    except OSError as error:
        missing = isinstance(error, FileNotFoundError)
        sys.stderr.write(f"cannot run {command[0]} in {folder or os.curdir}: {error.strerror}\n")
        sys.exit(127 if missing else 126)


def take_over(lock: str) -> None:
    """Lock a file until this process exits. If an earlier command holds the lock, kill its process group first.

    A POSIX record lock survives ``exec``, but child processes do not inherit it. A daemon that the earlier command has
    started is therefore neither waited for nor killed.
    """
    os.makedirs(os.path.dirname(lock), mode=0o700, exist_ok=True)
    opened = os.open(lock, os.O_RDWR | os.O_CREAT, 0o600)
    descriptor = fcntl.fcntl(opened, fcntl.F_DUPFD, LOCK_DESCRIPTOR)
    os.close(opened)
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError, PermissionError:
        holder = os.pread(descriptor, 32, 0).strip()
        try:  # noqa: SIM105 - importing contextlib would slow down every start
            os.killpg(int(holder), signal.SIGKILL)
        except OSError, ValueError:
            pass  # it has just exited, or runs as another user and is waited for
        fcntl.lockf(descriptor, fcntl.LOCK_EX)
    os.pwrite(descriptor, b"%-32d" % os.getpid(), 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
