"""Restrict a lease or a lock to one use at a time, and notice the end of a ``with`` block, however it ends.

An exception from outside, such as Ctrl-C, can arrive before the first line of ``__exit__``, where no ``try`` catches
it. But a ``with`` statement looks up the exit method just before it enters, and holds it in order to call it.
A weak reference to it therefore shows whether the block is still running. The method is an ordinary callable object,
which lives until its call has returned. The interpreter would take a bound method apart, and drop it before the call.
"""

import dis
import inspect
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast


class Use:
    """One block of a lease or a lock, or the time from a lock's ``acquire`` to its ``release``.

    :param current_process: returns a number that changes in a forked child.
    :ivar statement: a weak reference to the exit method that the ``with`` statement holds. It is None if the block was
        entered in another way.
    :ivar has_exit: whether the use lasts until an exit method has finished, even if the lock is released earlier.
    :ivar is_ended: whether the use has ended. Clean-up code sets it directly, because a call could be interrupted.
    """

    def __init__(self, current_process: Callable[[], int], has_exit: bool = True) -> None:
        self.has_exit = has_exit
        self.statement: weakref.ref[Any] | None = None
        self._current_process = current_process
        self._process = current_process()
        self.is_ended = False

    @property
    def is_open(self) -> bool:
        """Whether the block is running in this process."""
        if self.is_ended or self._process != self._current_process():
            return False
        return (statement := self.statement) is None or statement() is not None

    def end(self) -> None:
        """Record that the block has ended."""
        self.is_ended, self.statement = True, None


class Uses:
    """The blocks of one lease or lock object. Threads may share it.

    :param name: the object's description, for the error message.
    :param method: the client's method that creates such an object.
    """

    def __init__(self, name: str, method: str) -> None:
        self._name = name
        self._method = method
        self._claims: list[Use] = []  # the first open one wins
        self._looked_up: tuple[int, weakref.ref[Any]] | None = None  # a thread, and the exit method that it got

    def on_exit_looked_up(self, method: object) -> None:
        """Remember the exit method of the ``with`` statement that this thread is about to enter."""
        self._looked_up = threading.get_ident(), weakref.ref(method)

    def claim(self, use: Use, on_abandoned: Callable[[object], None] | None = None) -> None:
        """Reserve the object for ``use``.

        :param on_abandoned: called if the ``with`` statement ends before :meth:`Use.end` was called.
        :raises RuntimeError: another block is using the object.
        """
        looked_up, self._looked_up = self._looked_up, None
        method = looked_up[1]() if looked_up is not None and looked_up[0] == threading.get_ident() else None
        if method is not None:
            use.statement = weakref.ref(method, on_abandoned)
        self._claims.append(use)
        for claim in tuple(self._claims):
            if claim is use:
                return
            if claim.is_open:
                use.end()
                self._forget(use)
                raise RuntimeError(
                    f"this object for {self._name} is already in use; "
                    f"call client.{self._method}() for each block, instead of sharing or nesting one object"
                )
            self._forget(claim)

    def _forget(self, use: Use) -> None:
        with suppress(ValueError):  # another thread has removed it
            self._claims.remove(use)


def _is_with_statement() -> bool:
    """Return whether a ``with`` statement has called the function that calls this one."""
    frame = inspect.currentframe()
    caller = frame and frame.f_back and frame.f_back.f_back
    del frame  # a frame that refers to itself waits for the garbage collector
    return caller is not None and dis.opname[caller.f_code.co_code[caller.f_lasti]] == "LOAD_SPECIAL"


class _BlockExit:
    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function

    def __get__(self, instance: Any, owner: type | None = None) -> Callable[..., Any]:
        if instance is None:
            return self._function
        method = partial(self._function, instance)
        if _is_with_statement():  # other callers, such as ExitStack, may drop the method and keep the lock
            instance._uses.on_exit_looked_up(method)
        return method


def block_exit[F: Callable[..., Any]](function: F) -> F:
    """Decorate the ``__exit__`` or ``__aexit__`` of a class whose attribute ``_uses`` is a :class:`Uses`."""
    return cast(F, _BlockExit(function))
