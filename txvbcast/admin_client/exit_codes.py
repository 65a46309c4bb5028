"""Exit codes and errors of ``vbcast``. A failed command prints one message on stderr and exits with one code."""

import enum
from collections.abc import Mapping
from typing import IO, Any, Literal

import click

from txvbcast.runtime.text import printable, printable_lines
from txvbcast.wire.problems import TYPE_PREFIX, ProblemKind

#: The kinds of error that a node reports, and those that a command detects itself.
ErrorKind = Literal[
    ProblemKind,
    "unreachable",
    "not-understood",
    "refused",
    "unsafe",
    "damaged",
    "interrupted",
    "output-failed",
    "no-signer",
    "not-ready",
]


class ExitCode(enum.IntEnum):
    """The exit codes of ``vbcast``."""

    DONE = 0
    REFUSED = 1
    USAGE = 2
    UNREACHABLE = 3
    UNKNOWN = 4
    #: The run of an action committed, but failed on some host.
    FAILED = 5
    #: The output or a file could not be written. A change to the cluster may have taken effect.
    OUTPUT_FAILED = 74
    INTERRUPTED = 130
    #: The reader closed the output pipe, as ``head`` does. Shells report this code for SIGPIPE.
    OUTPUT_CLOSED = 141


#: The exit code for each error type in the HTTP API's problem documents (RFC 9457).
CODES: dict[ErrorKind, ExitCode] = {
    "bad-request": ExitCode.USAGE,
    "unauthenticated": ExitCode.REFUSED,
    "forbidden": ExitCode.REFUSED,
    "not-found": ExitCode.REFUSED,
    "method-not-allowed": ExitCode.REFUSED,
    "aborted": ExitCode.REFUSED,
    "no-space": ExitCode.REFUSED,
    "too-large": ExitCode.USAGE,
    "overloaded": ExitCode.REFUSED,
    "no-quorum": ExitCode.UNREACHABLE,
    "unreachable": ExitCode.UNREACHABLE,
    "not-ready": ExitCode.UNREACHABLE,
    "not-understood": ExitCode.UNREACHABLE,
    "outcome-unknown": ExitCode.UNKNOWN,
}


class CommandError(click.ClickException):
    """The failure of a command.

    :ivar kind: the kind of problem, such as ``unreachable``.
    :ivar code: the exit code.
    :ivar document: the problem document that ``--json`` prints.
    """

    def __init__(
        self, kind: ErrorKind, detail: str, fields: Mapping[str, Any] | None = None, code: ExitCode | None = None
    ) -> None:
        super().__init__(detail)
        self.kind = kind
        self.code = CODES[kind] if code is None else code
        self.document: dict[str, Any] = {"type": TYPE_PREFIX + kind, "detail": detail, **(fields or {})}

    def with_detail(self, detail: str, **fields: Any) -> CommandError:
        """Return a copy of this error with a new message, and with ``fields`` added to the JSON object that ``--json``
        prints.
        """
        known = {name: value for name, value in self.document.items() if name not in ("type", "detail")}
        return CommandError(self.kind, detail, {**known, **fields}, self.code)

    def show(self, file: IO[Any] | None = None) -> None:
        """Write the message to stderr."""
        escape = printable if self.kind == "aborted" else printable_lines  # a veto's reason may quote a payload
        click.echo(f"vbcast: {escape(self.message)}", file=file, err=file is None)


class Interrupted(CommandError):
    """Ctrl-C arrived after a request was sent but before its response, so the outcome is unknown."""

    def __init__(self) -> None:
        super().__init__(
            "outcome-unknown", "interrupted before the response arrived; the request may have taken effect"
        )


class OutputClosed(Exception):
    """The reader of standard output has closed the pipe."""
