"""Run a child command in a process group of its own, so that everything it starts can be ended with it.

A separate group does not get the terminal's input and signals by itself, so this module does a shell's job control for
it. The command is put in the foreground at once if stdin and stdout are the terminal. In a pipeline, where another
process may need the terminal, that happens only when the command tries to use it.
"""

import math
import os
import queue
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext
from typing import Any, Final

import click

from txvbcast.cli.child.descendants import CommandGroup, adopting_orphans
from txvbcast.cli.child.kill_after import GRACE_S
from txvbcast.cli.child.process_table import ProcessInfo
from txvbcast.cli.child.watchdog import Watchdog
from txvbcast.cli.terminal import Terminal
from txvbcast.runtime.children import caller_environ

#: The shell's exit codes for a command that is not found or not executable.
NOT_FOUND: Final = 127
NOT_RUNNABLE: Final = 126
#: The exit code in place of 0 for a command whose process group was signalled before it had finished.
CUT_SHORT: Final = 1
#: How long the group of a command that has exited may run before a warning explains the wait. An earlier warning would
#: appear for ordinary jobs, or just before the one about the default ``--kill-after``.
SILENT_WAIT_S: Final = GRACE_S
#: The time from SIGTERM to SIGKILL for a command that should have stopped already.
OVERDUE_GRACE_S: Final = 2.0
#: The interval at which the processes are checked, since only the exit of a child is signalled.
POLL_S: Final = 0.1
#: How long a process may survive SIGKILL, as in a stalled system call, before a warning names it.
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
    and Ctrl-\\ are only forwarded while the command runs, because an interactive one may handle them and continue.

    :param output_on_stderr: redirect the command's stdout to stderr.
    :param environment: variables to add to the environment of this process's caller.
    :param grace_s: may be infinite. It does not apply to :meth:`end`.
    :param tracks_descendants: where the system has subreapers, also end the processes outside the command's group, and
        wait for all without a time limit. An orphan is signalled like the command. A process whose parent still runs is
        left to that parent until SIGKILL.
    :param keeps_background: leave the other processes running if the command exits of its own accord. Otherwise its
        group gets ``grace_s`` to finish, because a shell does not wait for a filter such as ``>(gzip)``. With
        ``tracks_descendants``, an orphaned ``sleep`` is killed instead.
    :param warn: receives a message about SIGKILL, about a group that does not finish, and about processes that cannot
        be ended.
    :param on_background: receives a phrase that names the processes outside the command's group which are ended
        because the command has exited.
    :ivar was_signalled: whether a terminating signal for this process, or Ctrl-C, arrived during :meth:`run`.
    :ivar was_ended: whether the command had been sent SIGTERM when it exited.
    """

    def __init__(
        self,
        command: Sequence[str],
        output_on_stderr: bool = False,
        environment: Mapping[str, str] | None = None,
        grace_s: float = GRACE_S,
        tracks_descendants: bool = False,
        keeps_background: bool = True,
        warn: Callable[[str], None] = lambda message: None,
        on_background: Callable[[str], None] = lambda processes: None,
    ) -> None:
        self._command = command
        self._output = sys.stderr if output_on_stderr else None
        self._environment = {**caller_environ(), **(environment or {})}
        self._grace_s = grace_s
        self._tracks_descendants = tracks_descendants
        self._keeps_background = keeps_background
        self._warn = warn
        self._on_background = on_background
        self._terminated: set[int] = set()  # the orphans, and their groups, that have been sent SIGTERM
        self._reported: set[int] = set()  # the processes that a warning has named as impossible to end
        #: Signals to act on, each with the longest time until SIGKILL.
        self._signals: queue.SimpleQueue[tuple[int, float]] = queue.SimpleQueue()
        self._sent: set[int] = set()
        self._kill_s = self._killed_s = math.inf
        self._kill_reason = ""
        self._terminated_with = 0  # the last signal that was sent to end the command
        self._finish_s: float | None = None  # the group's deadline, while it is finishing after the command
        self._group = 0
        self.was_signalled = self.was_ended = False

    def end(self, within_s: float | None) -> None:
        """Send SIGTERM to the command, and SIGKILL after ``within_s``. This is thread-safe.

        :param within_s: None if the command should have stopped already.
        """
        self._signals.put((signal.SIGTERM, OVERDUE_GRACE_S if within_s is None else within_s))

    def run(self) -> int:
        """Run the command and return its exit code, or 128 + N if signal N killed it.

        Return :data:`CUT_SHORT` instead of 0 if its group had to be signalled while it was finishing.
        """
        handled = {*terminating_signals(), *(each for each in _JOB_CONTROL if not _is_ignored(each)), signal.SIGCHLD}
        with (
            _handling(handled, self._on_signal),
            closing(Terminal()) as self._terminal,
            closing(Watchdog()) as watchdog,
            adopting_orphans(watchdog) if self._tracks_descendants else nullcontext(CommandGroup()) as self._processes,
        ):
            try:
                child = subprocess.Popen(
                    self._command,
                    stdout=self._output,
                    env=self._environment,
                    process_group=0,
                    preexec_fn=watchdog.guard_own_group,
                )
            except OSError as error:
                watchdog.dismiss()
                click.echo(f"vbcast: cannot run {self._command[0]!r}: {error.strerror}", err=True)
                return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
            self._processes.command, self._group = child, child.pid
            code = self._supervise(child)
            watchdog.dismiss()
        return code if code >= 0 else 128 - code

    def _supervise(self, child: subprocess.Popen[bytes]) -> int:
        self._resume()
        while (code := child.poll()) is None:
            self._processes.follow()
            if self._sent & {signal.SIGTERM, signal.SIGKILL}:
                self._pursue()
            self._follow_stop()
            self._handle_next_signal()
        self.was_ended = signal.SIGTERM in self._sent
        if self._terminal.hand_over(self._group, os.getpgrp()) and -code in _FROM_KEYBOARD:
            self.was_signalled = True
            with _handling({-code}, signal.SIG_IGN):
                os.killpg(0, -code)  # Ctrl-C was also meant for the script that runs vbcast
        has_quit = code >= 0 and not (self.was_ended or self.was_signalled)
        has_failed_by_signal = code < 0 or code > 0 and self.was_signalled
        if not (self._keeps_background or self._terminated_with or has_failed_by_signal) and not self._await_group():
            code = code or CUT_SHORT
        if not (has_quit and self._keeps_background):
            self._end_the_rest(has_quit and not self._terminated_with)
        return code

    def _await_group(self) -> bool:
        """Wait for the group of the command that has exited. Return False, with a warning, if it must be cut short.

        Other groups are left alone meanwhile, because the job may still need them, as ``ssh`` needs its master.
        """
        self._finish_s = time.monotonic() + self._grace_s
        warn_s, cause = time.monotonic() + SILENT_WAIT_S, ""
        killed: set[ProcessInfo] = set()
        while not cause and (running := self._processes.running_in_group()) is not None:
            killed = killed.intersection(running) | self._kill_sleeps(self._processes.find())
            work = [each for each in running if each not in killed]
            has_work = bool(work) or not running  # the latter means that /proc hides the group's members
            running = work or running
            who = _named(running, with_programs=True) if running else f"process group {self._group}"
            subject = f"{who} {'were' if len(running) > 1 else 'was'} still running"
            if has_work and time.monotonic() >= self._finish_s:
                cause = (
                    f"{subject} {self._grace_s:g} s after the command had exited; sending SIGTERM. Make the command "
                    "wait for its processes or stop them, or raise --kill-after"
                )
                continue
            if time.monotonic() >= warn_s:
                warn_s = math.inf
                self._warn(f"the command has exited; waiting for {who} to finish")
            self._handle_next_signal()
            if self._terminated_with:
                cause = f"{subject} after the command had exited; sent {_signal_name(self._terminated_with)}"
        self._finish_s = None
        if cause:
            self._warn(f"the job may be incomplete: {cause}")
        return not cause

    def _end_the_rest(self, has_quit: bool) -> None:
        """End the processes that have outlived the command, and wait for them.

        :param has_quit: whether the command has exited of its own accord.
        """
        found = self._processes.find() if has_quit else []
        if left := [each for each in found if each.group != self._group and not each.has_exited]:
            self._on_background(_named(left))
        if signal.SIGTERM not in self._sent:
            self._terminate(signal.SIGTERM, self._grace_s)
        while not self._processes.have_ended(found := self._pursue(), signal.SIGKILL in self._sent):
            self._kill_sleeps(found)
            self._handle_next_signal()

    def _kill_sleeps(self, found: Sequence[ProcessInfo]) -> set[ProcessInfo]:
        """Kill each orphaned ``sleep`` among the processes that have outlived the command, and return them.

        ``(sleep 600; kill $$) & work; kill $!`` leaves one. Nothing follows it, but it can keep a filter's pipe open,
        and may have inherited that SIGTERM is ignored.
        """
        sleeps = {each for each in found if each.is_child and each.is_sleep and each.accepts_signals}
        self._processes.signal((each.pid for each in sleeps), signal.SIGKILL)
        return sleeps

    def _pursue(self) -> list[ProcessInfo]:
        """Send SIGTERM to new orphans, or SIGKILL to everything once the time is up. Return the processes found."""
        found = self._processes.find()
        if signal.SIGKILL in self._sent:
            self._processes.signal(self._processes.targets(found), signal.SIGKILL)
        else:
            orphans = self._processes.orphan_targets(found)
            self._signal_orphans(orphans - self._terminated, signal.SIGTERM)
            self._terminated = orphans | self._terminated & {-each.group for each in found}
        self._report_stuck([each for each in found if each.is_child and not each.has_exited])
        return found

    def _report_stuck(self, children: Sequence[ProcessInfo]) -> None:
        self._reported &= {each.pid for each in children}
        new = [each for each in children if each.pid not in self._reported]
        if stuck := [each for each in new if not each.accepts_signals]:
            why = "permission denied"
        elif stuck := new if time.monotonic() >= self._killed_s + KILLED_S else []:
            why = f"still there {KILLED_S:g} s after SIGKILL"
        else:
            return
        self._reported |= {each.pid for each in stuck}
        self._warn(f"cannot end {_named(stuck)} of the command: {why}; waiting, so stop such processes by hand")

    # --- signals -----------------------------------------------------------------------------------

    def _on_signal(self, number: int, frame: object) -> None:
        self.was_signalled |= number not in (*_JOB_CONTROL, signal.SIGCHLD)
        if number != signal.SIGCHLD or self._signals.empty():  # it only ends the wait, and must not delay the others
            self._signals.put((number, self._grace_s))

    def _handle_next_signal(self) -> None:
        """Wait briefly for a signal and act on it. Kill the group if its time is up."""
        if time.monotonic() >= self._kill_s:
            self._kill_s, self._killed_s = math.inf, min(self._killed_s, time.monotonic())
            self._send(signal.SIGKILL)  # at once, because the search for the others takes time on a large machine
            self._pursue()
            self._warn(f"sent SIGKILL to the command's processes, which were still running {self._kill_reason}")
        try:
            number, within_s = self._signals.get(timeout=max(0.0, min(POLL_S, self._kill_s - time.monotonic())))
        except queue.Empty:
            return
        if number in _NEEDS_TERMINAL and self._terminal.hand_over(self._group, os.getpgrp()):
            os.killpg(0, signal.SIGCONT)  # another process of the pipeline wants the terminal back
        elif number in (signal.SIGTSTP, *_NEEDS_TERMINAL):
            self._stop_group()
        elif number == signal.SIGWINCH or (
            number in _FROM_KEYBOARD and self._finish_s is None and self._terminal.is_foreground(os.getpgrp())
        ):
            self._send(number)
        elif number != signal.SIGCHLD:
            self._terminate(number, within_s)

    def _terminate(self, number: int, within_s: float) -> None:
        self._terminated_with = number
        if (kill_s := time.monotonic() + within_s) < self._kill_s:
            cause = "--kill-after" if within_s == self._grace_s else "the lock was lost"
            self._kill_s, self._kill_reason = kill_s, f"{within_s:.3g} s after {_signal_name(number)} ({cause})"
        self._send(number)
        self._send(signal.SIGCONT)
        orphans = self._processes.orphan_targets(self._processes.find())
        self._signal_orphans(orphans, number)
        if number == signal.SIGTERM:
            self._terminated |= orphans

    def _signal_orphans(self, targets: set[int], number: int) -> None:
        self._processes.signal(targets, number)
        self._processes.signal(targets, signal.SIGCONT)  # a stopped process would not handle the signal

    def _send(self, number: int) -> None:
        self._sent.add(number)
        if self._processes.has_group:
            self._processes.signal([-self._group], number)

    # --- job control -------------------------------------------------------------------------------

    def _stop_group(self) -> None:
        """Stop the command's group. If it is finishing, there is no command to follow, so stop with it at once."""
        self._send(signal.SIGTSTP)
        if self._finish_s is not None:
            left_s = self._finish_s - time.monotonic()
            _suspend(signal.SIGTSTP, whole_group=False)
            self._finish_s = time.monotonic() + left_s
            self._send(signal.SIGCONT)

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


def _named(processes: Sequence[ProcessInfo], with_programs: bool = False) -> str:
    """Return a phrase such as "processes 7, 9", or "process 7 (gzip)"."""
    pids = ", ".join(f"{each.pid} ({each.name})" if with_programs else str(each.pid) for each in processes[:_PIDS_MAX])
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
