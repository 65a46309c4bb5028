"""``check_manager`` with the bank and a real PostgreSQL server."""

import functools
import uuid
from pathlib import Path

from psycopg.conninfo import make_conninfo
from twisted.trial import unittest

from examples.postgres_bank.bank.manager import Bank
from examples.postgres_bank.sandbox.postgres import temporary_postgres
from tests.postgres_bank.programs import postgres_programs
from tests.tiers import thorough
from txvbcast.testing import check_manager

TRANSFERS = (b"a 1 2 3", b"b 2 1 5", b"c 3 4 60", b"malformed")
CONFLICTS = [(b"a 1 2 60", b"b 1 3 60"), (b"a 1 2 3", b"b 2 1 5")]


@thorough
class CheckTests(unittest.TestCase):
    def test_bank_passes_and_leaves_nothing_prepared(self) -> None:
        server = self.enterContext(temporary_postgres(postgres_programs()))
        server.query("DELETE FROM accounts WHERE id > 4")

        @functools.cache
        def database_of(directory: Path) -> str:
            name = f"bank_{uuid.uuid4().hex}"
            server.query(f"CREATE DATABASE {name} TEMPLATE postgres")
            return make_conninfo(server.dsn, dbname=name)

        def make(directory: Path) -> Bank:
            return Bank("bank", database_of(directory))

        check_manager(make, TRANSFERS, seeds=[0], directory=self.mktemp(), locks=True, timeout=60, conflicts=CONFLICTS)
        self.assertEqual(server.query("SELECT gid FROM pg_prepared_xacts"), [])
