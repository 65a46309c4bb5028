"""Temporary, empty databases. Each server listens only on a socket in its private directory.

A server's driver is imported only when it is needed, so that SQLite works with nothing but txvbcast.
"""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any
from urllib.parse import quote

import apsw

from examples.postgres_bank.sandbox.waiting import TIMEOUT_S, wait_until

DIALECTS = ("sqlite", "postgresql", "mariadb")


@dataclass(frozen=True)
class Database:
    """A node's database.

    :ivar url: the manager's option ``url``.
    :ivar query: runs SQL on a new connection, and returns the rows, if any.
    """

    url: str
    query: Callable[[str], list[Any]]


@contextmanager
def temporary_database(dialect: str, postgres_prefix: Path | None = None) -> Iterator[Database]:
    """Provide a database of one of :data:`DIALECTS` for the duration of the block, and then delete it.

    :param postgres_prefix: where PostgreSQL is installed, or None to search for it.
    :raises OSError: the server or its driver is missing, or the server does not start.
    """
    with ExitStack() as stack:
        if dialect == "postgresql":
            yield _postgresql(stack, postgres_prefix)
        else:
            yield _sqlite(stack) if dialect == "sqlite" else _mariadb(stack)


def _sqlite(stack: ExitStack) -> Database:
    path = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="seats-sqlite-")), "seats.sqlite").absolute()

    def query(sql: str) -> list[Any]:
        with closing(apsw.Connection(str(path))) as connection:
            connection.set_busy_timeout(1000 * TIMEOUT_S)
            return connection.execute(sql).fetchall()

    return Database(f"sqlite://{quote(str(path))}", query)


def _postgresql(stack: ExitStack, prefix: Path | None) -> Database:
    psycopg = _driver("psycopg", "psycopg[binary]")
    from examples.postgres_bank.sandbox.postgres import find_programs, temporary_postgres

    server = stack.enter_context(temporary_postgres(find_programs(prefix)))
    server.query("DROP SCHEMA public CASCADE; CREATE SCHEMA public")  # the bank's tables
    url = "postgresql://{user}@/{dbname}?host={host}&port={port}".format(
        **psycopg.conninfo.conninfo_to_dict(server.dsn)
    )
    return Database(url, server.query)


def _mariadb(stack: ExitStack) -> Database:
    pymysql = _driver("pymysql", "pymysql")
    install, serve = _mariadb_program("mariadb-install-db"), _mariadb_program("mariadbd")
    # $TMPDIR may be closed to the server's user, or too long for the path of a socket.
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="seats-mariadb-", dir="/tmp")))
    log, socket = directory / "log", str(directory / "socket")
    user: dict[str, Any] = {}
    if os.geteuid() == 0:  # MariaDB refuses to run as root
        nobody = pwd.getpwnam("nobody")
        user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        os.chown(directory, nobody.pw_uid, nobody.pw_gid)

    def spawn(program: str, *options: str) -> subprocess.Popen[bytes]:
        files = f"--datadir={directory / 'data'}", f"--tmpdir={directory}", "--innodb-log-file-size=16M"
        with log.open("ab") as file:
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            command = [program, "--no-defaults", *files, *options]
            process = subprocess.Popen(command, cwd=directory, process_group=0, **streams, **user)
        stack.callback(_kill_group, process)
        return process

    def query(sql: str, database: str | None = "seats") -> list[Any]:
        options = {"autocommit": True, "ssl_disabled": True, "client_flag": pymysql.constants.CLIENT.MULTI_STATEMENTS}
        with pymysql.connect(unix_socket=socket, user="root", database=database, **options) as connection:
            cursor = connection.cursor()
            cursor.execute(sql)
            while cursor.nextset():
                pass
            return list(cursor.fetchall())

    def is_ready() -> bool:
        if server.poll() is not None:
            raise ChildProcessError(f"MariaDB exited:\n{log.read_text()[-2000:]}")
        with suppress(pymysql.OperationalError):
            return bool(query("SELECT 1", None))
        return False

    if spawn(install, "--auth-root-authentication-method=normal", "--skip-test-db", "--force").wait():
        raise ChildProcessError(f"mariadb-install-db failed:\n{log.read_text()[-2000:]}")
    server = spawn(serve, f"--socket={socket}", "--skip-networking", "--character-set-server=utf8mb4")
    wait_until("MariaDB accepts connections", is_ready)
    query("CREATE DATABASE seats", None)
    return Database(f"mariadb://root@/seats?unix_socket={socket}", query)


def _kill_group(process: subprocess.Popen[bytes]) -> None:
    """Kill a process together with its children. ``mariadb-install-db`` is a script that runs a server."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _mariadb_program(name: str) -> str:
    if found := shutil.which(name, path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])):
        return found
    raise FileNotFoundError(f"found no {name} in PATH or /usr/sbin; run 'apt install mariadb-server'")


def _driver(module: str, requirement: str) -> Any:
    try:
        return import_module(module)
    except ImportError as error:
        raise FileNotFoundError(f"cannot import {module} ({error}); run: pip install '{requirement}'") from None
