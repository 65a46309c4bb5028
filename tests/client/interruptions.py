"""Raise one exception at each point where Python can run a signal handler, in turn, without any timer.

Those points are the start or resumption of a function, the return from a C call, and a backward jump.
"""

import sys
import threading
from collections import Counter
from collections.abc import Iterator
from types import CodeType

import txvbcast

_EVENTS = sys.monitoring.events
_TOOL = 4
#: These stand in for Deferred's methods. Twisted's coroutine driver calls them, and loses the coroutine if they raise.
_DEFERRED_METHODS = ("_counts_as_awaiting", "DeferredCall._start", "release")
PACKAGE = txvbcast.__path__[0]


class Stop(BaseException):
    """An exception like KeyboardInterrupt, or a green thread's timeout."""


class Alarm(TimeoutError):
    """An exception as a handler for SIGALRM raises it. It is an Exception and an OSError."""


class Sweep:
    """Runs a piece of code again and again, and interrupts each run at a point that it has not interrupted yet.

    Use it as ``for _ in sweep:``, with a ``try`` around ``sweep.arm()``, the code and ``sweep.disarm()``.

    :param only: interrupt only the code in this directory.
    :param passes: how many of the passes through one point to interrupt. Points differ by their caller too.
    :ivar where: the point that the latest run was interrupted at, or an empty string.
    """

    def __init__(self, error: type[BaseException], only: str = "", passes: int = 1) -> None:
        self.error = error
        self.where = ""
        self.count = 0
        self._only = only
        self._passes = passes
        self._done: set[object] = set()
        self._passed: Counter[object] = Counter()
        self._thread = 0

    def __iter__(self) -> Iterator[int]:
        sys.monitoring.use_tool_id(_TOOL, "interruptions")
        sys.monitoring.register_callback(_TOOL, _EVENTS.PY_START, self._on_point)
        sys.monitoring.register_callback(_TOOL, _EVENTS.PY_RESUME, self._on_point)
        sys.monitoring.register_callback(_TOOL, _EVENTS.C_RETURN, self._on_point)
        sys.monitoring.register_callback(_TOOL, _EVENTS.JUMP, self._on_jump)
        sys.monitoring.set_events(_TOOL, _EVENTS.PY_START | _EVENTS.PY_RESUME | _EVENTS.CALL | _EVENTS.JUMP)
        try:
            while True:
                self.where = ""
                yield self.count
                if not self.where:
                    return
                self.count += 1
        finally:
            sys.monitoring.set_events(_TOOL, 0)
            sys.monitoring.free_tool_id(_TOOL)

    def arm(self) -> None:
        """Interrupt this thread once, at the next new point."""
        self._passed.clear()
        self._thread = threading.get_ident()

    def disarm(self) -> None:
        self._thread = 0

    def _on_jump(self, code: CodeType, offset: int, target: int) -> None:
        if target < offset and self._thread:
            self._interrupt(code, offset)

    def _on_point(self, code: CodeType, offset: int, *_: object) -> None:
        if self._thread:
            self._interrupt(code, offset)

    def _interrupt(self, code: CodeType, offset: int) -> None:
        if self._thread != threading.get_ident() or not code.co_filename.startswith(self._only):
            return
        if "/tests/client/" in code.co_filename:  # a program loses a result that it has not stored yet
            return
        if code.co_qualname.startswith(_DEFERRED_METHODS):
            return
        frame = sys._getframe(2)
        caller = frame.f_back or frame
        place = (code, offset, caller.f_code, caller.f_lasti)
        self._passed[place] += 1
        point = (place, min(self._passed[place], self._passes))
        if point not in self._done:
            self._done.add(point)
            self._thread = 0
            self.where = f"{code.co_filename}:{frame.f_lineno} in {code.co_qualname}, from {caller.f_code.co_qualname}"
            raise self.error
