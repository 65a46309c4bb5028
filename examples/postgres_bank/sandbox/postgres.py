"""A temporary PostgreSQL server with the bank's tables. It listens only on a socket in its private directory."""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo

from .waiting import wait_until

SCHEMA = Path(__file__).resolve().parent.parent / "schema.sql"


def find_programs(prefix: Path | None = None) -> Path:
    """Return the directory of PostgreSQL's server programs: in ``prefix``, or else on the PATH or in Debian's place."""
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    for directory in [prefix / "bin", prefix] if prefix else [*map(Path, os.get_exec_path()), *debian]:
        if all(shutil.which(name, path=directory) for name in ("initdb", "postgres")):
            return directory.resolve()
    raise FileNotFoundError(
        f"found no PostgreSQL server in {prefix or 'PATH or /usr/lib/postgresql'}; run 'apt install postgresql', "
        "or run 'micromamba create -y -p DIR -c conda-forge postgresql' and pass '--postgres DIR'"
    )


class Postgres:
    """A server whose data, socket and log are in ``directory``."""

    def __init__(self, programs: Path, directory: Path) -> None:
        self.dsn = make_conninfo(host=str(directory), port=5432, user="bank", dbname="postgres")
        self.process: subprocess.Popen[bytes] | None = None
        self._programs = programs
        self._directory = directory
        self._log = directory / "log"
        self._log.touch()
        self._user: dict[str, Any] = {}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            nobody = pwd.getpwnam("nobody")
            self._user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            os.chown(directory, nobody.pw_uid, nobody.pw_gid)

    def create(self) -> None:
        """Initialize the data directory, start the server and load the schema."""
        if self._spawn("initdb", "--username=bank", "--auth=trust", "--encoding=UTF8", "--no-locale", "-N").wait():
            raise ChildProcessError(f"initdb failed:\n{self._log.read_text()}")
        self.start()
        self.query(SCHEMA.read_text())

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        self._spawn("postgres", "-h", "", "-k", str(self._directory), "-p", "5432", "--max_prepared_transactions=200")
        wait_until("PostgreSQL accepts connections", self._is_ready)

    def stop(self, *, crash: bool = False) -> None:
        """Shut the server down. With ``crash``, it exits at once, and must recover at its next start."""
        if self.process is not None:
            self.process.send_signal(signal.SIGQUIT if crash else signal.SIGINT)
            self.process.wait()

    def query(self, sql: str) -> list[Any]:
        """Run SQL on a new connection, and return the rows, if any."""
        with psycopg.connect(self.dsn, autocommit=True) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def _is_ready(self) -> bool:
        if self.process is None or self.process.poll() is not None:
            raise ChildProcessError(f"PostgreSQL exited:\n{self._log.read_text()[-2000:]}")
        try:
            return bool(self.query("SELECT 1"))
        except psycopg.OperationalError:
            return False

    def _spawn(self, program: str, *arguments: str) -> subprocess.Popen[bytes]:
        command = [str(self._programs / program), "-D", "data", *arguments]
        with self._log.open("ab") as log:
            try:
                self.process = subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log, **self._user)
            except PermissionError:
                raise PermissionError(
                    f"the user 'nobody' cannot run {command[0]}; install PostgreSQL where all users can read it"
                ) from None
        return self.process


@contextmanager
def temporary_postgres(programs: Path) -> Iterator[Postgres]:
    """Run a new server for the duration of the block, and then delete it."""
    # $TMPDIR may be closed to the server's user, or too long for the path of a socket.
    with tempfile.TemporaryDirectory(prefix="bank-postgres-", dir="/tmp") as directory:
        server = Postgres(programs, Path(directory))
        try:
            server.create()
            yield server
        finally:
            server.stop(crash=True)
