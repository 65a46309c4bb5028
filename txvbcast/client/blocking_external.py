"""Run an external resource manager in one thread, which alternates between its votes and its snapshot uploads."""

import threading
import time
import weakref
from collections.abc import Callable, Generator
from typing import Any

import attrs

from txvbcast.client import forks
from txvbcast.client.blocking_io import FORKED, BlockingDriver
from txvbcast.client.external_manager import ExternalManagerRunner, SnapshotUploader, next_work
from txvbcast.client.failures import CLOSED, ClientClosed
from txvbcast.client.instance_barriers import InstanceBarrier, ServedInstances
from txvbcast.client.recipes import Flow, QueryStep, RecipeStep, SleepStep, SubmitStep
from txvbcast.errors import SubmissionError
from txvbcast.interfaces import ResourceManager


@attrs.frozen
class _Wait:
    """The condition under which a task can continue. ``until_s`` is set if that is a time."""

    is_over: Callable[[], bool]
    until_s: float | None = None


_Task = Generator[_Wait]


class BlockingInstances:
    """The external resource managers that a blocking client serves, and the barriers on them."""

    def __init__(self) -> None:
        self._served = ServedInstances()
        self._threads: weakref.WeakKeyDictionary[ExternalManagerRunner, int] = weakref.WeakKeyDictionary()

    def serve(self, manager: ResourceManager, driver: BlockingDriver) -> None:
        """Serve ``manager`` in this thread, until the client is closed."""
        runner = ExternalManagerRunner(manager)
        self._threads[runner] = threading.get_ident()
        try:
            self._served.add(runner)
            BlockingExternalManager(runner, driver).serve()
        except BaseException as error:
            runner.on_stopped(error)
            driver.wake()
            raise
        runner.on_stopped(ClientClosed(CLOSED))

    def barrier(
        self, manager: ResourceManager, timeout_s: float, driver: BlockingDriver, run: Callable[[Flow[None]], None]
    ) -> int:
        """Wait until ``manager`` has applied every committed transaction, and return its position.

        :param run: executes a recipe.
        """
        barrier = InstanceBarrier(self._served, manager, timeout_s, time.monotonic)
        runner = barrier.runner
        if runner is not None and not runner.stop_reason and self._threads[runner] == threading.get_ident():
            raise RuntimeError(
                f"instance_barrier() was called in the thread that serves resource manager {runner.rm}, which can "
                "apply nothing while it waits; call it from another thread, outside the manager's methods"
            )
        run(barrier.find_target())
        if not driver.wait(barrier.is_over, barrier.deadline_s):
            raise ClientClosed(CLOSED if driver.process == forks.current_process() else FORKED)
        return barrier.result()


class BlockingExternalManager:
    """The loop that serves one external resource manager in a blocking client.

    The polls and the upload are two tasks of the calling thread, so the manager is never called from another one.
    """

    def __init__(self, runner: ExternalManagerRunner, driver: BlockingDriver) -> None:
        self._runner = runner
        self._driver = driver
        self._tasks: dict[_Task, _Wait] = {}

    def serve(self) -> None:
        """Fetch transactions and pass them to the resource manager to vote on or apply, until the client is closed."""
        try:
            self._advance(self._task(self._poll()))
            while self._wait():
                for task, wait in tuple(self._tasks.items()):
                    if wait.is_over():
                        self._advance(task)
        except ClientClosed:
            return
        finally:
            for task in self._tasks:
                task.close()
            self._runner.release()

    def _poll(self) -> Flow[None]:
        runner = self._runner
        uploader = SnapshotUploader(runner, lambda: self._driver.payload_bytes_max)
        while True:
            work = yield from next_work(runner)
            asked = runner.take(work)
            self._driver.wake()
            votes = [runner.vote(tx, runner.ask(tx)) for tx in asked]
            if wanted := [vote for vote in votes if vote is not None]:
                yield QueryStep(runner.ballot(wanted), None)
            if upload := uploader.on_work(work):
                self._advance(self._task(upload))

    def _wait(self) -> bool:
        """Wait until a task can continue. Return False if the client is closed."""
        waits = tuple(self._tasks.values())
        until_s = min((wait.until_s for wait in waits if wait.until_s is not None), default=None)
        return self._driver.wait(lambda: any(wait.is_over() for wait in waits), until_s)

    def _advance(self, task: _Task) -> None:
        if (wait := next(task, None)) is None:
            self._tasks.pop(task, None)
        else:
            self._tasks[task] = wait

    def _task(self, flow: Flow[None]) -> _Task:
        """Run a recipe like :func:`txvbcast.client.recipes.run`, but yield instead of blocking."""
        answer: Any = None
        error: SubmissionError | None = None
        while True:
            try:
                step = flow.send(answer) if error is None else flow.throw(error)
            except StopIteration:
                return
            answer = error = None
            try:
                answer = yield from self._execute(step)
            except SubmissionError as failure:
                error = failure

    def _execute(self, step: RecipeStep) -> Generator[_Wait, None, object]:
        outcome: object = None
        if isinstance(step, SleepStep):
            until_s = time.monotonic() + step.delay_s
            yield _Wait(lambda: time.monotonic() >= until_s, until_s)
        elif isinstance(step, SubmitStep):
            ids = None if step.request_id is None else [step.request_id]
            submission = self._driver.begin_submit(step.rm, [step.payload], step.mode, step.timeout_s, ids)
            yield _Wait(lambda: not submission.unanswered)
            outcome = submission.outcomes()[0]
        else:
            assert isinstance(step, QueryStep)
            query = self._driver.begin_query(step.message, step.timeout_s)
            try:
                yield _Wait(lambda: query.answer is not None)
            except BaseException:
                self._driver.forget(query.ticket)
                raise
            outcome = query.answer
        if isinstance(outcome, SubmissionError):
            raise outcome
        return outcome
