"""Map keys, which are bytes, to the strings (**names**) under which the key-value store keeps them.

Most keys are UTF-8, and snapshots have always stored keys as strings, so such a key is its own name. Any other key, and
any key that begins with :data:`MARK`, is stored as MARK followed by one character per byte. Within each of the two
kinds, names sort in the byte order of their keys.
"""

import sys
from typing import Final

#: The prefix of a stored key name that encodes its key with one character per byte.
MARK: Final = "\0"
#: The smallest key string that is stored unchanged. Smaller strings begin with ``MARK`` or are empty, and are escaped.
FIRST_TEXT: Final = "\1"


def name_of(key: bytes) -> str:
    """Return the string under which the key-value store keeps the binary key ``key``."""
    try:
        text = key.decode()
    except UnicodeDecodeError:
        return MARK + key.decode("latin-1")
    return text if text >= FIRST_TEXT else name_of_text(text)


def name_of_text(text: str) -> str:
    """Return the string under which the key-value store keeps the text key ``text``, escaping it if necessary."""
    return text if text >= FIRST_TEXT else MARK + text.encode().decode("latin-1")


def key_of(name: str) -> bytes:
    """Convert a stored key name back to the binary key; the inverse of :func:`name_of`."""
    return name.encode() if name >= FIRST_TEXT else name[1:].encode("latin-1")


def text_of(name: str) -> str | None:
    """Convert a stored key name back to the key as text, or return None if the key is not valid UTF-8."""
    if not name.startswith(MARK):
        return name
    try:
        return key_of(name).decode()
    except UnicodeDecodeError:
        return None


def first_text(key: bytes) -> str | None:
    """Return the smallest string whose UTF-8 encoding is not less than ``key``, or None if there is none."""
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
    return stem + chr(low) if low <= sys.maxunicode else prefix_end(stem)


def name_ranges(key: bytes, end: bytes | None) -> tuple[tuple[str, str | None], tuple[str, str]]:
    """Return the start and the exclusive end of the text names, and of the marked names, of a key range."""
    marked = MARK + key.decode("latin-1"), FIRST_TEXT if end is None else MARK + end.decode("latin-1")
    text, last_text = first_text(key), None if end is None else first_text(end)
    return ("", "") if text is None else (max(text, FIRST_TEXT), last_text), marked


def range_of(key: bytes) -> tuple[bytes, bytes]:
    """Return the start and the exclusive end of the range that contains only ``key``."""
    return key, key + b"\0"


def range_of_prefix(prefix: bytes) -> tuple[bytes, bytes | None]:
    """Return the start and the exclusive end of the range of keys with ``prefix``. An end of None is unbounded."""
    stem = prefix.rstrip(b"\xff")
    return prefix or b"\0", stem[:-1] + bytes([stem[-1] + 1]) if stem else None


def prefix_end(prefix: str) -> str | None:
    """Return the smallest string that sorts after all strings with ``prefix``, or None if there is none."""
    stem = prefix.rstrip(chr(sys.maxunicode))
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None
