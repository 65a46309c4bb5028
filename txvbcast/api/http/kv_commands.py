"""Submit key-value commands on behalf of HTTP clients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from txvbcast.api.http import parsing
from txvbcast.api.http.problems import Problem, bad_field
from txvbcast.api.http.submit import Submitter
from txvbcast.errors import Committed
from txvbcast.kv.manager import KeyValueManager
from txvbcast.wire.kv_operations import (
    Command,
    CommandFailure,
    CommandResult,
    RevokeLease,
    decode_outcome,
    encode_command,
    why,
)
from txvbcast.wire.messages import Mode

#: The query parameters of a request that submits a command.
PARAMETERS: Final = ("mode", "timeout_ms", "request_id")


def no_such_lease(lease: int) -> Problem:
    """Return the not-found error for a lease that does not exist."""
    return Problem(
        "not-found", f"lease {lease} not found: it has expired, was revoked, or never existed", {"lease": lease}
    )


async def submit_command(
    submitter: Submitter, kv: KeyValueManager, command: Command, query: Mapping[str, str], field: str
) -> tuple[Committed, CommandResult]:
    """Submit a key-value command, and return its position in the log and its result.

    :param query: the request's query, from which the :data:`PARAMETERS` are read.
    :param field: the request field to name in the error if the command is too large.
    :raises Problem: if the command was not committed, or failed when it was applied.
    """
    mode = parsing.mode(query.get("mode", Mode.BROADCAST.value))
    request_id, timeout_s = parsing.request_id(query), parsing.timeout_s(query)
    committed = await submitter.submit(kv.name, encode_command(command), mode, timeout_s, request_id, field)
    try:
        result = decode_outcome(committed.result)
    except ValueError as error:
        raise bad_field("request_id", "this ID was already used for a different kind of transaction") from error
    if result.failure is CommandFailure.NO_SUCH_LEASE and isinstance(command, RevokeLease):
        raise no_such_lease(command.lease)
    if result.failure:
        kind = "not-found" if result.failure is CommandFailure.NO_SUCH_LEASE else "aborted"
        raise Problem(kind, why(result.failure), {"seq": committed.seq})
    return committed, result
