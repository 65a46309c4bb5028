"""The framing of a committed transaction's result, which tells success from failure."""

from __future__ import annotations

from typing import Final

from txvbcast.errors import VbcastError

_OK: Final = b"ok:"
_FAILED: Final = b"failed:"


class Veto(VbcastError):
    """The rejection of a payload, with the reason as its argument. The payload has no effect on any node.

    ``keys`` and ``apply`` raise it to reject a payload, and :func:`read_result` raises it for a failed result.
    """


class ResultUnavailable(VbcastError):
    """A transaction is committed, but the node that responded does not know whether it succeeded or failed."""


def read_result(result: bytes) -> bytes:
    """Return the bytes that ``apply`` returned, given the result of a committed transaction.

    :raises Veto: the transaction passed its vote, but failed when it was applied. It has changed nothing.
    :raises ResultUnavailable: the result is empty, because the node's database had already applied the transaction.
    :raises ValueError: the result is not from a ``SqlManager``.
    """
    if result.startswith(_OK):
        return result[len(_OK) :]
    if result.startswith(_FAILED):
        raise Veto(result[len(_FAILED) :].decode(errors="replace"))
    if not result:
        raise ResultUnavailable("the node no longer has this transaction's result; read the database to learn it")
    raise ValueError(f"the result {result[:40]!r} is not from an SqlManager; expected the prefix 'ok:' or 'failed:'")


def success(value: object) -> bytes:
    """Frame the return value of ``apply``."""
    if value is None:
        return _OK
    if not isinstance(value, bytes | bytearray | memoryview):
        raise TypeError(f"apply() returned a {type(value).__name__}; it must return bytes or None")
    return _OK + bytes(value)


def failure(reason: str) -> bytes:
    """Frame the reason why a transaction failed."""
    return _FAILED + reason.encode(errors="backslashreplace")


def is_failure(result: bytes) -> bool:
    """Return whether a result comes from :func:`failure`."""
    return result.startswith(_FAILED)
