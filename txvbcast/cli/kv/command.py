"""``vbcast kv``: the command group, and its commands to read, write, export and import keys."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any
from urllib.parse import quote

import click

from txvbcast.cli.atomic_file import atomic_write
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.http_client import GRACE_S, ApiResponse
from txvbcast.cli.kv.jsonl import listed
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

#: Maximum number of characters of a value shown in a listing.
SHOWN_CHARS = 60

if_version_option = click.option(
    "--if-version",
    type=click.IntRange(0),
    metavar="N",
    help="Require the key to have version N; 0 requires that it does not exist.",
)
consistency_option = click.option(
    "--consistency",
    type=click.Choice(["linearizable", "local"]),
    default="linearizable",
    show_default=True,
    help="linearizable sees every acknowledged write; local reads the node's own data, which may be stale.",
)


@click.group()
def kv() -> None:
    """Use the built-in key-value store."""


kv.add_command(lease)
kv.add_command(lock)
kv.add_command(txn)
kv.add_command(watch)


@kv.command()
@click.argument("key")
@click.argument("value", required=False)
@click.option("--file", metavar="PATH", help="Read the value from a file; - for stdin.")
@click.option(
    "--lease", type=LEASE_ID, metavar="ID", help="Attach the key to a lease, so that it is deleted with the lease."
)
@if_version_option
@mode_option
@timeout_option
@request_id_option
@node_command
def put(
    session: CommandSession, key: str, value: str | None, file: str | None, lease: int | None, **options: Any
) -> None:
    """Set KEY to VALUE, or to the contents of stdin if VALUE is -.

    Put two dashes before a value that starts with a dash: vbcast kv put temperature -- -5
    """
    content = read_input(value, file, "value")
    response = _write(session, "PUT", key, content, lease=lease, **options)
    session.emit(response.to_json(), f"{printable(key)}: version {response.field('version', int)}")


@kv.command()
@click.argument("key")
@if_version_option
@mode_option
@timeout_option
@request_id_option
@node_command
def delete(session: CommandSession, key: str, **options: Any) -> None:
    """Delete KEY. Exits with 1 if it does not exist."""
    response = _write(session, "DELETE", key, None, **options)
    session.emit(
        response.to_json(), f"{printable(key)}: deleted, it had version {response.field('found_version', int)}"
    )


@kv.command()
@click.argument("key")
@consistency_option
@timeout_option
@node_command
def get(session: CommandSession, key: str, consistency: str, timeout: float) -> None:
    """Print the raw value of KEY. Exits with 1 if it does not exist."""
    query = {"consistency": consistency, "timeout_ms": to_ms(timeout)}
    response = session.nodes.get(_path(key), query, timeout)
    version, applied = response.header_number("Vbcast-Version"), response.header_number("Vbcast-Applied")
    if session.json:
        value = as_json("value", response.content)
        session.emit({"key": text_argument(key, "key"), **value, "version": version, "applied": applied}, "")
        return
    click.echo(response.content, nl=sys.stdout is not None and sys.stdout.isatty())


@kv.command(name="list")
@prefix_option
@consistency_option
@timeout_option
@node_command
def list_keys(session: CommandSession, prefix: str, consistency: str, timeout: float) -> None:
    """List keys with their versions and abbreviated values."""
    response = session.nodes.get("/v1/kv", _listing_query(prefix, consistency, timeout), timeout)
    items = response.field("items", list)
    if session.json:
        session.emit(response.to_json(), "")
        return
    from txvbcast.cli.tables import console, table  # imported late: slow to load, and only listings need it

    console().print(table((">version", "key", "value"), [_row(response, item) for item in items]))


@kv.command()
@click.argument("file", default="-")
@prefix_option
@consistency_option
@timeout_option
@node_command
def export(session: CommandSession, file: str, prefix: str, consistency: str, timeout: float) -> None:
    """Export keys and values as JSON Lines to FILE or stdout.

    Each line is {"key": ..., "value": ..., "version": N}, in key order. A value that is not UTF-8 is written as base64
    in "value_b64". The export is a consistent view of one point in time, and is streamed, so its size is not limited.
    FILE is replaced only when the export is complete. FILE gets mode 0600.
    """
    lines = listed(session.nodes, _listing_query(prefix, consistency, timeout), timeout + GRACE_S)
    if file == "-":
        _write_out(lines)
        return
    keys = 0
    try:
        with atomic_write(file) as opened:
            for line in lines:
                opened.write(line)
                keys += 1
    except OSError as error:
        detail = f"cannot write {file!r}: {error.strerror}"
        raise CommandError("output-failed", detail, code=ExitCode.OUTPUT_FAILED) from error
    session.emit({"file": file, "keys": keys}, f"{printable(file)}: keys written: {keys}")


@kv.command(name="import")
@click.argument("file")
@click.option("--if-absent", is_flag=True, help="Skip keys that already exist.")
@click.option(
    "--format",
    "form",
    type=click.Choice(["vbcast", "etcd", "consul"]),
    help="Format of the JSON entries. Default: recognized by their fields.",
)
@timeout_option
@node_command
def import_keys(session: CommandSession, file: str, if_absent: bool, form: str | None, timeout: float) -> None:
    """Import keys from FILE, or from stdin (-).

    FILE is the output of vbcast kv export, etcdctl get -w json or consul kv export, whole or with one entry per line,
    or an etcd snapshot. In the first format, each line needs "key", and either "value" or "value_b64". Imported keys
    get new versions and have no leases. If a key occurs more than once, its last entry wins. Keys that are not in FILE
    are kept.

    All entries are validated and copied to a temporary file before the first key is set. --timeout applies to each key.
    If --node lists several nodes and the current one fails, the import continues on another. An import that fails
    partway reports how many keys were set, and can be run again.
    """
    from txvbcast.cli.kv.bulk_writer import KeyWriter
    from txvbcast.cli.kv.import_file import open_import

    with open_import(file, form) as found:
        writer = KeyWriter(session.nodes, timeout, if_absent)
        writer.write(found.largest_first(), found.keys)
    for warning in found.warnings():
        click.echo(f"vbcast: warning: {warning}", err=True)
    repeated = found.repeated
    text = f"keys set: {writer.written}"
    if if_absent:
        text += f"; existing keys skipped: {writer.left_alone}"
    if repeated:
        text += f"; lines overridden by a later line with the same key: {repeated}"
    session.emit({"set": writer.written, "left_alone": writer.left_alone, "repeated": repeated}, text)


def _write_out(lines: Iterable[bytes]) -> None:
    if sys.stdout is None:
        raise click.UsageError("cannot write the keys: stdout is closed")
    keys = 0
    try:
        for line in lines:
            sys.stdout.buffer.write(line)
            keys += 1
    except CommandError as failed:
        raise failed.with_detail(f"{failed.message}; the output is incomplete, with only {keys} keys") from failed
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
    effective_id = request_id or new_request_id()
    query = {
        "mode": mode,
        "if_version": if_version,
        "timeout_ms": to_ms(timeout),
        "request_id": effective_id,
        "lease": lease,
    }
    try:
        return session.nodes.send(method, _path(key), query, content, timeout)
    except CommandError as failed:
        raise with_request_id(failed, effective_id) from failed


def _path(key: str) -> str:
    if not key:
        raise click.UsageError("the key is empty")
    return "/v1/kv/" + quote(text_argument(key, "key"), safe="")


def _row(response: ApiResponse, item: object) -> tuple[object, ...]:
    if not isinstance(item, dict):
        raise response.not_understood("an item is not a JSON object")
    value = item.get("value")
    shown = "(bytes)" if value is None else str(value)
    if len(shown) > SHOWN_CHARS:
        shown = f"{shown[: SHOWN_CHARS - 3]}..."
    return item.get("version"), item.get("key"), shown
