"""HTTP errors as problem documents (RFC 9457).  Each error kind has a fixed status, title and ``type``."""

from collections.abc import Mapping
from typing import Any

from txvbcast import errors
from txvbcast.api.failures import report_of
from txvbcast.kv.reader import CommandFailed
from txvbcast.runtime.text import abridged
from txvbcast.wire.problems import TYPE_PREFIX, ProblemKind

#: The HTTP status and title of each error kind.  An unknown outcome is 504, as from a gateway that forwarded a request
#: and received no response. Lack of space is not 507, because clients take an unknown 5xx for an unknown outcome.
KINDS: dict[ProblemKind, tuple[int, str]] = {
    "bad-request": (400, "Invalid request"),
    "unauthenticated": (401, "Authentication required"),
    "forbidden": (403, "Permission denied"),
    "not-found": (404, "Not found"),
    "method-not-allowed": (405, "Method not allowed"),
    "aborted": (409, "Aborted; the request did not and will not take effect"),
    "no-space": (409, "No space in the key-value store; the request had no effect"),
    "too-large": (413, "Request too large"),
    "overloaded": (429, "Overloaded; the request had no effect, retry later"),
    "internal-error": (500, "Internal error; see the node's log"),
    "no-quorum": (503, "No quorum; the request had no effect"),
    "outcome-unknown": (504, "Outcome unknown; the request may have taken effect, or still may"),
}

#: The ``Retry-After`` value, in seconds, for the error kinds that are worth retrying.
RETRY_AFTER_S: dict[ProblemKind, int] = {"overloaded": 1, "no-quorum": 1}


class Problem(Exception):
    """An error that is sent to the client as a problem document.

    :ivar kind: a key of :data:`KINDS`.
    :ivar detail: a human-readable explanation of what was wrong with this request.
    :ivar extensions: additional fields of the document, such as ``who`` and ``seq``.
    :param is_whole: keep a long ``detail``, because it quotes nothing from the request.
    """

    def __init__(
        self, kind: ProblemKind, detail: str, extensions: Mapping[str, Any] | None = None, is_whole: bool = False
    ) -> None:
        self.kind = kind
        self.detail = detail if is_whole else abridged(detail)
        self.extensions = {
            name: abridged(value) if isinstance(value, str) else value for name, value in (extensions or {}).items()
        }
        super().__init__(self.detail)

    @property
    def status(self) -> int:
        """The HTTP status."""
        return KINDS[self.kind][0]

    def to_json(self) -> dict[str, Any]:
        """Return the problem document."""
        status, title = KINDS[self.kind]
        return {
            "type": TYPE_PREFIX + self.kind,
            "title": title,
            "status": status,
            "detail": self.detail,
            **self.extensions,
        }


def bad_field(field: str, detail: str) -> Problem:
    """Return a bad-request problem for an invalid ``field`` of the body, query or path."""
    return Problem("bad-request", f"{field}: {detail}", {"field": field})


def problem_from(error: errors.SubmissionError) -> Problem:
    """Convert a submission error to an HTTP :class:`Problem`."""
    if isinstance(error, CommandFailed):
        return Problem(report_of(error.failure).problem, str(error), {"seq": error.seq})
    if isinstance(error, errors.FailedInCommit):
        entry = error.committed
        details = {"seq": entry.seq, "index": entry.index, "result": entry.result.decode(errors="replace")}
        return Problem("aborted", str(error), {"who": [], "veto": True, **details})
    if isinstance(error, errors.Vetoed):
        return Problem("aborted", str(error), {"who": list(error.who), "veto": True})
    kinds: dict[type[errors.SubmissionError], ProblemKind] = {
        errors.Aborted: "aborted",
        errors.Forbidden: "forbidden",
        errors.OutcomeUnknown: "outcome-unknown",
        errors.Overloaded: "overloaded",
        errors.NoQuorum: "no-quorum",
    }
    return Problem(kinds[type(error)], str(error), {"who": list(error.who)})
