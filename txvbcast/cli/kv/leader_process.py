"""Run a command as the work of the client library's leader.

The leader runs on an asyncio loop in a background thread. The main thread runs the command, because only that thread
can handle signals.
"""

from __future__ import annotations

import asyncio
import queue
import signal
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.child.command_run import POLL_S, CommandRun, terminating_signals
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.kv.lead_requests import HttpRequests
from txvbcast.cli.kv.lock import lock_environment
from txvbcast.client.absence_monitor import AbsenceMonitor
from txvbcast.client.async_kv import Lease
from txvbcast.client.asyncio_loop import AsyncioLoop
from txvbcast.client.leadership import Contender
from txvbcast.client.recipes import HeldLock
from txvbcast.errors import SubmissionError
from txvbcast.runtime.text import printable


class LeaderProcess(AsyncioLoop):
    """One run of ``vbcast kv lead``. ``output_on_stderr`` and ``grace_s`` are those of :class:`CommandRun`."""

    def __init__(self, command: Sequence[str], output_on_stderr: bool, grace_s: float) -> None:
        self._new_run = partial(
            CommandRun,
            command,
            output_on_stderr,
            ends_leftovers=True,
            grace_s=grace_s,
            ends_descendants=True,
            warn=self._inform,
        )
        self._grace_s = grace_s
        self._loop = asyncio.new_event_loop()
        self._main_calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._log = ThreadPoolExecutor(1)  # a full stderr must delay neither a renewal nor the end of the command
        self._code: int | None = None  # set once this process is to exit

    def run(self, nodes: Failover, name: str, ttl_s: int, runs_on: str | None) -> int:
        """Contend until the command ends by itself or a terminating signal arrives, and return the exit code.

        :raises CommandError: if the cluster rejects this client.
        :raises click.BadParameter: if ``runs_on`` is not a member.
        """
        requests = HttpRequests(nodes, self._loop)
        self._contender = Contender(requests, self, AbsenceMonitor(requests, self), name, self._work, ttl_s, runs_on)
        leading = self._loop.create_task(self._contender.run())
        leading.add_done_callback(lambda _: self._main_calls.put(lambda: None))
        for number in terminating_signals():
            signal.signal(number, lambda received, _: self._exit(128 + received))
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        with self._log:
            while not leading.done():
                with suppress(queue.Empty):  # a signal that another thread receives does not end the wait
                    self._main_calls.get(timeout=POLL_S)()
        error = leading.exception()
        if self._code is not None:
            return self._code
        if error is not None and isinstance(error.__cause__, CommandError):
            raise error.__cause__
        if isinstance(error, ValueError) and not isinstance(error, SubmissionError):
            raise click.BadParameter(str(error).removeprefix("runs_on: "), param_hint="--runs-on")
        assert error is not None
        raise error

    # --- in the main thread ---

    def _exit(self, code: int) -> None:
        if self._code is None:
            self._code = code
        self._loop.call_soon_threadsafe(self._contender.stop)

    def _run_command(self, run: CommandRun, ended: asyncio.Future[None]) -> None:
        if self._code is None:
            code = run.run()
            if run.was_signalled or not run.was_ended:
                self._code = code
        self._loop.call_soon_threadsafe(ended.set_result, None)

    # --- in the loop's thread ---

    async def _work(self, held: HeldLock, lease: Lease) -> None:
        """Run the command, and return only when all its processes have ended."""
        run, ended = self._new_run(lock_environment(held.claim.key, held.token)), self._loop.create_future()
        self._main_calls.put(partial(self._run_command, run, ended))
        while not ended.done():
            try:
                await asyncio.wait([ended])
            except asyncio.CancelledError:
                run.end(lease._schedule.stop_within_s(time.monotonic()) if lease.lost else self._grace_s)
        if self._code is not None:
            self._loop.call_soon(self._contender.stop)  # even if the lock was lost or handed over meanwhile

    def _inform(self, message: str) -> None:
        self._log.submit(click.echo, f"vbcast: {printable(message)}", err=True)

    def _warn(self, message: str, error: BaseException | None = None) -> None:
        self._inform(message if error is None else f"{message}: {error}")
