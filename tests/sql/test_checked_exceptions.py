"""``check_manager`` finds an exception in a commit, although an SQL manager turns that into a result."""

import sys
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT, child_timeouts
from tests.tiers import extended

#: The check runs the reactor, so it needs a process of its own.
SCRIPT = """
import sys
import apsw
from txvbcast.sql import SqlManager
from txvbcast.testing import check_manager

class Tokens(SqlManager):
    tables = ("tokens",)

    def keys(self, payload):
        return []

    def apply(self, cursor, payload):
        (number,) = cursor.execute("SELECT n FROM tokens WHERE n % 2 = " + payload.decode()).fetchone()
        cursor.execute("UPDATE tokens SET n = %s", [number + 1])

def make(directory):
    apsw.Connection(f"{directory}/db").execute("CREATE TABLE IF NOT EXISTS tokens AS SELECT 0 AS n")
    return Tokens("tokens", f"sqlite://{directory}/db")

check_manager(make, [b"0", b"1"], directory=sys.argv[1], seeds=[0], timeout=30)
"""


@extended
class CheckedExceptionTests(unittest.SynchronousTestCase):
    def test_exception_that_only_a_rival_meets_is_a_mistake(self) -> None:
        done = child_timeouts.run([sys.executable, "-c", SCRIPT, str(Path(self.mktemp()).absolute())], 100, cwd=ROOT)
        self.assertRegex(done.stderr.decode()[-1000:], r"ManagerMistake: .*commit\(\) raised TypeError")
