"""The framing of an SQL manager's results, by which nodes and clients tell a failure from a success."""

from typing import Final

from txvbcast.errors import Committed, FailedInCommit

OK: Final = b"ok:"
FAILED: Final = b"failed:"


def is_failure(result: bytes) -> bool:
    """Return whether a result says that its transaction has changed nothing."""
    return result.startswith(FAILED)


def reason_of(result: bytes) -> str:
    """Return the reason in a failed result."""
    return result.removeprefix(FAILED).decode(errors="replace")


def unless_failed(committed: Committed) -> Committed:
    """Return an SQL manager's committed transaction if it has succeeded.

    :raises FailedInCommit: it has failed.
    """
    if is_failure(committed.result):
        raise FailedInCommit(reason_of(committed.result), committed)
    return committed
