"""The two banks as the torture sees them: their tables, payloads, results and rules, and the phases for traps."""

from collections.abc import Mapping, Sequence
from typing import ClassVar

from examples.postgres_bank.sandbox.postgres import SCHEMA as EXAMPLE_SCHEMA
from tests.sql.servers import Database, Server
from tests.torture import sql_bank
from txvbcast.sql import read_result

OPENING_BALANCE = 100

#: The reference, source, target and amount of a transfer.
Row = tuple[str, int, int, int]


class Bank:
    """A resource manager with the tables ``accounts`` and ``transfers``.

    :cvar url_option: the manager's option that names its database.
    :cvar accounts: the number of accounts with which the torture begins.
    :cvar is_compared: whether a corruption check compares the databases.
    :cvar phases: the trap patterns for the phases of a voted transfer.
    :cvar catching_up: the trap pattern for a transfer that is committed without a vote.
    :cvar restoring: the trap pattern for a restore that has replaced rows, but has not committed.
    :cvar dumping: the trap pattern for a dump in progress.
    """

    plugin: ClassVar[str]
    url_option: ClassVar[str]
    accounts: ClassVar[int]
    is_compared: ClassVar[bool]
    phases: ClassVar[Mapping[str, str]]
    catching_up: ClassVar[str]
    restoring: ClassVar[str]
    dumping: ClassVar[str]

    def prepare_server(self, server: Server) -> None:
        """Give a new server the settings that the bank needs."""

    def create_database(self, server: Server, accounts: int) -> Database:
        """Create a database with the bank's tables, and that many accounts."""
        raise NotImplementedError

    def prepared(self, database: Database) -> list[str]:
        """Return the names of a database's prepared transactions."""
        return []

    def payload(self, row: Row, variant: sql_bank.Variant) -> bytes:
        """Return the payload of a transfer. A bank that declares no keys ignores ``variant``."""
        return " ".join(map(str, row)).encode()

    def read_result(self, result: bytes) -> bytes:
        """Return the result of a successful transfer, or raise as :func:`txvbcast.sql.read_result` does."""
        return result

    def stored_results(self, database: Database) -> dict[str, bytes]:
        """Return the results that the database records, by reference."""
        return {}

    def wrong_columns(self, database: Database) -> Sequence[object]:
        """Return the columns that lack the values that a schema change gave them."""
        return []

    def overdrawn(self, balances: Mapping[int, int]) -> Sequence[object]:
        """Return the balances that break the bank's rule."""
        raise NotImplementedError


class ExampleBank(Bank):
    """The bank of ``examples/postgres_bank``. Its phases are SQL statements."""

    plugin, url_option, accounts, is_compared = "postgres-bank", "dsn", 16, False
    phases: ClassVar = {
        "before the vote": "before PREPARE TRANSACTION",
        "during the vote": "after PREPARE TRANSACTION",
        "before the commit": "before UPDATE.*gid = %s",
        "during the commit": "before COMMIT PREPARED",
        "after the commit": "after COMMIT PREPARED",
        "before an abort": "before ROLLBACK PREPARED",
    }
    catching_up = "after (UPDATE.*transfer|COMMIT$)"
    restoring = "after UPDATE progress SET applied_seq"
    dumping = "after SELECT json_build_object"

    def prepare_server(self, server: Server) -> None:
        server.admin("ALTER SYSTEM SET max_prepared_transactions = 200")
        server.stop()
        server.start()

    def create_database(self, server: Server, accounts: int) -> Database:
        return server.create_database(EXAMPLE_SCHEMA.read_text(), f"DELETE FROM accounts WHERE id > {accounts}")

    def prepared(self, database: Database) -> list[str]:
        return [gid for (gid,) in database.query("SELECT gid FROM pg_prepared_xacts WHERE database = current_catalog")]

    def overdrawn(self, balances: Mapping[int, int]) -> Sequence[object]:
        return [each for each in balances.items() if each[1] < 0]


class SqlManagerBank(Bank):
    """The bank of ``sql_bank.py``. Its phases are nested calls within ``txvbcast.sql`` (``trapped_node.py``)."""

    plugin, url_option, accounts, is_compared = sql_bank.SqlBank.plugin, "url", 2000, True
    phases: ClassVar = {
        "before the vote": "before rehearse$",
        "during the vote": "after rehearse/apply$",
        "before the commit": "before commit$",
        "during the commit": "before commit/store$",
        "after the commit": "after commit/store$",
        "before an abort": "before abort$",
    }
    catching_up = "after (commit/)?store$"
    restoring = "after load$"
    dumping = "after dump$"

    def create_database(self, server: Server, accounts: int) -> Database:
        database = server.create_database(*sql_bank.SCHEMA)
        if rows := ", ".join(f"({number}, {OPENING_BALANCE})" for number in range(1, accounts + 1)):
            database.query(f"INSERT INTO accounts VALUES {rows}")
        return database

    def payload(self, row: Row, variant: sql_bank.Variant) -> bytes:
        return super().payload(row, variant) + f" {variant}".encode()

    def read_result(self, result: bytes) -> bytes:
        return read_result(result)

    def stored_results(self, database: Database) -> dict[str, bytes]:
        return {
            reference: b"%d" % funds for reference, funds in database.query("SELECT reference, funds FROM transfers")
        }

    def overdrawn(self, balances: Mapping[int, int]) -> Sequence[object]:
        return [(k, balance) for k, balance in balances.items() if balance + balances.get(sql_bank.partner(k), 0) < 0]


EXAMPLE_BANK, SQL_BANK = ExampleBank(), SqlManagerBank()
#: The bank and the kind of database of each torture, by name.
SUBJECTS: Mapping[str, tuple[Bank, str]] = {
    "example": (EXAMPLE_BANK, "postgresql"),
    "sqlite": (SQL_BANK, "sqlite"),
    "postgresql": (SQL_BANK, "postgresql"),
    "mariadb": (SQL_BANK, "mariadb"),
}
