"""The kinds of error in the HTTP API's problem documents (RFC 9457)."""

from typing import Final, Literal

#: The start of a problem document's ``type``. The kind follows it.
TYPE_PREFIX: Final = "urn:txvbcast:error:"

ProblemKind = Literal[
    "bad-request", "unauthenticated", "forbidden", "not-found", "method-not-allowed", "aborted", "no-space",
    "too-large", "overloaded", "internal-error", "no-quorum", "outcome-unknown",
]  # fmt: skip
