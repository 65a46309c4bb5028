"""Make the system call behind a file test fail, also for root."""

import os
from contextlib import AbstractContextManager
from pathlib import Path
from unittest import mock


def failing_stat(path: Path, number: int) -> AbstractContextManager[object]:
    """Return a context in which ``os.stat`` fails for ``path`` with the error ``number``."""
    stat = os.stat

    def fail(name, **options):
        if str(name) == str(path):
            raise OSError(number, os.strerror(number), str(path))
        return stat(name, **options)

    return mock.patch.object(os, "stat", fail)
