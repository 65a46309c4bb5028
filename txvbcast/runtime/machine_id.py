"""What tells one machine from another, as far as this process may read it."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Final

#: The system's own id, which its installation has made, and the id of the board, which a hypervisor makes up for each
#: guest.  Only root may read the second one.
SIGNS: Final = ("/etc/machine-id", "/sys/class/dmi/id/product_uuid")

_SIGN_CHARS_MAX: Final = 200


def signs(paths: Sequence[str] = SIGNS) -> dict[str, str]:
    """What each of ``paths`` says; those that are missing, empty or not to be read are left out."""
    found = {path: _read(path) for path in paths}
    return {path: text for path, text in found.items() if text}


def difference(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """The first sign by which two machines differ, as a sentence; empty if none is known that does."""
    for path, text in before.items():
        if path in now and now[path] != text:
            return f"{path} was {text!r} and is {now[path]!r}"
    return ""


def _read(path: str) -> str:
    try:
        with open(path, "rb", buffering=0, opener=_open_at_once) as file:
            return (file.read(_SIGN_CHARS_MAX) or b"").decode("ascii", "replace").strip()
    except OSError:
        return ""


def _open_at_once(path: str, flags: int) -> int:
    """A FIFO in the place of a file would keep the node waiting."""
    return os.open(path, flags | os.O_NONBLOCK)
