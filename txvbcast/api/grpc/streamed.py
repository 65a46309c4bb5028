"""Send the response to a single request as several messages, as fast as the client reads them.

The data of the messages that are not built yet is shared with the store, and takes memory of its own only once it is
overwritten. A client that keeps reading is therefore charged for one message. One that stops is charged for the whole
rest, like the client of a large unary response, and loses its call in the same way if others have to wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from txvbcast.api.listeners.response_budget import SMALL_BYTES, ResponseBudget, Share

#: How long a message may stay unread before the rest of its response is charged. With less, a slow client would delay
#: the large responses of others for nothing. With more, stalled clients could keep more overwritten values.
UNREAD_S: Final = 1.0


class MessageSink(Protocol):
    """The transport's side of a call that has several response messages.

    :ivar on_ready: called when the send buffer has drained.
    """

    on_ready: Callable[[], None] | None

    @property
    def unsent_bytes(self) -> int:
        """The size of the send buffer."""

    def send_message(self, message: Any, /) -> None:
        """Send a message, preceded by the response headers if it is the first."""

    def end(self) -> None:
        """End the call with status OK."""

    def abort(self) -> None:
        """Abandon the call, and discard its unsent data."""


@attrs.frozen
class StreamedResponse:
    """A response of several messages, which only gRPC can carry.

    :ivar steps: each message with the size of the data that follows it, or None for a step that has produced none.
    :ivar clock: an IReactorTime provider.
    """

    steps: Iterator[tuple[Any, int] | None]
    clock: Any
    budget: ResponseBudget

    async def send(self, to: MessageSink) -> None:
        """Send the messages, at most one in each reactor turn. A large response first waits for room in the budget."""
        is_admitted = False
        for step in self.steps:
            if step is not None:
                message, left_bytes = step
                if not is_admitted and left_bytes > SMALL_BYTES:
                    await self._admit(to)
                    is_admitted = True
                to.send_message(message)
                del step, message
                if to.unsent_bytes:
                    await self._drain(to, left_bytes)
            await deferLater(self.clock, 0.0)
        to.end()

    async def _admit(self, to: MessageSink) -> None:
        share = Share(to.abort)
        try:
            await self.budget.admit(share)
        finally:
            self.budget.release(share)

    async def _drain(self, to: MessageSink, left_bytes: int) -> None:
        """Wait until the client has read the last message, and hold memory in the budget meanwhile."""
        drained: Deferred[None] = Deferred()
        unsent_bytes = to.unsent_bytes

        def poll() -> None:
            nonlocal unsent_bytes
            share.has_progressed |= to.unsent_bytes < unsent_bytes
            unsent_bytes = to.unsent_bytes

        share = Share(to.abort, poll=poll)
        self.budget.hold(share, unsent_bytes)
        timer = self.clock.callLater(UNREAD_S, self.budget.hold, share, left_bytes)
        to.on_ready = lambda: drained.callback(None)
        try:
            await drained
        finally:
            to.on_ready, share.poll = None, None
            if timer.active():
                timer.cancel()
            self.budget.release(share)
