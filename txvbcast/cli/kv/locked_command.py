"""Run a command under a lock: the part that ``vbcast kv lock`` and ``vbcast kv lead`` share.

The lock is acquired and renewed on an asyncio loop in a background thread. The main thread runs the command, because
only that thread can handle signals.
"""

import asyncio
import queue
import signal
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import click

from txvbcast.cli.child.command_run import POLL_S, CommandRun, terminating_signals
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.kv.lead_requests import HttpRequests
from txvbcast.client.async_kv import Lease
from txvbcast.client.asyncio_loop import AsyncioLoop
from txvbcast.client.lock_steps import HeldLock
from txvbcast.runtime.text import printable


class LockedCommand(AsyncioLoop):
    """The base class of a process that runs a command under a lock. A subclass decides when to hold the lock.

    The arguments after ``nodes`` are those of :class:`CommandRun`.
    """

    #: The end of the warning about processes that the command has left behind.
    _BACKGROUND_ADVICE = "it must stay in the foreground"

    def __init__(
        self,
        nodes: Failover,
        command: Sequence[str],
        output_on_stderr: bool,
        grace_s: float,
        keeps_background: bool = False,
    ) -> None:
        self._new_run = partial(
            CommandRun,
            command,
            output_on_stderr,
            grace_s=grace_s,
            tracks_descendants=True,
            keeps_background=keeps_background,
            warn=self._inform,
            on_background=lambda left: self._inform(
                f"the command has exited and left {left} behind; {self._BACKGROUND_ADVICE}"
            ),
        )
        self._grace_s = grace_s
        self._loop = asyncio.new_event_loop()
        self._requests = HttpRequests(nodes, self._loop)
        self._main_calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._log = ThreadPoolExecutor(1)  # a full stderr must delay neither a renewal nor the end of the command
        self._code: int | None = None  # set by a terminating signal, or by a command that has ended by itself

    # --- in the main thread ---

    def _serve[T](self, locking: Coroutine[Any, Any, T], stop: Callable[[], object]) -> asyncio.Task[T]:
        """Run ``locking`` on the loop, and the command whenever it calls :meth:`_work`. Return its finished task.

        :param stop: called on the loop after a terminating signal that arrives while no command runs.
        """

        def on_signal(number: int, frame: object) -> None:
            if self._code is None:
                self._code = 128 + number
            self._loop.call_soon_threadsafe(stop)

        task = self._loop.create_task(locking)
        task.add_done_callback(lambda _: self._main_calls.put(lambda: None))
        for number in terminating_signals():
            signal.signal(number, on_signal)
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        with self._log:
            while not task.done():
                with suppress(queue.Empty):  # a signal that another thread receives does not end the wait
                    self._main_calls.get(timeout=POLL_S)()
        return task

    def _run_command(self, run: CommandRun, ended: asyncio.Future[int | None]) -> None:
        code = None
        if self._code is None:
            code = run.run()
            if run.was_signalled or not run.was_ended:
                self._code = code
        self._loop.call_soon_threadsafe(ended.set_result, code)

    # --- in the loop's thread ---

    async def _work(self, held: HeldLock, lease: Lease) -> int | None:
        """Run the command until all its processes have ended. A cancellation terminates them.

        Return the command's exit code, or None if a signal has prevented its start.
        """
        run = self._new_run({"VBCAST_LOCK_KEY": held.claim.key, "VBCAST_LOCK_TOKEN": str(held.token)})
        ended: asyncio.Future[int | None] = self._loop.create_future()
        self._main_calls.put(partial(self._run_command, run, ended))
        while not ended.done():
            try:
                await asyncio.wait([ended])
            except asyncio.CancelledError:
                run.end(lease._schedule.stop_within_s(time.monotonic()) if lease.lost else self._grace_s)
        return ended.result()

    def _inform(self, message: str) -> None:
        self._log.submit(click.echo, f"vbcast: {printable(message)}", err=True)

    def _warn(self, message: str, error: BaseException | None = None) -> None:
        self._inform(message if error is None else f"{message}: {error}")
