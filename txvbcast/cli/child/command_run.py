"""Run a child command in a process group of its own, so that everything it starts can be ended with it.

A separate group does not get the terminal's input and signals by itself, so this module does a shell's job control for
it. The command is put in the foreground at once if stdin and stdout are the terminal. In a pipeline, where another
process may need the terminal, that happens only when the command tries to use it.
"""

from __future__ import annotations

import math
import os
import queue
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, Final

import click

from txvbcast.cli.child.descendants import Descendants, ProcessInfo, adopting_orphans
from txvbcast.cli.child.kill_after import GRACE_S
from txvbcast.cli.terminal import Terminal

#: The shell's exit codes for a command that is not found or not executable.
NOT_FOUND: Final = 127
NOT_RUNNABLE: Final = 126
#: The time from SIGTERM to SIGKILL for a command that should have stopped already.
OVERDUE_GRACE_S: Final = 2.0
#: The interval at which the group is checked, since only the command's own exit is signalled.
POLL_S: Final = 0.1
#: How long a process may survive SIGKILL, as in a stalled system call, before it is no longer waited for.
KILLED_S: Final = 2.0
#: The number of process IDs that a warning lists.
_PIDS_MAX: Final = 20

#: The signals that terminate a process by default, apart from SIGKILL and those that report a fault in the process.
_TERMINATING: Final = (
    "HUP", "INT", "QUIT", "TERM", "USR1", "USR2", "ALRM", "VTALRM", "PROF", "XCPU", "ABRT", "IO", "PWR", "STKFLT",
)  # fmt: skip
_FROM_KEYBOARD: Final = (signal.SIGINT, signal.SIGQUIT)
_NEEDS_TERMINAL: Final = (signal.SIGTTIN, signal.SIGTTOU)
_JOB_CONTROL: Final = (signal.SIGTSTP, *_NEEDS_TERMINAL, signal.SIGWINCH)


def terminating_signals() -> set[int]:
    """Return the signals that would terminate this process and can be handled, except ignored ones (see nohup)."""
    named = {getattr(signal, f"SIG{name}") for name in _TERMINATING if hasattr(signal, f"SIG{name}")}
    real_time = {number for number in signal.valid_signals() if number >= getattr(signal, "SIGRTMIN", signal.NSIG)}
    return {number for number in named | real_time if not _is_ignored(number)}


def _is_ignored(number: int) -> bool:
    return signal.getsignal(number) in (signal.SIG_IGN, None)


class CommandRun:
    """A child command that inherits this process's standard streams.

    A terminating signal is forwarded to the command's process group, and SIGKILL follows after ``grace_s``. Ctrl-C
    and Ctrl-\\ are only forwarded, because an interactive command may handle them and continue.

    :param output_on_stderr: redirect the command's stdout to stderr.
    :param environment: variables to add to this process's environment.
    :param ends_leftovers: end the rest of the group even if the command exits of its own accord.
    :param grace_s: may be infinite. It does not apply to :meth:`end`.
    :param ends_descendants: where the system has subreapers, end and wait for every process that the command has
        started, also outside its group, and even if the command exits of its own accord.
    :param warn: receives a message about SIGKILL, and about descendants that were left behind or cannot be ended.
    :ivar was_signalled: whether a terminating signal for this process, or Ctrl-C, arrived during :meth:`run`.
    :ivar was_ended: whether the command had been sent SIGTERM when it exited.
    """

    def __init__(
        self,
        command: Sequence[str],
        output_on_stderr: bool = False,
        environment: Mapping[str, str] | None = None,
        ends_leftovers: bool = False,
        grace_s: float = GRACE_S,
        ends_descendants: bool = False,
        warn: Callable[[str], None] = lambda message: None,
    ) -> None:
        self._command = command
        self._output = sys.stderr if output_on_stderr else None
        self._environment = {**os.environ, **(environment or {})}
        self._ends_leftovers = ends_leftovers
        self._grace_s = grace_s
        self._ends_descendants = ends_descendants
        self._warn = warn
        self._descendants: Descendants | None = None
        self._terminated: set[int] = set()  # the other groups that have been sent SIGTERM
        #: Signals to act on, each with the longest time until SIGKILL.
        self._signals: queue.SimpleQueue[tuple[int, float]] = queue.SimpleQueue()
        self._sent: set[int] = set()
        self._kill_s = math.inf
        self._kill_reason = ""
        self._group = 0
        self.was_signalled = self.was_ended = False

    def end(self, within_s: float | None) -> None:
        """Send SIGTERM to the command's group, and SIGKILL after ``within_s``. This is thread-safe.

        :param within_s: None if the command should have stopped already.
        """
        self._signals.put((signal.SIGTERM, OVERDUE_GRACE_S if within_s is None else within_s))

    def run(self) -> int:
        """Run the command and return its exit code, or 128 + N if signal N killed it."""
        handled = {*terminating_signals(), *(each for each in _JOB_CONTROL if not _is_ignored(each)), signal.SIGCHLD}
        with (
            _handling(handled, self._on_signal),
            closing(Terminal()) as self._terminal,
            _watchdog() as (watchdog, guard),
            adopting_orphans(watchdog) if self._ends_descendants else nullcontext() as self._descendants,
        ):
            try:
                child = subprocess.Popen(self._command, stdout=self._output, env=self._environment, process_group=0)
            except OSError as error:
                click.echo(f"vbcast: cannot run {self._command[0]!r}: {error.strerror}", err=True)
                return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
            self._group = child.pid
            guard(self._group)
            code = self._supervise(child)
        return code if code >= 0 else 128 - code

    def _supervise(self, child: subprocess.Popen[bytes]) -> int:
        self._resume()
        while (code := child.poll()) is None:
            if self._descendants is not None:
                self._descendants.reap(but=child.pid)
                self._descendants.follow_spared()
            self._follow_stop()
            self._handle_next_signal()
        self.was_ended = signal.SIGTERM in self._sent
        if self._terminal.hand_over(self._group, os.getpgrp()) and -code in _FROM_KEYBOARD:
            self.was_signalled = True
            with _handling({-code}, signal.SIG_IGN):
                os.killpg(0, -code)  # Ctrl-C was also meant for the script that runs vbcast
        if self._descendants is not None:
            self._end_descendants(self._descendants, has_quit=code >= 0 and not (self.was_ended or self.was_signalled))
        elif self._ends_leftovers or code < 0 or self._sent & terminating_signals():
            if signal.SIGTERM not in self._sent:
                self._terminate(signal.SIGTERM, self._grace_s)
            while signal.SIGKILL not in self._sent and _is_running(self._group):
                self._handle_next_signal()
        return code

    def _end_descendants(self, descendants: Descendants, has_quit: bool) -> None:
        """End the processes that have outlived the command, and wait for them.

        :param has_quit: whether the command has exited of its own accord.
        """
        descendants.reap()
        if has_quit and (left := descendants.find()):
            self._warn(f"the command has exited and left {_named(left)} behind; it must stay in the foreground")
        if signal.SIGTERM not in self._sent:
            self._terminate(signal.SIGTERM, self._grace_s)
        give_up_s = math.inf
        while True:
            descendants.reap()
            left = descendants.find()
            if signal.SIGKILL in self._sent:
                descendants.signal(left, signal.SIGKILL, but=())
                give_up_s = min(give_up_s, time.monotonic() + KILLED_S)
            else:  # a new process that still has its parent may be part of that parent's clean-up
                orphans = [each for each in left if each.is_child]
                self._terminated |= descendants.signal(orphans, signal.SIGTERM, but={self._group, *self._terminated})
            # A child that has exited since it was last reaped may have left new processes.
            can_end = any(each.is_child if each.has_exited else each.accepts_signals for each in left)
            if not can_end or time.monotonic() >= give_up_s:
                break
            self._handle_next_signal()
        running = [each for each in left if not each.has_exited]
        if denied := [each for each in running if not each.accepts_signals]:
            self._warn(f"cannot signal {_named(denied)} of the command: permission denied; stop such processes by hand")
        if can_end and (stuck := [each for each in running or left if each not in denied]):
            self._warn(f"giving up on {_named(stuck)} of the command, still there {KILLED_S:g} s after SIGKILL")

    # --- signals -----------------------------------------------------------------------------------

    def _on_signal(self, number: int, frame: object) -> None:
        self.was_signalled |= number not in (*_JOB_CONTROL, signal.SIGCHLD)
        if number != signal.SIGCHLD or self._signals.empty():  # it only ends the wait, and must not delay the others
            self._signals.put((number, self._grace_s))

    def _handle_next_signal(self) -> None:
        """Wait briefly for a signal and act on it. Kill the group if its time is up."""
        if time.monotonic() >= self._kill_s:
            self._kill_s = math.inf
            self._send(signal.SIGKILL)  # at once, because the search for the others takes time on a large machine
            if self._descendants is not None:
                self._descendants.signal(self._descendants.find(), signal.SIGKILL, but=())
            self._warn(f"sent SIGKILL to the command's processes, which were still running {self._kill_reason}")
        try:
            number, within_s = self._signals.get(timeout=max(0.0, min(POLL_S, self._kill_s - time.monotonic())))
        except queue.Empty:
            return
        if number in _NEEDS_TERMINAL and self._terminal.hand_over(self._group, os.getpgrp()):
            os.killpg(0, signal.SIGCONT)  # another process of the pipeline wants the terminal back
        elif number in _JOB_CONTROL:
            self._send(signal.SIGTSTP if number in _NEEDS_TERMINAL else number)
        elif number in _FROM_KEYBOARD and self._terminal.is_foreground(os.getpgrp()):
            self._send(number)
        elif number != signal.SIGCHLD:
            self._terminate(number, within_s)

    def _terminate(self, number: int, within_s: float) -> None:
        if (kill_s := time.monotonic() + within_s) < self._kill_s:
            cause = "--kill-after" if within_s == self._grace_s else "the lock was lost"
            self._kill_s, self._kill_reason = kill_s, f"{within_s:.3g} s after {_signal_name(number)} ({cause})"
        self._send_to_all(number)
        self._send_to_all(signal.SIGCONT)  # a stopped process would not handle the signal

    def _send_to_all(self, number: int) -> None:
        """Signal the command's group, and its other descendants if they are tracked."""
        found = [] if self._descendants is None else self._descendants.find()  # before a handler starts its clean-up
        self._send(number)
        if self._descendants is not None:
            groups = self._descendants.signal(found, number, but={self._group})
            if number == signal.SIGTERM:
                self._terminated |= groups

    def _send(self, number: int) -> None:
        self._sent.add(number)
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._group, number)

    # --- job control -------------------------------------------------------------------------------

    def _follow_stop(self) -> None:
        """If the terminal has stopped the command, give it the terminal, or stop too so that the shell takes over."""
        try:
            stopped = os.waitid(os.P_PID, self._group, os.WSTOPPED | os.WNOHANG)
        except ChildProcessError:
            return  # it has just exited
        if stopped is None or stopped.si_status == signal.SIGSTOP and not self._terminal.is_foreground(self._group):
            return
        if stopped.si_status in _NEEDS_TERMINAL and self._terminal.exists:
            self._terminal.hand_over(os.getpgrp(), self._group)
            if not self._terminal.is_foreground(self._group) and not _suspend(stopped.si_status, whole_group=True):
                self._terminate(signal.SIGHUP, self._grace_s)  # no shell is left to bring the job to the foreground
        elif self._kill_s == math.inf:  # a command that is being ended must not escape SIGKILL
            _suspend(signal.SIGTSTP, whole_group=self._terminal.hand_over(self._group, os.getpgrp()))
        self._resume()

    def _resume(self) -> None:
        if os.isatty(0) and os.isatty(1):
            self._terminal.hand_over(os.getpgrp(), self._group)
        self._send(signal.SIGCONT)


def _signal_name(number: int) -> str:
    return signal.Signals(number).name if number in list(signal.Signals) else f"signal {number}"


def _named(processes: Sequence[ProcessInfo]) -> str:
    """Return a phrase such as "processes 7, 9"."""
    pids = ", ".join(str(each.pid) for each in processes[:_PIDS_MAX])
    more = f" and {len(processes) - _PIDS_MAX} more" if len(processes) > _PIDS_MAX else ""
    return f"process {pids}" if len(processes) == 1 else f"processes {pids}{more}"


@contextmanager
def _handling(numbers: set[int], handler: Any) -> Iterator[None]:
    before = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, previous in before.items():
            signal.signal(number, previous)


def _suspend(number: int, whole_group: bool) -> bool:
    """Stop this process, or its whole group, with the signal ``number`` until it is continued.

    Return False if the kernel discarded the signal, which it does when no shell controls the group.
    """
    continued: list[int] = []
    with _handling({signal.SIGCONT}, lambda each, _: continued.append(each)), _handling({number}, signal.SIG_DFL):
        os.kill(0 if whole_group else os.getpid(), number)
        if not continued:
            time.sleep(POLL_S)  # another thread may have received SIGCONT
    return bool(continued)


@contextmanager
def _watchdog() -> Iterator[tuple[int, Callable[[int], None]]]:
    """Start a watchdog that kills a process group if this process dies in the block, even by SIGKILL.

    A shell in a session of its own reads the group's ID from a pipe, and kills the group if no second line follows.
    Yield the shell's process ID, and a function that names the group.
    """
    words = ("/bin/sh", "-c", 'read group && [ "$group" ] && ! read finished && kill -s KILL -- "-$group"')
    with subprocess.Popen(words, 0, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True) as shell:

        def guard(group: int) -> None:
            assert shell.stdin is not None
            with suppress(BrokenPipeError):
                shell.stdin.write(b"%d\n" % group)

        yield shell.pid, guard
        shell.communicate(b"\n")


def _is_running(group: int) -> bool:
    """Return whether a process group has a member that is not a zombie. In a container, nothing may reap zombies."""
    try:
        os.killpg(group, 0)
    except (ProcessLookupError, PermissionError):
        return False
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):
            state, _, its_group = (path / "stat").read_bytes().rpartition(b")")[2].split()[:3]
            if int(its_group) == group and state != b"Z":
                return True
    return False
