"""Send messages over links, with one write per link and reactor turn."""

from collections.abc import Callable, Mapping

from txvbcast.net.link import Link
from txvbcast.runtime.callbacks import call_all
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.messages import Message


class LinkSender:
    """Encodes messages, queues them on their links, and flushes those links at the end of the reactor turn.

    :param up: a live view of the links that are up, by peer ID.
    """

    def __init__(self, up: Mapping[int, Link], turn: EndOfTurnQueue) -> None:
        self._up = up
        self._turn = turn
        self._is_running = True
        self._unflushed: dict[Link, Callable[[], None]] = {}
        self._will_flush = False
        self._encoded: tuple[Message, bytes] | None = None

    def send(self, to: int, message: Message) -> None:
        """Send ``message`` over the link to node ``to``, or drop it if there is no link.

        :raises LocalProtocolError: the message is too large for a frame.
        """
        link = self._up.get(to)
        if link is None:
            return
        if self._encoded is None or self._encoded[0] is not message:  # one message often goes to several peers
            self._encoded = (message, encode_frame(message))
        link.send(self._encoded[1])
        self._unflushed[link] = link.flush
        if not self._will_flush and self._is_running:
            self._turn.at_end_first(self._flush)
            self._will_flush = True

    def forget(self, link: Link) -> None:
        """Release a link whose connection has closed."""
        self._unflushed.pop(link, None)

    def stop(self) -> None:
        """Schedule no more flushes. Each link sends its queued frames when it is closed."""
        self._is_running = False

    def _flush(self) -> None:
        self._will_flush = False
        self._encoded = None
        flushes, self._unflushed = self._unflushed, {}
        call_all(flushes.values())
