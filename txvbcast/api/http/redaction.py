"""Takes out of texts what is nobody's business but the user's: passwords, tokens, keys, and what his programs print."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

#: What stands in its place.
LEFT_OUT: Final = "(left out)"

#: Shorter words of a configuration are parts of many others.
_WORD_CHARS_MIN: Final = 5

_PATTERNS: Final = tuple(
    re.compile(pattern, re.IGNORECASE | re.DOTALL)
    for pattern in (
        # What programs of the user's have printed.
        r"(it has printed ).+",
        r"(it ended with exit code \d+: |it was ended by signal \d+: ).+",
        # What a configuration says that cannot be used.
        r"(, got )[^;\n]+",
        # Names and passwords in an address, fields of HTTP, assignments, files of PEM.
        r"(://)[^/@\s]+(?=@)",
        r"(\b(?:bearer|basic) )[\w.~+/=-]+",
        r"((?:password|passwd|passphrase|secret|token|credential|api[_-]?key)s?['\"]?\s*[=:]\s*)[^\s,;]+",
        r"(-----BEGIN [^-]+-----).+?(?=-----END|$)",
    )
)


class Redactor:
    """Does it for one configuration.

    :param words: to be left out wherever they stand.
    """

    def __init__(self, words: Iterable[str] = ()) -> None:
        known = sorted({word for word in words if len(word) >= _WORD_CHARS_MIN}, key=len, reverse=True)
        self._words = re.compile("|".join(map(re.escape, known))) if known else None

    def text(self, text: str) -> str:
        """``text`` without it."""
        if self._words is not None:
            text = self._words.sub(LEFT_OUT, text)
        for pattern in _PATTERNS:
            text = pattern.sub(rf"\1{LEFT_OUT}", text)
        return text

    def redact_json(self, value: Any) -> Any:
        """The same for all texts of a JSON document but the names of its fields."""
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, dict):
            return {name: self.redact_json(inner) for name, inner in value.items()}
        if isinstance(value, list | tuple):
            return [self.redact_json(inner) for inner in value]
        return value
