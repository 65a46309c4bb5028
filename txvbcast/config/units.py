"""Parse and format durations (``250ms``, ``5s``, ``1m30s``, ``1h``) and sizes (``64KiB``, ``1MiB``, ``1GiB``)."""

import re
from typing import Final

DURATION_WANTED: Final = "a duration with its unit, such as 250ms, 5s, 1m30s or 1h"
SIZE_WANTED: Final = "a size, such as 64KiB, 1MiB, 1GiB or a whole number of bytes"

#: The longest accepted duration: one year.
DURATION_S_MAX: Final = 365 * 86400.0

#: The largest accepted size: one pebibyte.
SIZE_BYTES_MAX: Final = 1 << 50

# Milliseconds per unit. Integer factors keep "300ms" at exactly three times "100ms".
_UNITS_MS: Final = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000}
_UNITS_BYTES: Final = {"": 1, "B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}
_BINARY_UNITS: Final = {"k": "KiB", "m": "MiB", "g": "GiB", "t": "TiB"}

_QUANTITY: Final = re.compile(r"(?P<sign>[+-]?)(?P<number>[0-9]{1,18}(\.[0-9]{1,9})?) ?(?P<unit>[A-Za-z]*)", re.ASCII)

# Each unit at most once, the largest first.
_COMBINED: Final = re.compile(
    "".join(rf"((?P<{unit}>[0-9]{{1,9}}){unit})?" for unit in ("h", "m", "s", "ms")), re.ASCII
)


def parse_duration(text: str) -> float:
    """Parse a duration, and return it in seconds.

    :raises ValueError: the text is malformed, has no unit, or is negative or longer than a year.
    """
    combined = _COMBINED.fullmatch(text) if text else None
    parts = combined.groupdict() if combined else _one_duration(text)
    duration_s = sum(float(number or 0) * _UNITS_MS[unit] for unit, number in parts.items()) / 1000
    if duration_s > DURATION_S_MAX:
        raise ValueError(f"{text!r} is longer than a year, which is the maximum")
    return duration_s


def _one_duration(text: str) -> dict[str, str]:
    found = _split(text, DURATION_WANTED)
    number, unit = found["number"], found["unit"]
    if not unit:
        raise ValueError(f"{text!r} has no unit: write {number}s or {number}ms")
    if unit not in _UNITS_MS:
        raise ValueError(f"{text!r} has the unknown unit {unit!r}: expected {DURATION_WANTED}")
    return {unit: number}


def parse_size(text: str) -> int:
    """Parse a size, and return it in bytes.

    :raises ValueError: the text is malformed, negative or too large, has a decimal unit such as MB, or is not a whole
        number of bytes.
    """
    found = _split(text, SIZE_WANTED)
    number, unit = found["number"], found["unit"]
    if unit not in _UNITS_BYTES:
        meant = _BINARY_UNITS.get(unit[:1].lower())
        hint = f"write {number}{meant}" if meant else f"expected {SIZE_WANTED}"
        raise ValueError(f"{text!r} has the unknown unit {unit!r}: {hint}")
    size_bytes = float(number) * _UNITS_BYTES[unit]
    if not size_bytes.is_integer():
        raise ValueError(f"{text!r} is not a whole number of bytes")
    if size_bytes > SIZE_BYTES_MAX:
        raise ValueError(f"{text!r} is more than {format_size(SIZE_BYTES_MAX)}, which is the maximum")
    return int(size_bytes)


def format_duration(duration_s: float) -> str:
    """Format a duration in the largest unit that needs no fraction, rounded to a microsecond."""
    duration_ms = round(duration_s * 1000, 3)
    for unit in ("h", "m", "s"):
        count, rest = divmod(duration_ms, _UNITS_MS[unit])
        if count and not rest:
            return f"{int(count)}{unit}"
    return f"{duration_ms:.3f}".rstrip("0").rstrip(".") + "ms" if duration_ms else "0s"


def format_size(size_bytes: int) -> str:
    """Format a size in the largest unit that needs no fraction."""
    for unit in ("TiB", "GiB", "MiB", "KiB"):
        count, rest = divmod(size_bytes, _UNITS_BYTES[unit])
        if count and not rest:
            return f"{count}{unit}"
    return str(size_bytes)


def format_approximate_size(size_bytes: float) -> str:
    """Format a size with at most one decimal place, in the largest unit up to GiB that fits."""
    for unit in ("B", "KiB", "MiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.1f}".removesuffix(".0") + unit
        size_bytes /= 1024
    return f"{size_bytes:.1f}GiB"


def _split(text: str, wanted: str) -> re.Match[str]:
    found = _QUANTITY.fullmatch(text)
    if found is None:
        raise ValueError(f"expected {wanted}, got {text!r}")
    if found["sign"] == "-":
        raise ValueError(f"{text!r} is negative: expected {wanted}")
    return found
