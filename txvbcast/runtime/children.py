"""The environment and the interpreter for child processes.

In the C locale, and in one that is not installed, Python exports ``LC_CTYPE=C.UTF-8`` at its start (PEP 538). A user's
program must not inherit that: ``grep``, for example, would take a Latin-1 file for binary data, and omit its lines.
"""

import os
import sys
from typing import Final

#: The start of the command line for a child that runs txvbcast's code. The package's programs ignore their caller's
#: ``PYTHONHOME`` and similar variables, and such a child must do the same.
PYTHON: Final[tuple[str, ...]] = (sys.executable, "-E") if sys.flags.ignore_environment else (sys.executable,)

_NAME: Final = b"LC_CTYPE"
#: The values that Python may set.
_COERCED_VALUES: Final = (b"C.UTF-8", b"C.utf8", b"UTF-8")


def caller_environb() -> dict[bytes, bytes]:
    """Return a copy of ``os.environb`` without Python's own change to the locale.

    A value that this process has set since is kept, unless it equals Python's.
    """
    environment = dict(os.environb)
    if _coerced is not None and environment.get(_NAME) == _coerced:
        del environment[_NAME]
        environment |= _replaced
    return environment


def caller_environ() -> dict[str, str]:
    """Return :func:`caller_environb` with strings, like ``os.environ``."""
    return {os.fsdecode(name): os.fsdecode(value) for name, value in caller_environb().items()}


def _coerced_value() -> bytes | None:
    """Return the ``LC_CTYPE`` that Python has set for itself, or None if it has set none, or that is gone already."""
    value = os.environb.get(_NAME)
    if value not in _COERCED_VALUES:
        return None
    try:
        import ctypes  # only the C API tells, and the import takes milliseconds

        was_coerced = ctypes.c_int()
        ctypes.pythonapi.PyConfig_GetInt(b"coerce_c_locale", ctypes.byref(was_coerced))
    except ImportError, AttributeError:
        return None if _initial_variable().get(_NAME) == value else value
    return value if was_coerced.value else None


def _initial_variable() -> dict[bytes, bytes]:
    """Return ``LC_CTYPE`` as this process got it, or nothing if it was unset or /proc does not tell."""
    try:
        with open("/proc/self/environ", "rb") as file:
            variables = [each.partition(b"=") for each in file.read().split(b"\0")]
    except OSError:
        return {}
    return {name: value for name, _, value in variables if name == _NAME}


# These are read at the import, because a daemon that has changed its user or its root directory can no longer do so.
_coerced: Final = _coerced_value()
_replaced: Final = {} if _coerced is None else _initial_variable()
