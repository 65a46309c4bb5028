"""The class's declarations, options and results, which need no database."""

import subprocess
import sys

from twisted.internet.defer import Deferred
from twisted.plugin import IPlugin
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests import ROOT
from tests.patience import WAIT_S
from tests.sql.support import Seats, replicating
from txvbcast.interfaces import IResourceManagerFactory, IStreamingResourceManager, Refused, Tx
from txvbcast.sql import ResultUnavailable, SqlManager, Veto, read_result
from txvbcast.wire.messages import Mode

URL = "sqlite:///nowhere/seats.db"

WITHOUT_DRIVERS = """
import sys
from txvbcast.sql import SqlManager
assert not {"psycopg", "pymysql", "twisted.internet.reactor"} & set(sys.modules)
sys.modules.update(psycopg=None, pymysql=None)
for dialect in ("postgresql", "mariadb"):
    try:
        SqlManager("seats", f"{dialect}://127.0.0.1/seats")
    except ValueError as error:
        print(error)
"""


class DeclarationTests(unittest.SynchronousTestCase):
    def test_subclass_is_a_plugin_and_a_factory_but_the_base_is_not(self):
        verifyObject(IResourceManagerFactory, Seats)
        self.assertEqual((IPlugin(Seats, None), IPlugin(SqlManager, None)), (Seats, None))
        manager = Seats.make("hall", {"url": URL})
        verifyObject(IStreamingResourceManager, manager)
        self.assertEqual((manager.name, manager.required_mode, manager.initial_rows), ("hall", "2pc", None))
        self.successResultOf(Deferred.fromCoroutine(manager.stop()))

    def test_options_other_than_either_url_or_url_file_are_rejected(self):
        for options in ({}, {"dsn": URL}, {"url": URL, "timeout": 1}, {"url": URL, "url_file": "/url"}):
            self.assertIn("only the option url", str(self.assertRaises(ValueError, Seats.make, "seats", options)))

    def test_invalid_url_is_rejected_without_its_password(self):
        for url in (
            "secret", "mysql://u:secret@h/d", "sqlite://secret", "sqlite:///", "sqlite:///a?secret",
            "postgresql://u:secret@h/d?nonsense=1", "postgresql://u:secret%zz@h/d", "postgresql://u:a@secret@h/d",
            "postgresql://u:secret/a@h/d", "mariadb://u:secret@h", "mariadb://u:secret@h/d?nonsense=1",
            "mariadb://u:secret/d", "mariadb://u:secret#a@h/d", None,
        ):  # fmt: skip
            error = self.assertRaises(ValueError, Seats, "seats", url)
            self.assertIn("url", str(error))
            self.assertNotIn("secret", str(error))

    def test_incomplete_subclass_is_rejected(self):
        unlisted = type("Unlisted", (Seats,), {"tables": "seats"})
        for kind in (unlisted, replicating(), replicating("a", "a"), replicating("txvbcast_position")):
            self.assertIn(".tables is", str(self.assertRaises(ValueError, kind, "seats", URL)))
        bare = type("Bare", (SqlManager,), {"tables": ("seats",)})
        self.assertEqual(str(self.assertRaises(ValueError, bare, "seats", URL)), "Bare must define keys()")

    def test_keys_may_veto_but_must_not_return_one_string(self):
        class Picky(Seats):
            def keys(self, payload):
                if not payload:
                    raise Veto("empty")
                return payload

        def vote(payload):
            return Deferred.fromCoroutine(Picky("s", URL).prepare(Tx("s", payload, Mode.TWO_PHASE, "1.1.1", 0)))

        self.assertEqual(self.successResultOf(vote(b"")), Refused("empty"))
        self.failureResultOf(vote(b"a1"), TypeError)

    def test_import_needs_no_driver_or_reactor_and_a_missing_driver_names_its_extra(self):
        output = subprocess.check_output([sys.executable, "-c", WITHOUT_DRIVERS], cwd=ROOT, text=True, timeout=WAIT_S)
        self.assertIn("pip install 'txvbcast[postgresql]'", output)
        self.assertIn("pip install 'txvbcast[mariadb]'", output)


class ResultTests(unittest.SynchronousTestCase):
    def test_each_kind_of_result_is_told_apart(self):
        self.assertEqual([read_result(b"ok:"), read_result(b"ok:failed:")], [b"", b"failed:"])
        self.assertEqual(str(self.assertRaises(Veto, read_result, b"failed:sold")), "sold")
        self.assertRaises(ResultUnavailable, read_result, b"")
        self.assertRaises(ValueError, read_result, b"sold")
