"""The operations on a database whose commands depend on its kind."""

import signal
import subprocess
from collections.abc import Callable
from contextlib import closing
from functools import partial

import apsw

from examples.postgres_bank.sandbox.waiting import TIMEOUT_S
from tests.postgres_bank.programs import client_program
from tests.sql.servers import Database, ProcessServer

#: The signal at which a server and all its children exit at once. It must then recover at its next start.
CRASH_SIGNALS = {"postgresql": signal.SIGQUIT, "mariadb": signal.SIGKILL}


def crash(server: ProcessServer) -> None:
    server.process.send_signal(CRASH_SIGNALS[server.dialect])
    server.process.wait(TIMEOUT_S)


def drop(database: Database) -> None:
    server = database.server
    if server.dialect == "sqlite":
        for path in server.directory.glob(f"{server.path_of(database.name).name}*"):
            path.unlink()
    else:
        server.admin(f"DROP DATABASE {database.name}{' WITH (FORCE)' if server.dialect == 'postgresql' else ''}")


def release_spare_space(database: Database) -> None:
    """Shrink the files in which a full disk would otherwise go unnoticed for long."""
    if database.server.dialect == "sqlite":
        database.query("PRAGMA wal_checkpoint(TRUNCATE)")
    else:
        database.query("TRUNCATE ballast")


def take_dump(database: Database) -> Callable[[], object]:
    """Dump a database with its own tools, as an operator would. Return a function that loads the dump into it."""
    if database.server.dialect == "sqlite":
        copy = apsw.Connection(":memory:")
        with closing(database.connect()) as source, copy.backup("main", source, "main") as backup:
            backup.step()
        return partial(_restore_sqlite, database, copy)
    if database.server.dialect == "postgresql":
        dump = [client_program("pg_dump"), "--clean", "--if-exists", database.url]
        load = [client_program("psql"), "--no-psqlrc", "--set=ON_ERROR_STOP=1", database.url]
    else:
        options = "--no-defaults", f"--socket={database.server.socket_path}", "--user=root"
        dump = ["mariadb-dump", *options, "--single-transaction", database.name]
        load = ["mariadb", *options, database.name]
    return partial(_run, load, _run(dump))


def _restore_sqlite(database: Database, copy: apsw.Connection) -> None:
    with closing(copy), closing(database.connect()) as target, target.backup("main", copy, "main") as backup:
        backup.step()


def _run(command: list[str], text: bytes = b"") -> bytes:
    return subprocess.run(command, input=text, check=True, stdout=subprocess.PIPE, timeout=TIMEOUT_S).stdout
