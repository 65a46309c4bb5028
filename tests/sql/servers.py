"""Private PostgreSQL and MariaDB servers, and SQLite files, for tests. A server listens only on a Unix socket.

``with temporary_server("mariadb") as server`` gives a running server, and ``server.create_database()`` an empty
database with its ``url``. One server can hold the databases of several nodes, but its faults then hit them all.
"""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any
from unittest import SkipTest

import apsw
import psutil
import psycopg
import pymysql

from tests.patience import WAIT_S

DIALECTS = ("sqlite", "postgresql", "mariadb")


class Database:
    """One database of a server."""

    def __init__(self, server: Server, name: str) -> None:
        self.server, self.name, self.url = server, name, server.url_of(name)

    def connect(self) -> Any:
        """Return a connection of the driver, in autocommit mode."""
        return self.server.connect(self.name)

    def query(self, *statements: str) -> list[tuple[Any, ...]]:
        """Run statements on a new connection, and return the rows of the last one."""
        with closing(self.connect()) as connection:
            return run(connection, *statements)


def run(connection: Any, *statements: str) -> list[tuple[Any, ...]]:
    """Run statements on a connection of any driver, and return the rows of the last one."""
    cursor, rows = connection.cursor(), []
    for statement in statements:
        cursor.execute(statement)
        rows = list(cursor.fetchall()) if isinstance(connection, apsw.Connection) or cursor.description else []
    return rows


class Server:
    """The databases in ``directory``."""

    dialect: str
    #: The driver's base exception.
    error: type[Exception]

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._numbers = count(1)

    def create(self) -> None:
        """Initialize the directory, and start."""

    def kill(self) -> None:
        """End the server without a clean shutdown, even if it is frozen."""

    def fill_disk(self) -> Path:
        """Use up the free space of the server's own file system, and return the file that holds it."""
        assert self.directory.is_mount(), "pass disk_mib to temporary_server"
        filler = self.directory / "filler"
        with suppress(OSError), filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))
        return filler

    def create_database(self, *statements: str) -> Database:
        """Create a database, and run ``statements`` in it."""
        name = f"db{next(self._numbers)}"
        self._create_database(name)
        database = Database(self, name)
        database.query(*statements)
        return database

    def url_of(self, name: str) -> str:
        raise NotImplementedError

    def connect(self, name: str) -> Any:
        raise NotImplementedError

    def _create_database(self, name: str) -> None:
        raise NotImplementedError


class Sqlite(Server):
    """A directory of SQLite files. There is no process to stop or freeze."""

    dialect = "sqlite"
    error = apsw.Error

    def path_of(self, name: str) -> Path:
        return self.directory / f"{name}.sqlite"

    def url_of(self, name: str) -> str:
        return f"sqlite://{self.path_of(name)}"

    def connect(self, name: str) -> apsw.Connection:
        connection = apsw.Connection(str(self.path_of(name)))
        connection.set_busy_timeout(int(1000 * WAIT_S))
        return connection

    def _create_database(self, name: str) -> None:
        self.path_of(name).touch()


class ProcessServer(Server):
    """A server that runs as a child process."""

    _stop_signal: signal.Signals
    _admin_database: str

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.process: subprocess.Popen[bytes] | None = None
        self._log = directory / "log"
        self._log.touch()
        self._user: dict[str, Any] = {}
        if os.geteuid() == 0:  # neither server runs as root
            nobody = pwd.getpwnam("nobody")
            self._user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            os.chown(directory, nobody.pw_uid, nobody.pw_gid)

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def create(self) -> None:
        if self._spawn(self._init_command()).wait():
            raise ChildProcessError(f"cannot initialize {self.dialect}:\n{self._log.read_text()[-2000:]}")
        self.start()

    def start(self) -> None:
        """Start the server unless it runs, and wait until it accepts connections."""
        if not self.is_running:
            self.process = self._spawn(self._server_command())
        deadline_s = time.monotonic() + 2 * WAIT_S
        while self.is_running and time.monotonic() < deadline_s:
            with suppress(self.error):
                self.admin("SELECT 1")
                return
            time.sleep(0.02)
        raise ChildProcessError(f"{self.dialect} did not start:\n{self._log.read_text()[-2000:]}")

    def stop(self) -> None:
        """Shut the server down cleanly."""
        if self.is_running:
            self.thaw()
            self.process.send_signal(self._stop_signal)
            self.process.wait()

    def kill(self) -> None:
        processes = self._signal(signal.SIGSTOP)
        self._signal(signal.SIGKILL)
        if self.process is not None:
            self.process.wait()
        for process in processes:  # PostgreSQL does not start while one of them has its shared memory
            with suppress(psutil.NoSuchProcess):
                while process.status() != psutil.STATUS_ZOMBIE:
                    time.sleep(0.005)

    def freeze(self) -> None:
        """Suspend all of the server's processes."""
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume after :meth:`freeze`."""
        self._signal(signal.SIGCONT)

    def set_read_only(self, is_read_only: bool) -> None:
        """Make all databases reject writes, as after a failover, or accept them again."""
        raise NotImplementedError

    def admin(self, *statements: str) -> list[tuple[Any, ...]]:
        """Run statements outside the tests' databases."""
        with closing(self.connect(self._admin_database)) as connection:
            return run(connection, *statements)

    def _signal(self, number: signal.Signals) -> list[psutil.Process]:
        """Signal the server, and then its children, which it can no longer add to if it is stopped."""
        if not self.is_running:
            return []
        parent = psutil.Process(self.process.pid)
        children = parent.children()
        parent.send_signal(number)
        with suppress(psutil.NoSuchProcess):
            children = list({*children, *parent.children()})
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.send_signal(number)
        return children

    def _spawn(self, command: list[str]) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            return subprocess.Popen(
                command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **self._user
            )

    def _create_database(self, name: str) -> None:
        self.admin(f"CREATE DATABASE {name}")

    def _init_command(self) -> list[str]:
        raise NotImplementedError

    def _server_command(self) -> list[str]:
        raise NotImplementedError


class Postgresql(ProcessServer):
    dialect = "postgresql"
    error = psycopg.Error
    _stop_signal = signal.SIGINT
    _admin_database = "postgres"

    @property
    def socket_path(self) -> Path:
        return self.directory / ".s.PGSQL.5432"

    def url_of(self, name: str, user: str = "test") -> str:
        return f"postgresql://{user}@/{name}?host={self.directory}&port=5432"

    def connect(self, name: str) -> psycopg.Connection[Any]:
        return psycopg.connect(self.url_of(name), autocommit=True)

    def set_read_only(self, is_read_only: bool) -> None:
        value = "on" if is_read_only else "off"
        self.admin(f"ALTER SYSTEM SET default_transaction_read_only = {value}", "SELECT pg_reload_conf()")
        while self.admin("SHOW default_transaction_read_only") != [(value,)]:
            time.sleep(0.005)

    def _program(self, name: str) -> str:
        return _find(name, "postgresql", *sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True))

    def _init_command(self) -> list[str]:
        return [self._program("initdb"), "-D", "data", "-U", "test", "-A", "trust", "-E", "UTF8", "--no-locale", "-N"]

    def _server_command(self) -> list[str]:
        # A killed server would leave POSIX shared memory behind.
        options = ["--dynamic_shared_memory_type=mmap", "--shared_buffers=32MB"]
        return [self._program("postgres"), "-D", "data", "-h", "", "-k", str(self.directory), "-p", "5432", *options]


class Pgbouncer(Postgresql):
    """A pooler whose clients take turns on one session of a database, transaction by transaction."""

    def __init__(self, directory: Path, target: Database) -> None:
        super().__init__(directory)
        self._admin_database = target.name
        (directory / "pooler.ini").write_text(
            f"[databases]\n{target.name} = host={target.server.directory} user=test\n"
            f"[pgbouncer]\nunix_socket_dir = {directory}\nlisten_port = 5432\nauth_type = any\n"
            "pool_mode = transaction\ndefault_pool_size = 1\n"
        )

    def _server_command(self) -> list[str]:
        return [_find("pgbouncer", "pgbouncer", Path("/usr/sbin")), "pooler.ini"]


class Mariadb(ProcessServer):
    dialect = "mariadb"
    error = pymysql.MySQLError
    _stop_signal = signal.SIGTERM
    _admin_database = "mysql"

    @property
    def socket_path(self) -> Path:
        return self.directory / "socket"

    def url_of(self, name: str, user: str = "root") -> str:
        return f"mariadb://{user}@/{name}?unix_socket={self.socket_path}"

    def connect(self, name: str) -> pymysql.Connection[Any]:
        path = str(self.socket_path)
        return pymysql.connect(unix_socket=path, user="root", database=name, autocommit=True, ssl_disabled=True)

    def set_read_only(self, is_read_only: bool) -> None:
        self.admin(f"SET GLOBAL read_only = {is_read_only:d}")

    def _options(self) -> list[str]:
        # A starting server deletes the temporary tables in its tmpdir, including those of another server.
        folders = f"--datadir={self.directory / 'data'}", f"--tmpdir={self.directory}"
        return ["--no-defaults", *folders, "--innodb-log-file-size=16M"]

    def _init_command(self) -> list[str]:
        program = _find("mariadb-install-db", "mariadb-server")
        return [program, *self._options(), "--auth-root-authentication-method=normal", "--skip-test-db", "--force"]

    def _server_command(self) -> list[str]:
        options = [f"--socket={self.socket_path}", "--character-set-server=utf8mb4"]
        return [_find("mariadbd", "mariadb-server", Path("/usr/sbin")), *self._options(), "--skip-networking", *options]


def _find(program: str, package: str, *directories: Path) -> str:
    found = shutil.which(program, path=os.pathsep.join([*os.get_exec_path(), *map(str, directories)]))
    if found is None:
        raise SkipTest(f"{program} is not installed; run 'apt install {package}'")
    return found


@contextmanager
def temporary_server(dialect: str, disk_mib: int | None = None) -> Iterator[Any]:
    """Run a new server of one of :data:`DIALECTS` for the duration of the block, and then delete it.

    :param disk_mib: the size of a file system of its own, which :meth:`Server.fill_disk` can fill. That needs root.
    :raises SkipTest: the server is not installed, or the file system cannot be mounted.
    """
    # $TMPDIR may be closed to the server's user, or too long for the path of a socket.
    with tempfile.TemporaryDirectory(prefix=f"txvbcast-{dialect}-", dir="/tmp") as directory, ExitStack() as stack:
        if disk_mib is not None:
            mount = ["mount", "-t", "tmpfs", "-o", f"size={disk_mib}m,mode=700", "tmpfs", directory]
            if subprocess.run(mount, capture_output=True, check=False).returncode:
                raise SkipTest("a small file system cannot be mounted here")
            stack.callback(subprocess.run, ["umount", "-l", directory], check=True)
        server = {"sqlite": Sqlite, "postgresql": Postgresql, "mariadb": Mariadb}[dialect](Path(directory))
        try:
            server.create()
            yield server
        finally:
            server.kill()


@contextmanager
def temporary_pooler(database: Database) -> Iterator[Database]:
    """Run PgBouncer for the duration of the block, and provide a PostgreSQL database as its clients see it."""
    with tempfile.TemporaryDirectory(prefix="txvbcast-pgbouncer-", dir="/tmp") as directory:
        pooler = Pgbouncer(Path(directory), database)
        try:
            pooler.start()
            yield Database(pooler, database.name)
        finally:
            pooler.kill()
