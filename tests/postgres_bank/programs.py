"""Find PostgreSQL for a test."""

from __future__ import annotations

from pathlib import Path

from twisted.trial import unittest

from examples.postgres_bank.sandbox.postgres import find_programs


def postgres_programs() -> Path:
    """Return the directory of the server's programs, or skip the test."""
    try:
        return find_programs()
    except FileNotFoundError as error:
        raise unittest.SkipTest(str(error)) from None
