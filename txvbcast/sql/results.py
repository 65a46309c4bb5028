"""The framing of a committed transaction's result, which tells success from failure."""

from txvbcast.errors import VbcastError
from txvbcast.errors import Veto as Veto
from txvbcast.wire.sql_results import FAILED, OK, reason_of
from txvbcast.wire.sql_results import is_failure as is_failure


class ResultUnavailable(VbcastError):
    """A transaction is committed, but the node that responded does not know whether it succeeded or failed."""


def read_result(result: bytes) -> bytes:
    """Return the bytes that ``apply`` returned, given the result of a committed transaction.

    :raises Veto: the transaction passed its vote, but failed when it was applied. It has changed nothing.
    :raises ResultUnavailable: the result is empty, because the node's database had already applied the transaction.
    :raises ValueError: the result is not from a ``SqlManager``.
    """
    if result.startswith(OK):
        return result[len(OK) :]
    if is_failure(result):
        raise Veto(reason_of(result))
    if not result:
        raise ResultUnavailable("the node no longer has this transaction's result; read the database to learn it")
    raise ValueError(f"the result {result[:40]!r} is not from an SqlManager; expected the prefix 'ok:' or 'failed:'")


def success(value: object) -> bytes:
    """Frame the return value of ``apply``."""
    if value is None:
        return OK
    if not isinstance(value, bytes | bytearray | memoryview):
        raise TypeError(f"apply() returned a {type(value).__name__}; it must return bytes or None")
    return OK + bytes(value)


def failure(reason: str) -> bytes:
    """Frame the reason why a transaction failed."""
    return FAILED + reason.encode(errors="backslashreplace")
