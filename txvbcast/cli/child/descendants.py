"""Find, signal and reap the processes that a command has started, whatever their process group or session.

This process becomes a *child subreaper* (see prctl(2)), so Linux makes it the parent of the command's orphans. Each of
the command's processes is then a child of this one, or descends from such a child. A child exists until it is reaped,
so a search that finds none proves that all have ended, however quickly they fork.

A process that ``/proc`` hides, as with systemd's ``ProtectProc``, is found and signalled after the visible ones have
ended.

Of the processes that stem from earlier children, only one that becomes an orphan in a new process group within a second
of its start is taken for the command's.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, islice
from typing import Final

from txvbcast.cli.child import process_table
from txvbcast.cli.child.process_table import ProcessInfo, group_exists, read_child, read_processes
from txvbcast.cli.child.watchdog import Watchdog

#: The interval at which spared processes are searched for new descendants. A search reads a file for each process on
#: the machine. The value is a rough choice.
FOLLOW_S: Final = 1.0
#: The number of process IDs that one step of the search for hidden children tries. A step takes about 0.1 s.
PROBES_PER_STEP: Final = 100_000

_PR_SET_CHILD_SUBREAPER: Final = 36


class CommandGroup:
    """The processes of a command of which only the process group is tracked.

    :ivar command: the command's own process, which leads that group. The caller sets it, and reaps it.
    :ivar has_group: false once the group is known to have ended. Its ID may then be reused.
    """

    command: subprocess.Popen[bytes]
    has_group = True

    @property
    def group(self) -> int:
        """The ID of the command's process group."""
        return self.command.pid

    def follow(self) -> None:
        """Keep track of the processes while the command runs."""

    def find(self) -> list[ProcessInfo]:
        """Return the command's processes that can be seen."""
        return [each for each in read_processes() if each.group == self.group]

    def running_in_group(self) -> list[ProcessInfo] | None:
        """Return the visible processes that run in the command's group, or None if not even a hidden one does."""
        before = None
        for _ in range(2):  # one search can miss the child of a process that forks and exits
            self.follow()
            if not group_exists(self.group):
                return None
            members = [each for each in read_processes() if each.group == self.group]
            if (running := [each for each in members if not each.has_exited]) or not members:
                return running
            if members == before:
                return None  # only zombies that this process cannot reap
            before = members
        return []

    def signal(self, targets: Iterable[int], number: int) -> None:
        """Send a signal to each target. As for kill(2), a negative number names a group."""
        for target in targets:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(target, number)

    def targets(self, processes: Iterable[ProcessInfo]) -> set[int]:
        """Return the targets for a signal that is to reach those of ``processes`` outside the command's group."""
        return set()

    def orphan_targets(self, found: Sequence[ProcessInfo]) -> set[int]:
        """Return the targets for a signal to the orphans outside the command's group, given all its processes."""
        return set()

    def have_ended(self, found: Sequence[ProcessInfo], were_killed: bool) -> bool:
        """Return whether nothing is left to wait for, given the result of :meth:`find` after the command's exit."""
        only_zombies = bool(found) and all(each.has_exited for each in found)  # in a container, nothing may reap them
        return were_killed or only_zombies or not process_table.group_accepts_signals(self.group)


class Descendants(CommandGroup):
    """All processes of the command that is started next.

    The children that this process has already, such as those of a shell that has executed it, are *spared*, with their
    descendants. An orphan does not reveal its origin. It is spared if it, or its process group, was seen among those.

    /proc can hide a process, for example one of another user. Such a child is found by trying process IDs. That is
    slow, so it happens only when all visible processes have ended, and this process still has a child.
    """

    def __init__(self, watchdog: Watchdog) -> None:
        self._watchdog = watchdog
        self._follow_s = 0.0
        self._spared: set[tuple[int, int]] = set()
        self._spared_groups: set[int] = set()
        self._foreign_groups: set[int] = set()  # those with a member that does not descend from this process
        self._hidden: set[int] = set()
        self._untried: Iterator[int] | None = None  # the rest of the current search for hidden children
        self._assigned_before = process_table.pids_assigned()
        children = _by_parent(read_processes())
        self._spare(_trees(children.pop(os.getpid(), ()), children))

    def follow(self) -> None:
        """Reap orphans, and record the new descendants of the spared processes before those become orphans."""
        self._reap()
        if time.monotonic() >= self._follow_s and self._has_spared:
            self._follow_s = time.monotonic() + FOLLOW_S
            self.find()

    def find(self) -> list[ProcessInfo]:
        """Return the command's processes, including those that have exited and are not yet reaped."""
        self._reap()
        visible = read_processes()
        hidden = list(filter(None, map(read_child, self._hidden.difference(each.pid for each in visible))))
        self._hidden = {each.pid for each in hidden}
        children = _by_parent([*visible, *hidden])
        own: list[ProcessInfo] = []
        spared: list[ProcessInfo] = []
        for child in children.pop(os.getpid(), ()):
            is_spared = (child.pid, child.started) in self._spared or child.group in self._spared_groups
            (spared if is_spared else own).append(child)
        self._spare(_trees(spared, children))
        found = _trees(own, children)
        self._foreign_groups = {each.group for each in chain.from_iterable(children.values())}
        return found

    def targets(self, processes: Iterable[ProcessInfo]) -> set[int]:
        return self._targets(processes, set())

    def orphan_targets(self, found: Sequence[ProcessInfo]) -> set[int]:
        # A group that a running parent has split off is left to that parent, which may be stopping it gracefully.
        running = [each for each in found if not each.has_exited]
        groups = {each.pid: each.group for each in running}
        supervised = {each.group for each in running if groups.get(each.parent, each.group) != each.group}
        return self._targets((each for each in running if each.is_child), supervised)

    def have_ended(self, found: Sequence[ProcessInfo], were_killed: bool) -> bool:
        if self.has_group and not group_exists(self.group):
            self.has_group = False
            self._watchdog.dismiss()  # it is a child too
        if any(each.pid not in self._hidden for each in found):
            return False
        if not process_table.has_children():
            return True
        is_complete = self._has_spared and not process_table.hides_processes() or self._search_hidden()
        return is_complete and not (self._hidden or self.has_group)

    def _targets(self, processes: Iterable[ProcessInfo], shared: set[int]) -> set[int]:
        """Return the processes' groups, because a signal for a group also reaches a child that is being forked.

        A process is signalled alone if its group is in ``shared``, or has a member that is not the command's.
        """
        shared = {*shared, 1, os.getpgrp(), *self._spared_groups, *self._foreign_groups}  # -1 would mean all processes
        outside = (each for each in processes if each.group != self.group or not self.has_group)
        return {each.pid if each.group in shared else -each.group for each in outside}

    def _reap(self) -> None:
        """Reap the children that have exited. Stop at the command itself, whose exit code the caller needs."""
        with suppress(ChildProcessError):
            while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if exited.si_pid == self.command.pid and self.command.returncode is None:
                    return
                if os.getpgid(exited.si_pid) not in self._spared_groups:
                    self._untried = None  # it may have left hidden orphans
                os.waitpid(exited.si_pid, 0)

    # --- spared processes ---

    @property
    def _has_spared(self) -> bool:
        return any(pid != self._watchdog.pid for pid, _ in self._spared)

    def _spare(self, processes: list[ProcessInfo]) -> None:
        # A search can miss a process whose parent is just exiting, so a group is kept for as long as it exists.
        self._spared = {(each.pid, each.started) for each in processes}
        self._spared_groups = {each.group for each in processes} | set(filter(group_exists, self._spared_groups))

    # --- hidden children ---

    def _search_hidden(self) -> bool:
        """Try the next process IDs for children that /proc hides. Return whether the search is complete."""
        if self._untried is None:
            self._untried = self._possible_pids()
        pids = list(islice(self._untried, PROBES_PER_STEP))
        spared_groups = {os.getpgrp(), self._watchdog.pid, *self._spared_groups}
        self._hidden |= {each.pid for each in map(read_child, pids) if each and each.group not in spared_groups}
        return len(pids) < PROBES_PER_STEP

    def _possible_pids(self) -> Iterator[int]:
        """Return the IDs that were assigned after the command's, or all if the cycle may have been completed."""
        limit, before, now = process_table.pid_limit(), self._assigned_before, process_table.pids_assigned()
        cycle = chain(range(self.group + 1, limit), range(1, self.group))
        if before is None or now is None or now - before > limit // 2:  # the other half allows for IDs that are in use
            return cycle
        return islice(cycle, (process_table.newest_pid() - self.group) % limit)


@contextmanager
def adopting_orphans(watchdog: Watchdog) -> Iterator[CommandGroup]:
    """Make this process a child subreaper for the block. Track only the group if the system does not support that."""
    if not _set_subreaper(True):
        yield CommandGroup()
        return
    try:
        yield Descendants(watchdog)
    finally:
        _set_subreaper(False)


def _set_subreaper(is_on: bool) -> bool:
    if sys.platform != "linux":
        return False
    try:
        import ctypes

        prctl = ctypes.CDLL(None).prctl
    except ImportError, OSError, AttributeError:
        return False
    return bool(prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (is_on, 0, 0, 0))) == 0)


def _by_parent(processes: Iterable[ProcessInfo]) -> dict[int, list[ProcessInfo]]:
    children: dict[int, list[ProcessInfo]] = {}
    for process in processes:
        children.setdefault(process.parent, []).append(process)
    return children


def _trees(roots: Iterable[ProcessInfo], children: dict[int, list[ProcessInfo]]) -> list[ProcessInfo]:
    """Return ``roots`` and their descendants, and remove those from ``children``."""
    found = list(roots)
    for process in found:  # which grows meanwhile
        found += children.pop(process.pid, ())
    return found
