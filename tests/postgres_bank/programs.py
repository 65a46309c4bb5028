"""Find PostgreSQL for a test."""

import os
import shutil
from pathlib import Path

from twisted.trial import unittest

from examples.postgres_bank.sandbox.postgres import find_programs


def postgres_programs() -> Path:
    """Return the directory of the server's programs, or skip the test."""
    try:
        return find_programs()
    except FileNotFoundError as error:
        raise unittest.SkipTest(str(error)) from None


def client_program(name: str) -> str:
    """Return the path of a program such as ``pg_dump``, which need not be beside the server's, or skip the test."""
    directories = postgres_programs(), *os.get_exec_path(), *Path("/usr/lib/postgresql").glob("*/bin")
    if found := shutil.which(name, path=os.pathsep.join(map(str, directories))):
        return found
    raise unittest.SkipTest(f"found no {name}; run 'apt install postgresql'")
