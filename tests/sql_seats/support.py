"""Helpers for the tests of the example."""

import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from twisted.trial import unittest

from examples.sql_seats.sandbox.cluster import EXAMPLE, SCHEMA
from examples.sql_seats.sandbox.databases import temporary_database
from tests import ROOT
from tests.cluster.forked import as_forked
from tests.cluster.running import tolerate_stalls
from tests.patience import WAIT_S
from tests.postgres_bank.programs import postgres_programs
from tests.sql_seats.cluster import SeatsCluster

PAGE = (EXAMPLE / "README.md").read_text()
SEATS = (EXAMPLE / "seats.py").read_text()


def require(dialect: str) -> None:
    """Skip the test if the server is not installed."""
    if dialect == "postgresql":
        postgres_programs()
    if dialect == "mariadb" and not shutil.which("mariadb-install-db"):
        raise unittest.SkipTest("MariaDB is not installed; run 'apt install mariadb-server'")


def run_python(*arguments: str | Path, **environment: str) -> subprocess.CompletedProcess[str]:
    command, variables = [sys.executable, *arguments], {**os.environ, **environment}
    return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, timeout=2 * WAIT_S)


def replaced(text: str, old: str, new: str) -> str:
    """Return ``text`` with its only occurrence of ``old`` replaced."""
    assert text.count(old) == 1, old
    return text.replace(old, new)


class SeatsCase(unittest.SynchronousTestCase):
    def configure_cluster(self, dialect: str = "sqlite", nodes: int = 3) -> SeatsCluster:
        """Return a cluster with the example's rows, whose nodes have not started."""
        require(dialect)
        databases = [self.enterContext(temporary_database(dialect)) for _ in range(nodes)]
        for database in databases:
            database.query(SCHEMA)
        cluster = self.enterContext(closing(SeatsCluster(Path(self.mktemp()).absolute(), databases)))
        cluster.nodes = as_forked(cluster.nodes)
        cluster.timeout_s = WAIT_S
        tolerate_stalls(cluster)
        return cluster

    def install(self, source: str) -> Path:
        """Return a directory for a node's ``program``, with another version of ``seats.py``."""
        directory = Path(self.mktemp()).absolute()
        shutil.copytree(EXAMPLE / "twisted", directory / "twisted", ignore=shutil.ignore_patterns("*.cache", "*.pyc"))
        (directory / "seats.py").write_text(source)
        return directory
