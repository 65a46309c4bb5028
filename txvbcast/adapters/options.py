"""Strict parsing of adapter options. Errors name the unknown or invalid option."""

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from txvbcast.config.units import parse_duration

_TEXT = "a string"

#: A host name or IP address. ``urlsplit`` has already validated an IPv6 address and removed its brackets.
_HOST = re.compile(r"[\w.:-]+", re.ASCII)


class AdapterOptions:
    """A parser for one adapter's options. Read each supported option, then call :meth:`finish`.

    Every method raises ValueError for an invalid option, with the option's name and the expected value.
    """

    def __init__(self, given: Mapping[str, object]) -> None:
        self._given = given
        self._known: list[str] = []

    def text(self, name: str, default: str | None = None) -> str:
        """Return a non-empty string option. The option is required if there is no ``default``."""
        value = self._take(name, str, default, _TEXT)
        if not value:
            raise ValueError(f"{name}: expected a string that is not empty")
        return value

    def text_or_none(self, name: str) -> str | None:
        """Return a non-empty string option, or None if it is not set."""
        self._known.append(name)
        return self.text(name) if name in self._given else None

    def url(self, name: str, default: str, example: str = "http://169.254.169.254") -> str:
        """Return a base URL option: a scheme, a host and an optional port, such as ``http://169.254.169.254``."""
        value = self.text(name, default)
        wanted = f"a URL with a scheme, a host and an optional port, such as {example}"
        try:
            parts = urlsplit(value)
            port = parts.port  # the port is validated only on access
        except ValueError as error:
            raise ValueError(f"{name}: expected {wanted}, got {value!r}: {error}") from error
        rest = (parts.username, parts.password, parts.path.rstrip("/"), parts.query, parts.fragment)
        host = _HOST.fullmatch(parts.hostname or "")
        if parts.scheme not in ("http", "https") or host is None or port == 0 or any(rest):
            raise ValueError(f"{name}: expected {wanted}, got {value!r}")
        return value

    def flag(self, name: str, default: bool) -> bool:
        """Return a boolean option."""
        return self._take(name, bool, default, "true or false")

    def duration_s(self, name: str, default: str, least_s: float = 0.001) -> float:
        """Return a duration option such as ``5s`` in seconds. It must be at least ``least_s``."""
        text = self._take(name, str, default, "a duration with its unit, such as 250ms or 5s")
        try:
            value = parse_duration(text)
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from error
        if value < least_s:
            raise ValueError(f"{name}: expected at least {least_s:g}s, got {text}")
        return value

    def number(self, name: str, default: int, least: int, most: int) -> int:
        """Return an integer option between ``least`` and ``most``, inclusive."""
        value = self._take(name, int, default, f"a whole number from {least} to {most}")
        if isinstance(value, bool) or not least <= value <= most:
            raise ValueError(f"{name}: expected a whole number from {least} to {most}, got {value!r}")
        return value

    def texts(self, name: str, default: tuple[str, ...] = ()) -> tuple[str, ...]:
        """Return an option that is a list of non-empty strings."""
        values = self._take(name, list, list(default), "a list of strings")
        if not all(isinstance(value, str) and value for value in values):
            hint = next(filter(None, map(_hint, values)), "")
            raise ValueError(f"{name}: expected a list of strings that are not empty, got {values!r}{hint}")
        return tuple(values)

    def choice(self, name: str, allowed: tuple[str, ...], default: str) -> str:
        """Return a string option that must be one of ``allowed``."""
        value = self._take(name, str, default, f"one of {', '.join(allowed)}")
        if value not in allowed:
            raise ValueError(f"{name}: expected one of {', '.join(allowed)}, got {value!r}")
        return value

    def finish(self) -> None:
        """Reject any option that has not been read."""
        for name in self._given:
            if name not in self._known:
                known = ", ".join(dict.fromkeys(self._known)) or "none"
                raise ValueError(f"{name}: unknown option; expected one of: {known}")

    def _take[Wanted](self, name: str, kind: type[Wanted], default: Wanted | None, wanted: str) -> Wanted:
        self._known.append(name)
        value: Any = self._given.get(name, default)
        if value is None:
            raise ValueError(f"{name}: a value is required; expected {wanted}")
        if not isinstance(value, kind):
            raise ValueError(f"{name}: expected {wanted}, got {value!r}{_hint(value) if wanted == _TEXT else ''}")
        return value


def _hint(value: object) -> str:
    """Suggest quoting a value that YAML parsed as a number or boolean. Return "" for other values."""
    is_bare = isinstance(value, (int, float))
    return f': put it in quotes, as in "{str(value).lower()}"' if is_bare else ""
