"""Generations, which distinguish clusters that share an ID because one was recovered from the other's data."""

import secrets
import time
from typing import Any, Final

import yaml

_PER_SECOND: Final = 1_000_000


def new_generation(after: int = 0) -> int:
    """Return a generation above ``after`` that no other recovery of the same cluster is likely to have.

    A counter would give two restores of one backup the same generation. The result is the Unix time in seconds followed
    by six random digits, so later recoveries normally have higher generations.
    """
    return max(int(time.time()) * _PER_SECOND, after + 1) + secrets.randbelow(_PER_SECOND)


def with_generation(text: str, generation: int) -> str:
    """Return the text of a valid configuration file with ``cluster.generation`` set, and everything else unchanged."""
    root: Any = yaml.compose(text, yaml.SafeLoader)
    cluster = next(value for key, value in root.value if key.value == "cluster")
    pairs = {key.value: (key, value) for key, value in cluster.value}
    if "generation" in pairs:
        _, value = pairs["generation"]
        return f"{text[: value.start_mark.index]}{generation}{text[value.end_mark.index :]}"
    key, _ = pairs["id"]
    at, quote, newline = key.start_mark, key.style or "", "\r\n" if "\r\n" in text else "\n"
    separator = ", " if cluster.flow_style else newline + " " * at.column
    return f"{text[: at.index]}{quote}generation{quote}: {generation}{separator}{text[at.index :]}"
