"""The manual's schema changes, made under load. Each is followed by a backup, its restore, and a join.

Each change builds on the one before it, so they run in order, after the other faults.
"""

from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

import attrs

from examples.postgres_bank.sandbox.cluster import wait_current
from examples.postgres_bank.sandbox.waiting import wait_until
from tests.sql.servers import Database, Server
from tests.torture.banks import SqlManagerBank
from tests.torture.faults import Fault, join_member, restore_backup
from tests.torture.migrated_bank import MigratedBank
from tests.torture.target import Target
from tests.torture.transfers import COMMITTED, submit

HOLDERS = (1, "ann"), (2, "bob"), (3, "cem")


@attrs.frozen
class BankWithHolders(SqlManagerBank):
    """The SQL bank after some schema changes.

    :ivar schema: the statements of those changes, which a new database needs too.
    :ivar filled: the columns of ``holders`` that must have the holders' names.
    """

    plugin = MigratedBank.plugin

    schema: tuple[str, ...]
    filled: tuple[str, ...]

    def create_database(self, server: Server, accounts: int) -> Database:
        database = super().create_database(server, accounts)
        database.query(*self.schema)
        return database

    def wrong_columns(self, database: Database) -> Sequence[object]:
        found = {name: database.query(f"SELECT id, {name} FROM holders ORDER BY id") for name in self.filled}
        return [(name, rows) for name, rows in found.items() if tuple(rows) != HOLDERS]


def add_table(target: Target) -> None:
    """Add a table with rows, and restart one node after another with the code that lists it."""
    cluster = target.cluster
    cluster.bank = BankWithHolders(("CREATE TABLE holders (id INTEGER PRIMARY KEY, name VARCHAR(20))",), ("name",))
    for node in cluster.nodes:
        attrs.evolve(target, node=node).shut_down()
        node.database.query(*cluster.bank.schema, f"INSERT INTO holders VALUES {', '.join(map(str, HOLDERS))}")
        cluster.configure(node)
        node.start()
        wait_current(cluster.nodes)


def rename_column(target: Target) -> None:
    _alter(target, ("name",), "ALTER TABLE holders ADD COLUMN owner VARCHAR(20)")
    _copy(target, "name", "owner")
    _alter(target, ("owner",), "ALTER TABLE holders DROP COLUMN name")
    target.shut_down()  # its snapshot still has the column
    target.start_again()
    wait_current(target.cluster.nodes)
    backup = str(target.cluster.directory.parent / "after-drop.backup")
    for node in target.cluster.nodes:  # this replaces the dumps that have the column
        attrs.evolve(target, node=node).command("backup", backup)
        Path(backup).unlink()


def add_column(target: Target) -> None:
    _alter(target, ("owner",), "ALTER TABLE holders ADD COLUMN payer VARCHAR(20)")


def require_column(target: Target) -> None:
    _copy(target, "owner", "payer")
    statements = {
        "postgresql": ["ALTER TABLE holders ALTER COLUMN payer SET NOT NULL"],
        "mariadb": ["ALTER TABLE holders MODIFY payer VARCHAR(20) NOT NULL"],
        "sqlite": [
            "BEGIN IMMEDIATE",
            "CREATE TABLE rebuilt (id INTEGER PRIMARY KEY, owner VARCHAR(20), payer VARCHAR(20) NOT NULL)",
            "INSERT INTO rebuilt SELECT * FROM holders",
            "DROP TABLE holders",
            "ALTER TABLE rebuilt RENAME TO holders",
            "COMMIT",
        ],
    }
    _alter(target, ("owner", "payer"), *statements[target.server.dialect])


def _alter(target: Target, filled: tuple[str, ...], *statements: str) -> None:
    """Change one database after another, while their nodes run."""
    target.cluster.bank = BankWithHolders((*target.bank.schema, *statements), filled)
    for node in target.cluster.nodes:
        node.database.query(*statements)
        target.load.wait_commits([node])


def _copy(target: Target, source: str, column: str) -> None:
    payload = f"copy {source} {column}".encode()
    with closing(target.node.https()) as connection:
        wait_until("the column is copied", lambda: submit(connection, payload, "2pc") == COMMITTED)
    target.load.wait_commits(target.cluster.nodes)


def _change_and_copy_the_database(change: Fault, target: Target) -> None:
    change(target)
    restore_backup(target)
    join_member(target)


SCHEMA_CHANGES: dict[str, Fault] = {
    "added table": partial(_change_and_copy_the_database, add_table),
    "renamed column": partial(_change_and_copy_the_database, rename_column),
    "added column": partial(_change_and_copy_the_database, add_column),
    "required column": partial(_change_and_copy_the_database, require_column),
}
