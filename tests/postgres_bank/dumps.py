"""Dump and restore a database with PostgreSQL's own programs, as an operator would."""

import subprocess

from examples.postgres_bank.sandbox.postgres import Postgres
from tests.patience import WAIT_S
from tests.postgres_bank.programs import client_program


def take_dump(server: Postgres) -> bytes:
    command = [client_program("pg_dump"), "--clean", "--if-exists", server.dsn]
    return subprocess.run(command, check=True, capture_output=True, timeout=WAIT_S).stdout


def load_dump(server: Postgres, dump: bytes) -> None:
    command = [client_program("psql"), "--no-psqlrc", "--set=ON_ERROR_STOP=1", server.dsn]
    subprocess.run(command, input=dump, check=True, capture_output=True, timeout=WAIT_S)
