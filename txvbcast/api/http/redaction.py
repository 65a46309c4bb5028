"""Redact passwords, tokens, private keys and subprocess output from diagnostic bundles."""

import re
from collections.abc import Iterable
from typing import Any, Final

from txvbcast.runtime.text import OUTPUT_MARK

#: The placeholder for redacted text.
REDACTED: Final = "(redacted)"

#: Shorter configuration values are not redacted, because they occur inside too many other words.
_WORD_CHARS_MIN: Final = 5

_PATTERNS: Final = tuple(
    re.compile(pattern, re.IGNORECASE | re.DOTALL)
    for pattern in (
        # Output of the user's programs, which adapters can report only as part of a string.
        rf"({re.escape(OUTPUT_MARK)}).+",
        # Invalid configuration values quoted in error messages.
        r"(, got )[^;\n]+",
        # Credentials in URLs, HTTP headers, assignments, join tokens and PEM files.
        r"(://)[^/@\s]+(?=@)",
        r"(\b(?:bearer|basic) )[\w.~+/=-]+",
        r"((?:password|passwd|passphrase|secret|token|credential|api[_-]?key)s?['\"]?\s*[=:]\s*)[^\s,;]+",
        r"(\bvbcast1\.)[\w-]+",
        r"(-----BEGIN [^-]+-----).+?(?=-----END|$)",
    )
)


class Redactor:
    """A filter that replaces secrets in text with a placeholder.

    :param words: secret configuration values, which are redacted wherever they occur.
    """

    def __init__(self, words: Iterable[str] = ()) -> None:
        known = sorted({word for word in words if len(word) >= _WORD_CHARS_MIN}, key=len, reverse=True)
        self._words = re.compile("|".join(map(re.escape, known))) if known else None

    def text(self, text: str) -> str:
        """Return ``text`` with its secrets redacted."""
        if self._words is not None:
            text = self._words.sub(REDACTED, text)
        for pattern in _PATTERNS:
            text = pattern.sub(rf"\1{REDACTED}", text)
        return text

    def redact_json(self, value: Any) -> Any:
        """Redact every string in a JSON value, except for object keys."""
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, dict):
            return {name: self.redact_json(inner) for name, inner in value.items()}
        if isinstance(value, list | tuple):
            return [self.redact_json(inner) for inner in value]
        return value
