"""Send the response to a single request as several messages, as fast as the client reads them.

The budget for large responses is charged for one unsent message at a time. The data of the later ones is shared with
the store, and so is a large value in that message.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from txvbcast.api.grpc.calls import CallStatus
from txvbcast.api.listeners.response_budget import SMALL_BYTES, ResponseBudget, Share


class MessageSink(Protocol):
    """The transport's side of a call that has several response messages.

    :ivar on_ready: called when the send buffer has drained.
    """

    on_ready: Callable[[], None] | None

    @property
    def unsent_bytes(self) -> int:
        """The size of the part of the last message that has not been sent."""

    def send_message(self, message: Any, shared: bytes, /) -> int:
        """Send a message, preceded by the response headers if it is the first. Return the memory that it takes.

        :param shared: a value in the message that stays in memory anyway, and need not be copied.
        """

    def end(self) -> None:
        """End the call with status OK."""

    def interrupt(self, error: CallStatus, /) -> None:
        """Fail the call after the last message, and cancel the rest of its response."""

    def abort(self) -> None:
        """Abandon the call, and discard its unsent data."""


@attrs.frozen
class StreamedResponse:
    """A response of several messages, which only gRPC can carry.

    :ivar next_message: returns the arguments for :meth:`MessageSink.send_message`, or None after the last message.
    :ivar size_bytes: the approximate size of all messages.
    :ivar sending: the context in which the messages are built, given a function that fails the call.
    :ivar clock: an IReactorTime provider.
    """

    next_message: Callable[[], tuple[Any, bytes] | None]
    size_bytes: int
    sending: Callable[[Callable[[CallStatus], None]], AbstractContextManager[None]]
    clock: Any
    budget: ResponseBudget

    async def send(self, to: MessageSink) -> None:
        """Send the messages, at most one in each reactor turn. A large response first waits for room in the budget."""
        with self.sending(to.interrupt):
            if self.size_bytes > SMALL_BYTES:
                await self._admit(to)
            while step := self.next_message():
                held_bytes = to.send_message(*step)
                del step
                if to.unsent_bytes:
                    await self._drain(to, held_bytes)
                await deferLater(self.clock, 0.0)
        to.end()

    async def _admit(self, to: MessageSink) -> None:
        share = Share(to.abort)
        try:
            await self.budget.admit(share)
        finally:
            self.budget.release(share)

    async def _drain(self, to: MessageSink, held_bytes: int) -> None:
        """Wait until the client has read the last message, and hold its memory in the budget meanwhile."""
        drained: Deferred[None] = Deferred()
        unsent_bytes = to.unsent_bytes

        def poll() -> None:
            nonlocal unsent_bytes
            share.has_progressed |= to.unsent_bytes < unsent_bytes
            unsent_bytes = to.unsent_bytes

        share = Share(to.abort, poll=poll)
        self.budget.hold(share, held_bytes)
        to.on_ready = lambda: drained.callback(None)
        try:
            await drained
        finally:
            to.on_ready, share.poll = None, None
            self.budget.release(share)
