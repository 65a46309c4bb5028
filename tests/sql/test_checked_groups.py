"""``check_manager`` finds an ``apply`` whose outcome depends on the other transactions in its group."""

import sys
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT, child_timeouts
from tests.sql.support import shared_server
from tests.tiers import extended

#: The check runs the reactor, so it needs a process of its own.
SCRIPT = """
import functools
import sys
from txvbcast.sql import SqlManager, group_database
from txvbcast.testing import check_manager

directory, leak, *urls = sys.argv[1:]
group_database.GROUP_S = 10**6

class Notes(SqlManager):
    tables = ("notes",)
    group_commit = True

    def keys(self, payload):
        return [payload]

    def apply(self, cursor, payload):
        ((before,),) = cursor.execute("SELECT coalesce(current_setting('app.user', true), '')")
        cursor.execute("SELECT set_config('app.user', 'ann', true)")
        cursor.execute("INSERT INTO notes VALUES (%s)", [before if leak == "rows" else ""])
        return before.encode() if leak == "result" else None

url_of = functools.cache(lambda path: urls.pop())
check_manager(lambda path: Notes("notes", url_of(path)), [b"a", b"b"], directory=directory, seeds=[0], timeout=30)
"""


@extended
class CheckedGroupTests(unittest.SynchronousTestCase):
    def check(self, leak: str) -> str:
        urls = [shared_server("postgresql").create_database("CREATE TABLE notes (who TEXT)").url for _ in range(9)]
        command = [sys.executable, "-c", SCRIPT, str(Path(self.mktemp()).absolute()), leak, *urls]
        return child_timeouts.run(command, 100, cwd=ROOT).stderr.decode()[-1000:]

    def test_local_setting_that_reaches_a_result_is_a_mistake(self) -> None:
        self.assertRegex(self.check("result"), r"ManagerMistake: .*group_commit.*b'ok:ann' in a group")

    def test_local_setting_that_reaches_only_the_rows_is_a_mistake(self) -> None:
        self.assertRegex(self.check("rows"), r"ManagerMistake: .*group_commit.*the rows differ")
