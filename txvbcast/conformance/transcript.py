"""The decoded exchange with the node under test, which is printed when a case fails."""

import enum
import time
from collections import deque
from typing import Final

import msgspec

from txvbcast.wire.messages import Heartbeat, HeartbeatReply

LINES_MAX: Final = 300
LINE_CHARS_MAX: Final = 700
_ITEMS_MAX: Final = 9
_BYTES_MAX: Final = 48


def printable(text: str) -> str:
    """Escape all control characters except newlines, so that a node's text is inert in a terminal and in XML."""
    return "".join(char if char.isprintable() or char == "\n" else ascii(char)[1:-1] for char in text)


def describe(value: object) -> str:
    """Format a message or a field on one line. Fields with default values are omitted, and long values are cut."""
    if isinstance(value, msgspec.Struct):
        fields = ((field, getattr(value, field.name)) for field in msgspec.structs.fields(value))
        shown = (f"{field.name}={describe(item)}" for field, item in fields if item != field.default)
        return f"{type(value).__name__}({', '.join(shown)})"
    if isinstance(value, tuple):
        rest = [f"... {len(value)} in all"] if len(value) > _ITEMS_MAX else []
        return f"[{', '.join([*map(describe, value[:_ITEMS_MAX]), *rest])}]"
    if isinstance(value, bytes) and len(value) > _BYTES_MAX:
        return f"{value[:_BYTES_MAX]!r}... ({len(value)} bytes)"
    return str(value.value) if isinstance(value, enum.Enum) else repr(value)


class Transcript:
    """The latest messages and events of one case, with their times."""

    def __init__(self) -> None:
        self._started_s = time.monotonic()
        self._events: deque[tuple[float, str, object]] = deque(maxlen=LINES_MAX)
        self._count = 0
        self._last_beats: dict[str, object] = {}

    def note(self, text: str) -> None:
        """Record an event that is not a message."""
        self._add(text, None)

    def message(self, route: str, message: object) -> None:
        """Record a message or raw bytes. A heartbeat or reply is omitted if only its ``beat`` is new on this route."""
        if isinstance(message, Heartbeat | HeartbeatReply):
            content = msgspec.structs.replace(message, beat=0)
            if self._last_beats.get(route) == content:
                return
            self._last_beats[route] = content
        self._add(route, message)

    def _add(self, text: str, message: object) -> None:
        self._count += 1
        self._events.append((time.monotonic() - self._started_s, text, message))

    def lines(self) -> list[str]:
        """Return the transcript as printable lines."""
        omitted = self._count - len(self._events)
        lines = [f"({omitted} earlier lines omitted)"] if omitted else []
        for at_s, text, message in self._events:
            line = f"{at_s:7.3f}  {text}" if message is None else f"{at_s:7.3f}  {text}: {describe(message)}"
            lines.append(printable(line if len(line) <= LINE_CHARS_MAX else f"{line[:LINE_CHARS_MAX]}..."))
        return lines
