"""Find, signal and reap every process that a command has started, whatever its process group or session.

This process becomes a *child subreaper* (see prctl(2)), so Linux makes it the parent of the command's orphans. Each of
the command's processes is then a child of this one, or descends from such a child. A child remains visible until it is
reaped, so a search that finds none proves that all have ended, however quickly they fork.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import attrs

#: The interval at which spared processes are searched for new descendants. A search reads a file for each process on
#: the machine. The value is a rough choice.
FOLLOW_S: Final = 1.0

_PR_SET_CHILD_SUBREAPER: Final = 36


@attrs.frozen
class ProcessInfo:
    """The state of a process at one time.

    :ivar started: its start time in clock ticks, which distinguishes it from a later process with the same ID.
    :ivar has_exited: whether it is a zombie, and has no thread that still runs.
    """

    pid: int
    parent: int
    group: int
    started: int
    has_exited: bool

    @property
    def is_child(self) -> bool:
        """Whether the current process is its parent."""
        return self.parent == os.getpid()

    @property
    def accepts_signals(self) -> bool:
        """Whether the current process has the permission to signal it."""
        try:
            os.kill(self.pid, 0)
        except OSError as error:
            return not isinstance(error, PermissionError)
        return True


class Descendants:
    """The processes of the command that is started next.

    The children that this process has already, such as those of a shell that has executed it, are *spared*, with their
    descendants. An orphan does not reveal its origin. It is spared if it, or its process group, was seen among those.

    :param helper: a child that starts no processes, and so need not be followed.
    """

    def __init__(self, helper: int) -> None:
        self._helper = helper
        self._follow_s = 0.0
        self._spared: set[tuple[int, int]] = set()
        self._spared_groups: set[int] = set()
        children = _children_by_parent()
        self._spare(_trees(children.pop(os.getpid(), ()), children))

    def reap(self, but: int = 0) -> None:
        """Reap the children that have exited. Stop at the process ``but``, whose exit code the caller needs."""
        with suppress(ChildProcessError):
            while (exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and exited.si_pid != but:
                os.waitpid(exited.si_pid, 0)

    def follow_spared(self) -> None:
        """Record the new descendants of the spared processes from time to time, before they become orphans."""
        if time.monotonic() >= self._follow_s and any(pid != self._helper for pid, _ in self._spared):
            self._follow_s = time.monotonic() + FOLLOW_S
            self.find()

    def find(self) -> list[ProcessInfo]:
        """Return the command's processes, including those that have exited and are not yet reaped."""
        children = _children_by_parent()
        own: list[ProcessInfo] = []
        spared: list[ProcessInfo] = []
        for child in children.pop(os.getpid(), ()):
            is_spared = (child.pid, child.started) in self._spared or child.group in self._spared_groups
            (spared if is_spared else own).append(child)
        self._spare(_trees(spared, children))
        return _trees(own, children)

    def signal(self, processes: Iterable[ProcessInfo], number: int, but: Iterable[int]) -> set[int]:
        """Signal the groups of ``processes``, except the groups in ``but``, and return the groups that were signalled.

        A signal for a group also reaches a child that is being forked. A process that has joined the group of this
        process, or of a spared one, is signalled alone.
        """
        done, shared = set(but), {os.getpgrp(), *self._spared_groups}
        for process in processes:
            with suppress(ProcessLookupError, PermissionError):
                group = os.getpgid(process.pid)  # a daemon may have moved since it was found
                target = process.pid if group in shared else group
                if target not in done:
                    done.add(target)
                    (os.kill if group in shared else os.killpg)(target, number)
        return done.difference(but)

    def _spare(self, processes: list[ProcessInfo]) -> None:
        # A search can miss a process whose parent is just exiting, so a group is kept for as long as it exists.
        self._spared = {(each.pid, each.started) for each in processes}
        self._spared_groups = {each.group for each in processes} | set(filter(_group_exists, self._spared_groups))


@contextmanager
def adopting_orphans(helper: int) -> Iterator[Descendants | None]:
    """Make this process a child subreaper for the block. Yield None if the system does not support that.

    :param helper: see :class:`Descendants`.
    """
    if not (_has_own_proc() and _set_subreaper(True)):
        yield None
        return
    try:
        yield Descendants(helper)
    finally:
        _set_subreaper(False)


def _set_subreaper(is_on: bool) -> bool:
    if sys.platform != "linux":
        return False
    try:
        import ctypes

        prctl = ctypes.CDLL(None).prctl
    except (ImportError, OSError, AttributeError):
        return False
    return bool(prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (is_on, 0, 0, 0))) == 0)


def _has_own_proc() -> bool:
    """Return whether /proc shows this process's PID namespace. The IDs of another would name the wrong processes."""
    try:
        return os.readlink("/proc/self") == str(os.getpid())
    except OSError:
        return False


def _group_exists(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def _children_by_parent() -> dict[int, list[ProcessInfo]]:
    """Read the state of every process on the machine. See proc_pid_stat(5) for the fields.

    Not every kernel has the files that list a process's children.
    """
    children: dict[int, list[ProcessInfo]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, ValueError, IndexError), open(f"/proc/{name}/stat", "rb", buffering=0) as file:
            fields = file.read().rpartition(b")")[2].split()
            parent, group, threads, started = (int(fields[index]) for index in (1, 2, 17, 19))
            has_exited = fields[0] in (b"Z", b"X") and threads <= 1
            children.setdefault(parent, []).append(ProcessInfo(int(name), parent, group, started, has_exited))
    return children


def _trees(roots: Iterable[ProcessInfo], children: dict[int, list[ProcessInfo]]) -> list[ProcessInfo]:
    """Return ``roots`` and their descendants, and remove those from ``children``."""
    found = list(roots)
    for process in found:  # which grows meanwhile
        found += children.pop(process.pid, ())
    return found
