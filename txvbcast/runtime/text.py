"""Make other people's text safe to show."""

from __future__ import annotations


def printable(text: str) -> str:
    """Escape newlines and other control characters in ``text``, so that it is safe to print on a terminal."""
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)
