"""The kinds of error in the HTTP API's problem documents (RFC 9457), and the codes of errors on the wire."""

from enum import StrEnum
from typing import Final, Literal

#: The start of a problem document's ``type``. The kind follows it.
TYPE_PREFIX: Final = "urn:txvbcast:error:"

ProblemKind = Literal[
    "bad-request", "unauthenticated", "forbidden", "not-found", "method-not-allowed", "aborted", "no-space",
    "too-large", "overloaded", "internal-error", "no-quorum", "outcome-unknown",
]  # fmt: skip


class ProblemCode(StrEnum):
    """The ``code`` of a problem document."""

    TLS_REQUIRED = "tls-required"
    INVALID_TRANSACTION = "invalid-transaction"


class FailureCode(StrEnum):
    """The ``code`` of a failed transaction. It is sent as a string, so that a receiver can ignore later codes."""

    ID_REUSED = "id-reused"
    RESULT_DROPPED = "result-dropped"
    ALREADY_APPLIED = "already-applied"
    SESSION_FORGOTTEN = "session-forgotten"
    NO_SPACE = "no-space"
    SETTLED = "settled"


class RefusalCode(StrEnum):
    """The ``code`` with which a node refuses a client. It is sent as a string, like :class:`FailureCode`."""

    PROTOCOL_ERROR = "protocol-error"
    TIMEOUT = "timeout"
    VERSION = "version"
    OTHER_CLUSTER = "other-cluster"
    TLS_REQUIRED = "tls-required"
    UNAUTHENTICATED = "unauthenticated"
    NO_QUORUM = "no-quorum"
    FULL = "full"
    STOPPING = "stopping"
    WITNESS = "witness"
