"""Format log events as text or JSON.

Each event is one line, whatever user-supplied names it contains, because control characters are escaped. Only
tracebacks and configuration errors with several problems have continuation lines, which begin with a tab.
"""

import json
import math
import os
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

from twisted.logger import LogEvent, LogLevel, eventAsText, formatEvent

from txvbcast.errors import ConfigError

Format = Callable[[LogEvent], str]

#: The syslog(3) priority of each log level, which systemd also uses.
_PRIORITIES: Final = {
    LogLevel.debug: 7,
    LogLevel.info: 6,
    LogLevel.warn: 4,
    LogLevel.error: 3,
    LogLevel.critical: 2,
}

#: Event keys that Twisted's legacy logging API adds.
_LEGACY: Final = frozenset({"isError", "system", "format", "why", "failure", "printed", "debugInfo"})

#: Event keys that hold correlation IDs, which are the same on all nodes.
_CORRELATION_KEYS: Final = ("absence", "epoch", "flight")


def as_text(event: LogEvent) -> str:
    """Format an event as time, logger, level, message and correlation IDs. Return an empty string if it has no text."""
    whole = eventAsText(
        {**event, "log_format": "{log_text}", "log_text": _with_correlation_ids(_message(event), event)}
    )
    return "\n\t".join(map(_escape, whole.split("\n"))) + "\n" if whole else ""


def as_json(event: LogEvent) -> str:
    """Format an event and all its fields as single-line JSON. Return an empty string if it has no text."""
    message, failure = _message(event), event.get("log_failure")
    if not message and failure is None:
        return ""
    document = {name: _json_safe(value) for name, value in event.items() if _is_field(name, value)}
    document |= {
        "time": datetime.fromtimestamp(event["log_time"], UTC).isoformat(timespec="milliseconds"),
        "level": getattr(event.get("log_level"), "name", "info"),
        "logger": event.get("log_namespace", ""),
        "message": message,
    }
    if failure is not None:
        whole = eventAsText({"log_failure": failure}, includeTimestamp=False, includeSystem=False)
        document["traceback"] = whole.strip("\n")
    return json.dumps(document, default=str) + "\n"


#: The formatter for each value of ``log.format``.
FORMATS: Final[Mapping[str, Format]] = {"text": as_text, "json": as_json}


def with_priority(write: Format) -> Format:
    """Wrap a formatter so that each line starts with ``<N>``, which the systemd journal reads as its priority."""

    def written(event: LogEvent) -> str:
        prefix = f"<{_PRIORITIES.get(event.get('log_level'), 6)}>"
        return "".join(prefix + line for line in write(event).splitlines(keepends=True))

    return written


def is_journal(stream: Any, environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether ``stream`` goes to the systemd journal, according to ``$JOURNAL_STREAM`` (see systemd.exec(5))."""
    try:
        found = os.fstat(stream.fileno())
    except AttributeError, OSError, ValueError:
        return False
    return environment.get("JOURNAL_STREAM") == f"{found.st_dev}:{found.st_ino}"


def _message(event: LogEvent) -> str:
    text = formatEvent(event)
    if isinstance(event.get("error"), ConfigError):  # one line per problem
        return "\n".join(map(_escape, text.split("\n")))
    return _escape(text)


def _with_correlation_ids(message: str, event: LogEvent) -> str:
    """Append each correlation ID that the message does not already contain."""
    names = [_escape(f"{kind} {event[kind]}") for kind in _CORRELATION_KEYS if event.get(kind)]
    return message + "".join(f" [{name}]" for name in names if name not in message) if message else ""


def _escape(text: str) -> str:
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def _is_field(name: str, value: object) -> bool:
    return isinstance(value, str | int | float | dict) and not name.startswith("log_") and name not in _LEGACY


def _json_safe(value: Any) -> Any:
    """Convert infinity and NaN to strings, because JSON cannot represent them."""
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value
