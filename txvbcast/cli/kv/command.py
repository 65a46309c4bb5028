"""``vbcast kv``."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any
from urllib.parse import quote

import click

from txvbcast.cli.atomic_file import whole_file
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.http_client import GRACE_S, ApiResponse
from txvbcast.cli.kv.bulk_writer import KeyWriter
from txvbcast.cli.kv.jsonl import listed, read_key_lines
from txvbcast.cli.kv.lease import lease
from txvbcast.cli.kv.lock import lock
from txvbcast.cli.kv.txn import txn
from txvbcast.cli.kv.watch import watch
from txvbcast.cli.session import (
    LEASE_ID,
    CommandSession,
    node_command,
    prefix_option,
    printable,
    read_input,
    text_argument,
    to_ms,
)
from txvbcast.cli.submit import as_json, mode_option, new_request_id, request_id_option, timeout_option, with_request_id

#: Characters of a value that a listing shows.
SHOWN_CHARS = 60

if_version_option = click.option(
    "--if-version",
    type=click.IntRange(0),
    metavar="N",
    help="Only if the key has this version now; 0: only if there is no such key.",
)
consistency_option = click.option(
    "--consistency",
    type=click.Choice(["linearizable", "local"]),
    default="linearizable",
    show_default=True,
    help="linearizable sees every write that was answered before; local is what the node has.",
)


@click.group()
def kv() -> None:
    """The built-in key-value store."""


kv.add_command(lease)
kv.add_command(lock)
kv.add_command(txn)
kv.add_command(watch)


@kv.command()
@click.argument("key")
@click.argument("value", required=False)
@click.option("--file", metavar="PATH", help="Read the value from a file; - for stdin.")
@click.option("--lease", type=LEASE_ID, metavar="ID", help="Delete the key when that lease ends.")
@if_version_option
@mode_option
@timeout_option
@request_id_option
@node_command
def put(
    session: CommandSession, key: str, value: str | None, file: str | None, lease: int | None, **options: Any
) -> None:
    """Set KEY to VALUE; - reads it from stdin.

    A value that starts with a dash goes after two dashes: vbcast kv put temperature -- -5
    """
    content = read_input(value, file, "value")
    answer = _write(session, "PUT", key, content, lease=lease, **options)
    session.emit(answer.to_json(), f"{printable(key)}: version {answer.field('version', int)}")


@kv.command()
@click.argument("key")
@if_version_option
@mode_option
@timeout_option
@request_id_option
@node_command
def delete(session: CommandSession, key: str, **options: Any) -> None:
    """Remove KEY; exit code 1 if it is not there."""
    answer = _write(session, "DELETE", key, None, **options)
    session.emit(answer.to_json(), f"{printable(key)}: deleted, it had version {answer.field('found_version', int)}")


@kv.command()
@click.argument("key")
@consistency_option
@timeout_option
@node_command
def get(session: CommandSession, key: str, consistency: str, timeout: float) -> None:
    """Print the value of KEY, byte by byte; exit code 1 if it is not there."""
    query = {"consistency": consistency, "timeout_ms": to_ms(timeout)}
    answer = session.api.get(_path(key), query, timeout)
    version, applied = answer.header_number("Vbcast-Version"), answer.header_number("Vbcast-Applied")
    if session.json:
        value = as_json("value", answer.content)
        session.emit({"key": text_argument(key, "key"), **value, "version": version, "applied": applied}, "")
        return
    click.echo(answer.content, nl=sys.stdout is not None and sys.stdout.isatty())


@kv.command(name="list")
@prefix_option
@consistency_option
@timeout_option
@node_command
def list_keys(session: CommandSession, prefix: str, consistency: str, timeout: float) -> None:
    """List keys with their versions and the beginnings of their values."""
    answer = session.api.get("/v1/kv", _listing_query(prefix, consistency, timeout), timeout)
    items = answer.field("items", list)
    if session.json:
        session.emit(answer.to_json(), "")
        return
    from txvbcast.cli.tables import console, table  # not at the top: it takes long to load, and only lists need it

    console().print(table((">version", "key", "value"), [_row(answer, item) for item in items]))


@kv.command()
@click.argument("file", default="-")
@prefix_option
@consistency_option
@timeout_option
@node_command
def export(session: CommandSession, file: str, prefix: str, consistency: str, timeout: float) -> None:
    """Write keys and values to FILE, or to stdout, as lines of JSON.

    Each line is {"key": ..., "value": ..., "version": N}, in the order of the keys; a value that is not UTF-8
    stands as base64 in "value_b64". All keys are as of one moment, and they are written as they come, however many
    there are. FILE is replaced when the export is complete; until then it stays as it was. FILE gets mode 0600.
    """
    lines = listed(session.api, _listing_query(prefix, consistency, timeout), timeout + GRACE_S)
    if file == "-":
        _write_out(lines)
        return
    keys = 0
    try:
        with whole_file(file) as opened:
            for line in lines:
                opened.write(line)
                keys += 1
    except OSError as error:
        detail = f"cannot write {file!r}: {error.strerror}"
        raise CommandError("output-failed", detail, code=ExitCode.OUTPUT_FAILED) from error
    session.emit({"file": file, "keys": keys}, f"{printable(file)}: keys written: {keys}")


@kv.command(name="import")
@click.argument("file")
@click.option("--if-absent", is_flag=True, help="Leave keys alone that are there.")
@timeout_option
@node_command
def import_keys(session: CommandSession, file: str, if_absent: bool, timeout: float) -> None:
    """Set the keys in FILE, which has lines as vbcast kv export writes them; - for stdin.

    A line needs "key", and "value" or "value_b64"; other fields are passed over, also "version": keys get new ones.
    If a key is there several times, its last line counts. Keys that are not in FILE stay.

    All lines are checked, and held in memory, before the first key is set. --timeout is for each key. If --node names
    several nodes and the one in use goes away, another one takes the rest. An import that fails on its way says how
    many keys are set, and can be run again.
    """
    lines = read_key_lines(file)
    last = {line.key: line for line in lines}
    writer = KeyWriter(session.nodes, timeout, if_absent)
    writer.write(list(last.values()))
    repeated = len(lines) - len(last)
    text = f"keys set: {writer.written}"
    if if_absent:
        text += f"; left alone, because they were there: {writer.left_alone}"
    if repeated:
        text += f"; lines passed over, because a later one has the same key: {repeated}"
    session.emit({"set": writer.written, "left_alone": writer.left_alone, "repeated": repeated}, text)


def _write_out(lines: Iterable[bytes]) -> None:
    if sys.stdout is None:
        raise click.UsageError("the keys are to go to stdout, which is closed")
    keys = 0
    try:
        for line in lines:
            sys.stdout.buffer.write(line)
            keys += 1
    except CommandError as failed:
        raise failed.saying(f"{failed.message}; the output is not complete, it has {keys} keys") from failed
    finally:
        sys.stdout.buffer.flush()


def _listing_query(prefix: str, consistency: str, timeout: float) -> dict[str, Any]:
    return {"prefix": text_argument(prefix, "prefix"), "consistency": consistency, "timeout_ms": to_ms(timeout)}


def _write(
    session: CommandSession,
    method: str,
    key: str,
    content: bytes | None,
    *,
    if_version: int | None,
    mode: str,
    timeout: float,
    request_id: str | None,
    lease: int | None = None,
) -> ApiResponse:
    named = request_id or new_request_id()
    query = {"mode": mode, "if_version": if_version, "timeout_ms": to_ms(timeout), "request_id": named, "lease": lease}
    try:
        return session.api.send(method, _path(key), query, content, timeout)
    except CommandError as failed:
        raise with_request_id(failed, named) from failed


def _path(key: str) -> str:
    if not key:
        raise click.UsageError("the key is empty")
    return "/v1/kv/" + quote(text_argument(key, "key"), safe="")


def _row(answer: ApiResponse, item: object) -> tuple[object, ...]:
    if not isinstance(item, dict):
        raise answer.not_understood("an item is not a JSON object")
    value = item.get("value")
    shown = "(bytes)" if value is None else str(value)
    if len(shown) > SHOWN_CHARS:
        shown = f"{shown[: SHOWN_CHARS - 3]}..."
    return item.get("version"), item.get("key"), shown
