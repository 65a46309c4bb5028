"""Read a fixed view of a manager's database while the node applies later entries."""

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred, fail, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.errors import reason_of

log = Logger("txvbcast.node.databases")


class ViewFailed(Exception):
    """A view of the database of resource manager ``name`` cannot be read to its end."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(reason)
        self.name = name


class DatabaseView:
    """Guards a manager's view, so that it is closed once, and no late result or error of it reaches the node.

    :param name: the name of the resource manager.
    :param on_closed: called when the view is closed.
    """

    def __init__(self, name: str, view: Any, on_closed: Callable[[DatabaseView], None]) -> None:
        self.name = name
        self.view = view
        self._on_closed = on_closed
        self._is_closed = False
        self._pending: Deferred[Any] | None = None

    def call(self, method: str) -> Deferred[Any]:
        """Call a method of the view. Any error, also from :meth:`close` cancelling it, becomes :class:`ViewFailed`."""
        if self._is_closed:
            return fail(ViewFailed(self.name, "it was cancelled"))
        result: Deferred[Any] = Deferred(lambda _: None)
        pending = self._pending = maybeDeferred(lambda: getattr(self.view, method)())

        def deliver(value: object) -> None:
            if isinstance(value, Failure):
                assert value.value is not None
                value = Failure(ViewFailed(self.name, reason_of(value.value)))
            if not result.called:
                result.callback(value)

        pending.addBoth(deliver)
        return result

    def close(self) -> None:
        """Cancel the pending call, and release the view."""
        if self._is_closed:
            return
        self._is_closed = True
        self._on_closed(self)
        if self._pending is not None:
            self._pending.cancel()
        with log.failuresHandled("resource manager {rm} failed to close a view of its database", rm=self.name):
            self.view.close()
