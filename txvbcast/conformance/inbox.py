"""Received messages, and the expectations that a case states about them."""

import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final, Literal

import attrs
import msgspec

from txvbcast.conformance.loop import Loop, Violation
from txvbcast.conformance.transcript import describe

#: How a message arrived: over TCP, as a plaintext datagram, or as a sealed datagram.
Via = Literal["link", "datagram", "sealed"]

#: The number of messages that an inbox holds. Older ones are dropped.
MESSAGES_MAX: Final = 5000
#: How long :meth:`Inbox.expect_none` waits by default. A slow machine can only make it pass.
QUIET_S: Final = 0.25


@attrs.frozen
class AtLeast:
    """A field condition that matches ``minimum`` and all greater numbers."""

    minimum: int

    def __call__(self, value: int) -> bool:
        return value >= self.minimum

    def __repr__(self) -> str:
        return f"{self.minimum} or more"


@attrs.frozen(eq=False)
class Received:
    """A message from the node under test.

    :ivar at_s: when the suite read it, by ``time.monotonic``. This is never earlier than when it was sent.
    :ivar data: the datagram as it arrived; empty for a frame.
    """

    message: Any
    via: Via
    at_s: float
    data: bytes = b""


class _Pattern[M: msgspec.Struct]:
    def __init__(self, kind: type[M] | tuple[type[M], ...], conditions: Mapping[str, Any]) -> None:
        self._kinds = kind if isinstance(kind, tuple) else (kind,)
        self._conditions = conditions
        for name in conditions.keys() - {"via", "where"}:
            if not all(name.partition("__")[0] in each.__struct_fields__ for each in self._kinds):
                raise TypeError(f"{self}: the message has no field {name}")

    def matches(self, received: Received) -> bool:
        return isinstance(received.message, self._kinds) and all(
            _meets(received, name, wanted) for name, wanted in self._conditions.items()
        )

    def __str__(self) -> str:
        conditions = ", ".join(
            f"{name.replace('__', '.')}={'...' if hasattr(wanted, '__name__') else describe(wanted)}"
            for name, wanted in self._conditions.items()
        )
        return " or ".join(each.__name__ for each in self._kinds) + (f"({conditions})" if conditions else "")


def _meets(received: Received, name: str, wanted: Any) -> bool:
    value = received.via if name == "via" else received.message
    for part in () if name in ("via", "where") else name.split("__"):
        if value is None or value is msgspec.UNSET:
            return False
        value = getattr(value, part)
    return bool(wanted(value) if callable(wanted) else value == wanted)


class Inbox:
    """The messages that one simulated party has received from the node under test, and not yet consumed.

    The methods select messages by type, or by a tuple of types, and by keyword conditions:

    - ``seq=3`` compares a field, and ``standing__node_id=2`` a field of a field;
    - ``seq=AtLeast(3)``, or any other function of the field's value, must return true;
    - ``where=function`` tests the whole message, and ``via="sealed"`` the transport.

    :ivar name: the party's name in the transcript.
    :ivar last: the arrival of the message that :meth:`expect` returned last.
    """

    last: Received

    def __init__(self, loop: Loop, name: str) -> None:
        self.name = name
        self._loop = loop
        self._messages: deque[Received] = deque(maxlen=MESSAGES_MAX)

    def expect[M: msgspec.Struct](
        self, kind: type[M] | tuple[type[M], ...], /, timeout_s: float | None = None, **conditions: Any
    ) -> M:
        """Wait for a matching message, and consume and return the oldest one. Other messages stay in the inbox.

        :raises Violation: if none arrives in time.
        """
        pattern = _Pattern(kind, conditions)
        what = f"{pattern} at {self.name}"

        def find() -> Received | None:
            found = next(filter(pattern.matches, self._messages), None)
            if found is None and self._is_finished():
                raise Violation(f"the connection was closed: expected {what}")
            return found

        self.last = self._loop.wait_until(what, find, timeout_s)
        self._messages.remove(self.last)
        message: M = self.last.message
        return message

    def expect_none[M: msgspec.Struct](
        self, kind: type[M] | tuple[type[M], ...], /, quiet_s: float = QUIET_S, **conditions: Any
    ) -> None:
        """Check that no matching message is in the inbox or arrives within ``quiet_s``.

        :raises Violation: if there is one.
        """
        pattern = _Pattern(kind, conditions)
        self._loop.run_for(quiet_s)
        for received in filter(pattern.matches, self._messages):
            raise Violation(f"expected no {pattern} at {self.name}, but received {describe(received.message)}")

    def received[M: msgspec.Struct](self, kind: type[M] | tuple[type[M], ...], /, **conditions: Any) -> list[M]:
        """Return the matching messages in the inbox in order of arrival, without waiting or consuming them."""
        return [each.message for each in filter(_Pattern(kind, conditions).matches, self._messages)]

    def clear(self) -> None:
        """Discard all messages in the inbox."""
        self._messages.clear()

    def _deliver(self, message: object, via: Via = "link", data: bytes = b"") -> None:
        self._messages.append(Received(message, via, time.monotonic(), data))

    def _is_finished(self) -> bool:
        """Return whether no further message can arrive."""
        return False


#: A function that handles a message instead of an inbox.
Handler = Callable[[Any], None]
