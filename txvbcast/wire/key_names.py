"""Keys are bytes, and the store keeps them as text: most are, and text is what its states have always held.

A key that is no text, or begins with the character that marks those, is kept behind that character, each byte as one
character.  So both kinds have the order of their bytes, each among its own.
"""

from __future__ import annotations

import sys
from typing import Final

#: Before a key that is kept byte by byte.
MARK: Final = "\0"
#: The first name that is the key itself.
FIRST_TEXT: Final = "\1"


def name_of(key: bytes) -> str:
    """By which the store keeps ``key``."""
    try:
        text = key.decode()
    except UnicodeDecodeError:
        return MARK + key.decode("latin-1")
    return name_of_text(text)


def name_of_text(text: str) -> str:
    """By which it keeps a key that is ``text``."""
    return text if text >= FIRST_TEXT else MARK + text.encode().decode("latin-1")


def key_of(name: str) -> bytes:
    """What :func:`name_of` was given."""
    return name[1:].encode("latin-1") if name.startswith(MARK) else name.encode()


def text_of(name: str) -> str | None:
    """The key as text, None if it is none."""
    if not name.startswith(MARK):
        return name
    try:
        return key_of(name).decode()
    except UnicodeDecodeError:
        return None


def first_text(key: bytes) -> str | None:
    """The first text, in the order of texts, whose bytes do not come before ``key``; None: there is none."""
    try:
        return key.decode()
    except UnicodeDecodeError as error:
        stem, rest = key[: error.start].decode(), key[error.start :]
    low, high = 0, sys.maxunicode + 1
    while low < high:
        middle = (low + high) // 2
        if chr(middle).encode(errors="surrogatepass") < rest:
            low = middle + 1
        else:
            high = middle
    return stem + chr(low) if low <= sys.maxunicode else behind(stem)


def range_of(key: bytes) -> tuple[bytes, bytes]:
    """That of a single key."""
    return key, key + b"\0"


def range_of_prefix(prefix: bytes) -> tuple[bytes, bytes | None]:
    """The first key that can start with ``prefix``, and the first behind all that do; None: there is none."""
    stem = prefix.rstrip(b"\xff")
    return prefix or b"\0", stem[:-1] + bytes([stem[-1] + 1]) if stem else None


def behind(prefix: str) -> str | None:
    """The first text that comes after all that start with ``prefix``; None: there is none."""
    stem = prefix.rstrip(chr(sys.maxunicode))
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None
