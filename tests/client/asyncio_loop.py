"""An asyncio event loop that runs in its own thread, alongside Twisted's reactor."""

import asyncio
import gc
import threading
from collections.abc import Callable
from typing import Any

from twisted.internet.threads import deferToThread


class LoopThread:
    """A thread that runs an asyncio event loop until :meth:`stop` is called."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.problems: list[str] = []  # errors that the loop would log
        self.loop.set_exception_handler(lambda _, context: self.problems.append(str(context)))
        self._thread = threading.Thread(target=self.loop.run_forever)
        self._thread.start()

    def stop(self) -> None:
        """Stop the loop, and check that it has no pending tasks and reported no errors."""
        left = asyncio.run_coroutine_threadsafe(self._left(), self.loop).result()
        gc.collect()  # reports exceptions that were never retrieved
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()
        assert not left and not self.problems, (left, self.problems)

    async def _left(self) -> list[Any]:
        await asyncio.sleep(0)
        return [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]

    async def call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call ``method`` on the asyncio loop from a Twisted test, and return its result."""

        async def made() -> Any:
            result = method(*args, **kwargs)
            return await result if hasattr(result, "__await__") else result

        return await deferToThread(asyncio.run_coroutine_threadsafe(made(), self.loop).result)
