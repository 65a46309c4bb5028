"""``vbcast submit``, and the options and helpers that it shares with the commands that write keys."""

import base64
import re
import shlex
from collections.abc import Callable, Mapping
from typing import Any

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.cli.connection.resends import write_once
from txvbcast.cli.session import (
    TIMEOUT,
    CommandSession,
    Number,
    node_command,
    read_input,
    text_argument,
    to_ms,
)
from txvbcast.runtime.randomness import fresh_bytes
from txvbcast.runtime.text import printable

MODES = ("broadcast", "2pc", "3pc")
_GENERATED_ID = re.compile("[0-9a-f]{32}-since-([0-9]{1,18})")

mode_option = click.option(
    "--mode",
    type=click.Choice(MODES),
    default="broadcast",
    show_default=True,
    help="broadcast commits without a vote, unless the resource manager needs one; 2pc lets every node vote first; "
    "3pc also waits until every node has the transaction.",
)
consistency_option = click.option(
    "--consistency",
    type=click.Choice(["linearizable", "local"]),
    default="linearizable",
    show_default=True,
    help="linearizable sees every acknowledged write; local reads the node's own data, which may be stale.",
)
timeout_option = click.option("--timeout", type=TIMEOUT, default="5s", show_default=True, help="Request timeout.")


def request_id_option[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the options ``--request-id`` and ``--since``, for :func:`send_write`."""
    command = click.option(
        "--since",
        type=Number("a seq", least=0),
        metavar="SEQ",
        help="For a retry: the seq from the first attempt's error. The retry then fails, instead of taking effect "
        "again, if the cluster has forgotten the ID.",
    )(command)
    return click.option(
        "--request-id", metavar="ID", help="Request ID. A transaction retried with the same ID takes effect only once."
    )(command)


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
    since: int | None,
) -> None:
    """Submit a transaction to the resource manager RM and print the result.

    PAYLOAD is the operation, in that resource manager's own format; - reads it from stdin. Put two dashes before a
    payload that starts with a dash: vbcast submit counter -- -5
    """
    content = read_input(payload, file, "payload")
    body: dict[str, Any] = {"rm": text_argument(rm, "name of the resource manager"), "mode": mode}
    body |= {"timeout_ms": to_ms(timeout), **as_json("payload", content)}

    def send(api: Api, used_id: str, seq: int) -> ApiResponse:
        return api.send("POST", "/v1/tx", None, {**body, "request_id": used_id}, timeout, since=seq)

    response, effective_id = send_write(session, send, timeout, request_id, since)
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
    except KeyError, ValueError:
        return ""  # not from a key-value store, whose results are always binary
    return result.reason


def new_request_id() -> str:
    """Generate a random request ID, for a transaction that was submitted without one."""
    return fresh_bytes(16).hex()


def since_in(request_id: str) -> int | None:
    """Return the ``since`` with which a request ID from :func:`send_write` ends, or None for any other ID."""
    generated = _GENERATED_ID.fullmatch(request_id)
    return int(generated[1]) if generated else None


def send_write(
    session: CommandSession,
    send: Callable[[Api, str, int], ApiResponse],
    timeout_s: float,
    request_id: str | None,
    since: int | None,
) -> tuple[ApiResponse, str]:
    """Call ``send`` with a node, a request ID and its ``since``. Return the response and that ID.

    A generated ID ends with its ``since``. A write with such an ID, or with ``since``, is a retry. An earlier attempt
    of it is in doubt, so it never starts over with a later seq.

    :raises CommandError: if the write fails. If its outcome is unknown, the message says how to learn it.
    """
    if since is not None and not request_id:
        raise click.UsageError("--since is for a retry: also give the --request-id of the first attempt")
    used_id = request_id or ""
    first_since = since_in(used_id) if since is None else since

    def attempt(api: Api) -> ApiResponse:
        def send_with(seq: int) -> ApiResponse:
            nonlocal used_id
            used_id = request_id or f"{new_request_id()}-since-{seq}"
            return send(api, used_id, seq)

        return write_once(api, send_with, timeout_s) if first_since is None else send_with(first_since)

    try:
        return session.nodes.call(attempt, is_idempotent=False), used_id
    except CommandError as failed:
        if failed.code is not ExitCode.UNKNOWN or "code" in failed.document:  # with a code, no advice would help
            raise
        raise _with_advice(
            failed, used_id, failed.document["since"] if first_since is None else first_since
        ) from failed


def _with_advice(failed: CommandError, request_id: str, since: int) -> CommandError:
    cause = failed.message.partition("; settle request ")[0]  # the node's advice does not name the command
    quoted, dashes = shlex.quote(request_id), "-- " if request_id.startswith("-") else ""
    in_id = since_in(request_id)  # 0 if the node gave no seq in time, which a busy cluster would refuse
    condition = "" if in_id or in_id == since else f" if you add --since {since}"
    detail = (
        f"{cause}; retry with --request-id {quoted}, which takes effect only once{condition}, or learn the outcome "
        f"with: vbcast settle --since {since} {dashes}{quoted}"
    )
    return failed.with_detail(detail, request_id=request_id, since=since)


def as_json(name: str, content: bytes) -> dict[str, str]:
    """Encode ``content`` as a JSON field: ``name`` with a string if it is UTF-8, otherwise ``name_b64`` with base64."""
    try:
        return {name: content.decode()}
    except UnicodeDecodeError:
        return {f"{name}_b64": base64.b64encode(content).decode()}


def field_bytes(document: Mapping[str, Any], name: str) -> bytes:
    """Decode a field that was encoded as by :func:`as_json`. A missing field is empty."""
    return str(document[name]).encode() if name in document else base64.b64decode(document.get(f"{name}_b64", ""))
