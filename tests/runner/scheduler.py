"""Run tasks in parallel and print the progress."""

import itertools
import signal
import time
from collections.abc import Mapping, Sequence
from typing import Final

import psutil

from tests.patience import cores, is_hung
from tests.runner.durations import Times
from tests.runner.plan import Priority
from tests.runner.tasks import Process, Result, Task

_POLL_INTERVAL_S: Final = 0.2
#: A progress line is printed after this much silence.
_SILENCE_S: Final = 60.0
#: How long interrupted tasks may clean up before they are killed.
_CLEANUP_S: Final = 5.0
#: The share of the cores that tasks of normal priority may ask for on average. They compute in bursts, so a share of 1
#: would often leave a core idle. Much more would starve their nodes.
_LOAD_MAX: Final = 1.1
#: The recorded times understate the load on a slower machine, where each further task would prolong the others, and so
#: the time for which their idle nodes compute. Beyond one task per core, one starts only while processes of normal
#: priority use less than this share of the CPU time, on average over about this long.
_BUSY_SHARE: Final = 0.75
_AVERAGE_S: Final = 8.0
#: A task that has just started counts as this share, until the average shows it.
_NEW_SHARE: Final = 0.15
#: The number of cores that a task is assumed to keep busy if it has no recorded times.
_ASSUMED_CORES: Final = 0.5
#: The assumed length of a task without recorded times. Most are short, but a new one may be long, and must not be last.
_ASSUMED_S: Final = 30.0
#: The interval at which tasks are checked for hangs and starvation.
_PERIOD_S: Final = 5.0
#: CPU-bound tasks are starved if they wait for a CPU during this share of a period. Beside one busy process of normal
#: priority, they wait for 98% of the time.
_STARVED_SHARE: Final = 0.8


class Scheduler:
    """Runs the exclusive tasks one at a time, then the sensitive ones, and then the normal ones side by side.

    CPU-bound tasks run beside all but the exclusive ones. Among tasks of the same priority the longest starts first,
    because it would otherwise finish alone.

    CPU-bound tasks have the lowest priority, which also yields to other programs. If those starve them when no other
    task is left, they start over at normal priority, because only root can raise the priority of a running process.

    :param slots: the maximum number of tasks of normal priority that run at once. Fewer run if they need much CPU time.
    :param recorded: the times of an earlier run, by task name.
    :param aborts_hung: whether to abort a task that hangs. Trial's timeout cannot end a test that blocks the reactor.
    :ivar results: the results of each finished task, and those that an interrupted task had by then.
    :ivar times: the times of the finished tasks.
    """

    def __init__(
        self,
        tasks: Sequence[Task],
        slots: int,
        recorded: Mapping[str, Times],
        aborts_hung: bool,
    ) -> None:
        self._aborts_hung = aborts_hung
        self._slots = {Priority.EXCLUSIVE: 1, Priority.SENSITIVE: 1, Priority.NORMAL: slots, Priority.CPU_BOUND: 2}
        self._recorded = recorded
        self._waiting = sorted(tasks, key=self._length_s, reverse=True)
        self._running: dict[Task, Process] = {}
        self._total = sum(task.size for task in tasks)
        self._finished = 0
        self.times: list[Times] = []
        self.results: dict[Task, list[Result]] = {}
        self._printed_s = self._sampled_s = time.monotonic()
        self._lowest_niceness, self._is_alone = 19, False
        self._numbers = itertools.count()
        self._busy_share = 0.0
        self._cpu_times = psutil.cpu_times()

    def run(self) -> None:
        """Run all tasks. If the run is interrupted, stop all processes."""
        try:
            while self._waiting or self._running:
                self._start_tasks()
                time.sleep(_POLL_INTERVAL_S)
                for task in [task for task, process in self._running.items() if process.has_exited()]:
                    self._finish(task)
                if (period_s := time.monotonic() - self._sampled_s) >= _PERIOD_S:
                    self._check_period(period_s)
                if time.monotonic() - self._printed_s > _SILENCE_S:
                    self._print("running " + ", ".join(task.name for task in self._running))
        finally:
            # The signal fails the running tests, so their results are taken first.
            self.results.update({task: task.results_so_far() for task in self._running})
            self._stop()

    def _check_period(self, period_s: float) -> None:
        """Abort the tasks that hang, and restart those that are starved."""
        self._sampled_s += period_s
        waits_s = [process.waits.since_last_s() for process in self._running.values()]
        for (task, process), wait_s in zip(self._running.items(), waits_s, strict=True):
            if self._aborts_hung and is_hung(process.add_stall(task.progress(), period_s - wait_s)):
                self._print(f"{task.name} hangs; aborting it")
                process.abort()
        if self._lowest_niceness and self._is_starved(waits_s, period_s):
            self._print("other programs keep the CPUs busy; restarting the cpu-bound jobs at normal priority")
            self._lowest_niceness = 0
            self._waiting[:0] = self._running
            self._stop()

    def _is_starved(self, waits_s: Sequence[float], period_s: float) -> bool:
        """Return whether only CPU-bound tasks are left, and none of them has had enough CPU in the last period."""
        was_alone = self._is_alone
        self._is_alone = all(task.priority is Priority.CPU_BOUND for task in (*self._waiting, *self._running))
        return was_alone and min(waits_s, default=0.0) > _STARVED_SHARE * period_s

    def _measure_load(self) -> None:
        before, now = self._cpu_times, psutil.cpu_times()
        busy_s = now.user + now.system - before.user - before.system
        self._cpu_times, total_s = now, sum(now) - sum(before)
        self._busy_share += (busy_s - total_s * self._busy_share) / (_AVERAGE_S * (psutil.cpu_count() or 1) + total_s)

    def _start_tasks(self) -> None:
        self._measure_load()
        unfinished = {task.priority for task in (*self._waiting, *self._running)}
        if Priority.EXCLUSIVE in unfinished:
            allowed = {Priority.EXCLUSIVE}
        else:
            allowed = {Priority.SENSITIVE if Priority.SENSITIVE in unfinished else Priority.NORMAL, Priority.CPU_BOUND}
        for task in list(self._waiting):
            if task.priority in allowed and not self._has_room_for(task):
                allowed.remove(task.priority)  # no shorter task may overtake it
            if task.priority in allowed:
                self._waiting.remove(task)
                self._busy_share += _NEW_SHARE * (task.priority is Priority.NORMAL)
                output = task.account.file(f"{next(self._numbers)}.log")
                niceness = self._lowest_niceness if task.priority is Priority.CPU_BOUND else 0
                self._running[task] = Process.start(task.account.server, task.command(), niceness, output)

    def _has_room_for(self, task: Task) -> bool:
        tasks = [task, *(other for other in self._running if other.priority is task.priority)]
        if len(tasks) > self._slots[task.priority]:
            return False
        if task.priority is not Priority.NORMAL or len(tasks) == 1:
            return True
        if len(tasks) > cores() and self._busy_share >= _BUSY_SHARE:
            return False
        return sum(map(self._cores_of, tasks)) <= _LOAD_MAX * cores()

    def _length_s(self, task: Task) -> float:
        times = self._recorded.get(task.name)
        if times is None:
            return _ASSUMED_S
        # The wall-clock time of a CPU-bound task mostly shows what ran beside it.
        return times.cpu_s if task.priority is Priority.CPU_BOUND else times.wall_s

    def _cores_of(self, task: Task) -> float:
        return self._recorded[task.name].cores if task.name in self._recorded else _ASSUMED_CORES

    def _finish(self, task: Task) -> None:
        results = self.results[task] = task.results(self._running[task])
        process = self._running.pop(task)
        self._finished += task.size
        failed = sum(result.outcome == "failed" for result in results)
        outcome = f"{failed} FAILED" if failed else "ok"
        times = Times(task.name, time.monotonic() - process.began_s, process.child.cpu_s)
        self.times.append(times)
        self._print(f"{task.name}: {outcome} ({times.wall_s:.0f} s, {times.cpu_s:.0f} s CPU)")

    def _print(self, text: str) -> None:
        done = self._finished + sum(task.progress() for task in self._running)
        print(f"[{done:>{len(str(self._total))}}/{self._total}] {text}", flush=True)
        self._printed_s = time.monotonic()

    def _stop(self) -> None:
        processes = self._running.values()
        for process in processes:
            process.signal_group(signal.SIGINT)
        until_s = time.monotonic() + _CLEANUP_S
        while time.monotonic() < until_s and not all(process.has_exited() for process in processes):
            time.sleep(_POLL_INTERVAL_S)
        for process in processes:
            process.signal_group(signal.SIGKILL)
            process.child.wait()
        self._running.clear()
