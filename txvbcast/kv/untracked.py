"""Long lists that Python's garbage collection need not look through."""

from __future__ import annotations

import ctypes
from typing import Any

_untrack = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def untrack(*lists: list[Any]) -> None:
    """Keep collections out of lists of which nothing leads back to the list, as ``gc=False`` does for a Struct.

    A collection looks at every item of a list, and the node stands still meanwhile: 7 ms for a store's history.
    """
    for each in lists:
        _untrack(each)
