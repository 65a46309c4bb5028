"""Has the cluster perform commands of the key-value store for HTTP clients."""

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

#: The parameters of a request that has something performed.
PARAMETERS: Final = ("mode", "timeout_ms", "request_id")


def no_such_lease(lease: int) -> Problem:
    """What is said of a lease that is not there."""
    return Problem(
        "not-found", f"there is no lease {lease}: it has run out, was revoked, or never was", {"lease": lease}
    )


async def perform(
    submitter: Submitter, kv: KeyValueManager, command: Command, query: Mapping[str, str], field: str
) -> tuple[Committed, CommandResult]:
    """The place of the command in the log, and what came of it.

    :param query: of the request, with no others than :data:`PARAMETERS`; field: what would have to be smaller.
    :raises Problem: it is not performed, or has changed nothing.
    """
    mode = parsing.mode(query.get("mode", Mode.BROADCAST.value))
    request_id, timeout_s = parsing.request_id(query), parsing.timeout_s(query)
    committed = await submitter.submit(kv.name, encode_command(command), mode, timeout_s, request_id, field)
    try:
        result = decode_outcome(committed.result)
    except ValueError as error:
        raise bad_field("request_id", "it belongs to a transaction of another kind") from error
    if result.failure is CommandFailure.NO_SUCH_LEASE and isinstance(command, RevokeLease):
        raise no_such_lease(command.lease)
    if result.failure:
        kind = "not-found" if result.failure is CommandFailure.NO_SUCH_LEASE else "aborted"
        raise Problem(kind, why(result.failure), {"seq": committed.seq})
    return committed, result
