"""Run a campaign: many random simulations, one per seed, in worker processes.

A worker receives one seed at a time, so the parent can report the seed if the worker dies or hangs.
"""

import gc
import multiprocessing
import os
import signal
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess

import attrs
from twisted.logger import ILogObserver, LogEvent, LogLevel, eventAsText, globalLogBeginner, globalLogPublisher
from zope.interface import implementer

from tests.simulation.options import Options
from tests.simulation.reports.coverage import CoverageObserver, CoverageReport
from tests.simulation.reports.trace import TraceCounters
from tests.simulation.swarm import Swarm
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.observer import SimObserver

#: Garbage collection threshold of a worker process, in newly allocated objects.
GARBAGE_OBJECTS = 100_000
#: Seconds after which a worker without a result is killed and its seed is reported as failed.
TIMEOUT_S = 1800.0
#: The same limit for a soak run. One with many nodes and frequent snapshots needs almost half an hour of CPU time.
SOAK_TIMEOUT_S = 4 * 3600.0


@attrs.frozen
class Result:
    """The result of simulating one seed.

    :ivar violation: the violated invariant, or the reason why there is no result. Empty if the run passed.
    :ivar trace_hash: the hash of every byte sent. Empty if the run did not finish.
    :ivar virtual_s: the simulated time, in seconds.
    :ivar cpu_s: the CPU time used, in seconds.
    :ivar steps: the number of calls that the virtual clock ran.
    :ivar outcomes: the number of transactions with each outcome.
    :ivar faults: the number of injected faults of each kind.
    :ivar standings: the number of reported changes of a member's status, by new status.
    :ivar marks: the coverage probes (markers in rare code paths) that the run hit.
    :ivar exemptions: how often each limit of the product excused the cluster. ``none`` counts the full verdicts.
    :ivar checks_due: how often each check that can be skipped was due.
    :ivar checks_skipped: how often it was skipped.
    :ivar copies: whether this was a copy run.
    """

    seed: int
    soak: bool = False
    violation: str = ""
    trace_hash: str = ""
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    steps: int = 0
    outcomes: Mapping[str, int] = attrs.field(factory=dict)
    faults: Mapping[str, int] = attrs.field(factory=dict)
    standings: Mapping[str, int] = attrs.field(factory=dict)
    epochs: int = 0
    marks: frozenset[CoverageProbe] = frozenset()
    exemptions: Mapping[str, int] = attrs.field(factory=dict)
    checks_due: Mapping[str, int] = attrs.field(factory=dict)
    checks_skipped: Mapping[str, int] = attrs.field(factory=dict)
    copies: bool = False

    @property
    def lost(self) -> bool:
        """Whether the run did not finish because its worker died or timed out."""
        return not self.trace_hash


@attrs.frozen
class CampaignResult:
    """The results of simulating many seeds.

    :ivar results: one result per finished seed, sorted by seed.
    :ivar asked: the number of seeds requested.
    :ivar interrupted: whether Ctrl-C ended the campaign early.
    """

    results: tuple[Result, ...]
    asked: int
    jobs: int
    wall_s: float
    interrupted: bool = False

    @property
    def failing(self) -> tuple[Result, ...]:
        """The results of the seeds that violated an invariant or did not finish."""
        return tuple(result for result in self.results if result.violation)

    @property
    def virtual_s(self) -> float:
        """The total simulated time of all runs, in seconds."""
        return sum(result.virtual_s for result in self.results)

    @property
    def cpu_s(self) -> float:
        """The total CPU time of all runs, in seconds."""
        return sum(result.cpu_s for result in self.results)

    def total(self, what: Callable[[Result], Mapping[str, int]]) -> Counter[str]:
        """Call ``what`` on each seed's result, and return the sum of the counters that it returns."""
        counts: Counter[str] = Counter()
        for result in self.results:
            counts.update(what(result))
        return counts

    @property
    def reached(self) -> CoverageReport:
        """A report of how many runs hit each coverage probe, a marker in a rare code path."""
        reached = CoverageReport((CoverageProbe,))
        for result in self.results:
            reached.add(result.marks)
        return reached


def skipped_checks(results: Iterable[Result]) -> str:
    """Describe how often these runs skipped each check, as in ``service 3 of 20 (15%)``."""
    due, skipped = Counter[str](), Counter[str]()
    for result in results:
        due.update(result.checks_due)
        skipped.update(result.checks_skipped)
    shares = (f"{name} {skipped[name]} of {due[name]} ({skipped[name] / due[name]:.0%})" for name in sorted(due))
    return ", ".join(shares) or "none"


#: A function that simulates a seed. Its second argument says whether this is a soak run.
Task = Callable[[int, bool], Result]


def run_seed(
    seed: int, soak: bool = False, observers: Sequence[SimObserver] = (), options: Options | None = None
) -> Result:
    """Simulate one seed in this process and return its result.

    A failure that is only logged also counts as a violation, so that no error goes unnoticed.

    :param soak: simulate about half an hour, with rarer faults and a lower load.
    :param observers: further observers of the run, besides the invariant checks.
    :param options: replaces the options that the seed would draw.
    """
    began_s = time.process_time()
    counters, reach, critical = TraceCounters(), CoverageObserver(), _CriticalEvents()
    globalLogPublisher.addObserver(critical)
    try:
        swarm = Swarm(seed, options or Options.draw(seed, soak), (counters, reach, *observers))
        violation = _violation(swarm)
        gc.collect()  # log unhandled Deferred errors now, so that they count against this run
    finally:
        globalLogPublisher.removeObserver(critical)
    world = swarm.world
    return Result(
        seed,
        soak,
        violation or "\n".join(critical.texts),
        world.network.digest(),
        world.clock.seconds(),
        time.process_time() - began_s,
        world.clock.calls,
        counters.outcomes,
        counters.faults,
        counters.standings,
        counters.epochs,
        reach.reached,
        world.exemptions,
        world.checks_due,
        world.checks_skipped,
        swarm.copies is not None,
    )


def run_copies(seed: int, soak: bool = False) -> Result:
    """Simulate the copy run of one seed. This is a ``task`` for :func:`run`, and ignores ``soak``."""
    return run_seed(seed, options=Options.draw_copies(seed))


def _violation(swarm: Swarm) -> str:
    try:
        swarm.run()
    except Violation as violation:
        cause = violation.__cause__
        known = cause is None or str(cause) == str(violation)
        return str(violation) if known else f"{violation}\n{''.join(traceback.format_exception(cause))}"
    except Exception:  # noqa: BLE001 - a campaign must report the seed after any error
        return f"the run failed:\n{traceback.format_exc()}"
    return ""


@implementer(ILogObserver)
class _CriticalEvents:
    """A log observer that collects the text of critical events, such as logged failures."""

    def __init__(self) -> None:
        self.texts: list[str] = []

    def __call__(self, event: LogEvent) -> None:
        if event["log_level"] is LogLevel.critical:
            self.texts.append(eventAsText(event, includeTimestamp=False, includeSystem=False))


# --- workers ------------------------------------------------------------------------------


def prepare_process() -> None:
    """Set up a process that only simulates seeds: discard its log, and tune its garbage collector."""
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)
    gc.freeze()  # exclude the imported modules from garbage collection
    gc.set_threshold(GARBAGE_OBJECTS)  # collect rarely, since each simulated cluster is freed as a whole


def _work(pipe: Connection, soak: bool, task: Task) -> None:
    """Run a worker's main loop: receive seeds and send results until the pipe closes."""
    prepare_process()
    with suppress(EOFError):
        while True:
            pipe.send(task(pipe.recv(), soak))


@attrs.define(eq=False)
class _Worker:
    process: BaseProcess
    pipe: Connection
    seed: int = 0
    since_s: float = 0.0

    def assign(self, seed: int) -> None:
        """Send a seed to the worker. A dead worker is detected later, when its result is read."""
        self.seed, self.since_s = seed, time.monotonic()
        with suppress(ConnectionError):
            self.pipe.send(seed)

    def end(self) -> None:
        """Kill the worker and close its pipe."""
        self.process.kill()
        self.process.join()
        self.pipe.close()


def jobs_for(seeds: Sequence[int], jobs: int | None) -> int:
    """Return the number of workers to start: ``jobs`` or the CPU count, but at most one per seed."""
    return min(jobs or os.cpu_count() or 1, max(1, len(seeds)))


def run(
    seeds: Iterable[int],
    jobs: int | None = None,
    soak: bool = False,
    on_result: Callable[[Result], None] = lambda result: None,
    *,
    failures_max: int | None = None,
    timeout_s: float | None = None,
    task: Task = run_seed,
) -> CampaignResult:
    """Simulate many seeds in worker processes and return their results.

    Call this from the main thread. Ctrl-C ends the campaign early and returns the results so far.

    :param jobs: the number of worker processes, or None for one per CPU.
    :param soak: simulate about half an hour per seed, with rarer faults and a lower load.
    :param on_result: called with each result as it arrives, in no particular order.
    :param failures_max: stop starting seeds after this many violations. None runs all seeds.
    :param timeout_s: seconds after which a worker is killed and its seed is reported as failed. The default is
        :data:`TIMEOUT_S`, or :data:`SOAK_TIMEOUT_S` for soak runs.
    :param task: the function that a worker calls for each seed. It must be picklable.
    """
    if timeout_s is None:
        timeout_s = SOAK_TIMEOUT_S if soak else TIMEOUT_S
    wanted = list(seeds)
    jobs = jobs_for(wanted, jobs)
    began_s = time.monotonic()
    campaign = _Campaign(wanted, jobs, soak, on_result, failures_max, timeout_s, task)
    interrupted = False
    try:
        campaign.run()
    except KeyboardInterrupt:
        interrupted = True
    finally:
        campaign.end()
    results = tuple(sorted(campaign.results, key=lambda result: result.seed))
    return CampaignResult(results, len(wanted), jobs, time.monotonic() - began_s, interrupted)


@attrs.define(eq=False)
class _Campaign:
    seeds: list[int]
    jobs: int
    soak: bool
    on_result: Callable[[Result], None]
    failures_max: int | None
    timeout_s: float
    task: Task
    results: list[Result] = attrs.field(factory=list)
    busy: dict[Connection, _Worker] = attrs.field(factory=dict)
    idle: list[_Worker] = attrs.field(factory=list)
    failures: int = 0
    begun: int = 0

    def run(self) -> None:
        """Simulate seeds until all are done, or ``failures_max`` of them have violated an invariant."""
        self._assign_seeds()
        while self.busy:
            due_s = min(worker.since_s for worker in self.busy.values()) + self.timeout_s
            for pipe in wait(list(self.busy), max(0.0, due_s - time.monotonic())):
                assert isinstance(pipe, Connection)
                self._receive_result(self.busy.pop(pipe))
            self._kill_hung_workers()
            self._assign_seeds()

    def end(self) -> None:
        """Stop all workers."""
        for worker in (*self.idle, *self.busy.values()):
            worker.end()

    def _assign_seeds(self) -> None:
        """Assign the next seeds to idle or new workers."""
        enough = self.failures_max is not None and self.failures >= self.failures_max
        while self.begun < len(self.seeds) and len(self.busy) < self.jobs and not enough:
            worker = self.idle.pop() if self.idle else self._spawn_worker()
            self.busy[worker.pipe] = worker
            worker.assign(self.seeds[self.begun])
            self.begun += 1

    def _spawn_worker(self) -> _Worker:
        context = multiprocessing.get_context("spawn")  # runs must not inherit this process's state
        ours, theirs = context.Pipe()
        process = context.Process(target=_work, args=(theirs, self.soak, self.task), daemon=True)
        # A terminal sends SIGINT to the whole process group. Workers inherit SIG_IGN, so only the parent handles it.
        previous_handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
        try:
            process.start()
        finally:
            signal.signal(signal.SIGINT, previous_handler)
        theirs.close()
        return _Worker(process, ours)

    def _receive_result(self, worker: _Worker) -> None:
        try:
            result = worker.pipe.recv()
        except EOFError, OSError:  # the worker died, possibly while sending a result
            worker.process.join()
            why = f"the worker died with exit status {worker.process.exitcode}"
            worker.end()
            result = Result(worker.seed, self.soak, why)
        else:
            self.idle.append(worker)
        self._record(result)

    def _kill_hung_workers(self) -> None:
        now_s = time.monotonic()
        for pipe, worker in list(self.busy.items()):
            if now_s - worker.since_s >= self.timeout_s:
                del self.busy[pipe]
                worker.end()
                why = f"the worker returned no result within {self.timeout_s:g} s and was killed"
                self._record(Result(worker.seed, self.soak, why))

    def _record(self, result: Result) -> None:
        if result.lost:
            result = attrs.evolve(result, copies=self.task is run_copies)
        self.results.append(result)
        self.failures += bool(result.violation)
        self.on_result(result)
