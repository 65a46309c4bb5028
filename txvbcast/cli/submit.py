"""``vbcast submit``, and the options and helpers that it shares with the commands that write keys."""

from __future__ import annotations

import base64
import shlex
from collections.abc import Mapping
from typing import Any

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.cli.connection.resends import write_once
from txvbcast.cli.session import TIMEOUT, CommandSession, node_command, read_input, text_argument, to_ms
from txvbcast.runtime.randomness import fresh_bytes
from txvbcast.runtime.text import printable

MODES = ("broadcast", "2pc", "3pc")

mode_option = click.option(
    "--mode",
    type=click.Choice(MODES),
    default="broadcast",
    show_default=True,
    help="broadcast commits without a vote, unless the resource manager needs one; 2pc lets every node vote first; "
    "3pc also waits until every node has the transaction.",
)
timeout_option = click.option("--timeout", type=TIMEOUT, default="5s", show_default=True, help="Request timeout.")
request_id_option = click.option(
    "--request-id", metavar="ID", help="Request ID. A transaction retried with the same ID takes effect only once."
)


@click.command()
@click.argument("rm")
@click.argument("payload", required=False)
@click.option("--file", metavar="PATH", help="Read the payload from a file; - for stdin.")
@mode_option
@timeout_option
@request_id_option
@node_command
def submit(
    session: CommandSession,
    rm: str,
    payload: str | None,
    file: str | None,
    mode: str,
    timeout: float,
    request_id: str | None,
) -> None:
    """Submit a transaction to the resource manager RM and print the result.

    PAYLOAD is the operation, in that resource manager's own format; - reads it from stdin. Put two dashes before a
    payload that starts with a dash: vbcast submit counter -- -5
    """
    content = read_input(payload, file, "payload")
    effective_id = request_id or new_request_id()
    body: dict[str, Any] = {
        "rm": text_argument(rm, "name of the resource manager"),
        "mode": mode,
        "request_id": effective_id,
    }
    body |= {"timeout_ms": to_ms(timeout), **as_json("payload", content)}

    def attempt(api: Api) -> ApiResponse:
        return write_once(api, lambda since: api.send("POST", "/v1/tx", None, body, timeout, since=since), timeout)

    try:
        response = session.nodes.call(attempt, is_idempotent=False)
    except CommandError as failed:
        raise with_request_id(failed, effective_id) from failed
    seq, index = response.field("seq", int), response.field("index", int)
    document = {**response.to_json(), "request_id": effective_id}
    text = f"committed as entry {seq}, index {index}"
    refusal = _refusal(document)
    if refusal:
        advice = "to write keys, use vbcast kv put or vbcast kv delete"
        raise CommandError("aborted", f"{text}, but nothing was changed: {refusal}; {advice}", document)
    session.emit(document, with_result(text, document))


def with_result(text: str, document: Mapping[str, Any]) -> str:
    """Return ``text``, followed by a line with the result of the committed transaction if that is not empty."""
    result = printable(str(document.get("result", document.get("result_b64", ""))))
    label = "result" if "result" in document else "result (base64)"
    return f"{text}\n{label}: {result}" if result else text


def _refusal(document: Mapping[str, Any]) -> str:
    """Return the reason why the key-value store rejected a committed transaction, or an empty string if it did not."""
    from txvbcast.wire.kv import decode_result  # imported late: slow to load

    try:
        result = decode_result(base64.b64decode(document["result_b64"]))
    except (KeyError, ValueError):
        return ""  # not from a key-value store, whose results are always binary
    return result.reason


def new_request_id() -> str:
    """Generate a random request ID, for a transaction that was submitted without one."""
    return fresh_bytes(16).hex()


def with_request_id(failed: CommandError, request_id: str) -> CommandError:
    """Return ``failed``, adding the ways to learn its outcome if that is unknown."""
    if failed.code is not ExitCode.UNKNOWN:
        return failed
    cause = failed.message.partition("; settle request ")[0]  # the node's advice does not name the command
    quoted, dashes = shlex.quote(request_id), "-- " if request_id.startswith("-") else ""
    since = failed.document.get("since")
    option = f"--since {since} " if isinstance(since, int) else ""
    detail = (
        f"{cause}; retry with --request-id {quoted}, which takes effect only once, or learn the outcome with: "
        f"vbcast settle {option}{dashes}{quoted}"
    )
    return failed.with_detail(detail, request_id=request_id)


def as_json(name: str, content: bytes) -> dict[str, str]:
    """Encode ``content`` as a JSON field: ``name`` with a string if it is UTF-8, otherwise ``name_b64`` with base64."""
    try:
        return {name: content.decode()}
    except UnicodeDecodeError:
        return {f"{name}_b64": base64.b64encode(content).decode()}


def field_bytes(document: Mapping[str, Any], name: str) -> bytes:
    """Decode a field that was encoded as by :func:`as_json`. A missing field is empty."""
    return str(document[name]).encode() if name in document else base64.b64decode(document.get(f"{name}_b64", ""))
