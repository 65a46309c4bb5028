"""Reject harmful key-value commands before they enter the log, whichever port or member they come from.

Harmless commands are accepted, as are malformed payloads, which fail when they are applied. These checks never see log
entries, so they can change without a new feature level. Costs that depend on a command's position in the log are
limited by :mod:`txvbcast.kv.executor`.

The store rejects the following commands, whether they come from a port, a raw payload or ``Service.submit``. Each fails
as aborted and changes nothing, and the other transactions of its batch are unaffected.

- Rejected on submission: a grant of lease ID 0, which means "no lease".

- Rejected on submission: an expiry or checkpoint of leases that does not come from the master.

- Rejected on submission: a transaction that copies more than 16 MiB.

- Rejected when it is applied: a command that takes the copies of its log entry above 16 MiB.

- Rejected when it is applied: a transaction that has conditions on more than 128 key ranges, if the keys that they
  compare outnumber the store's keys by over a million.

A put can keep a key's current value, as with etcd's ``ignore_value``. Such a put *copies* the value if the same
transaction or log entry has already written that key. The etcd port retries such a put in a later entry.
"""

from collections.abc import Sequence
from typing import Final

from txvbcast.core.base.epochs import master_of
from txvbcast.kv.executor import COPIED_BYTES_MAX, copied_bytes, selected
from txvbcast.kv.store import KvStore
from txvbcast.wire.kv import decode_operation
from txvbcast.wire.kv_operations import ExpireLeases, GrantLease, PutOp, TxnCommand, UpdateLeases

#: The first five bytes of an encoded ``Put`` and ``PutOp``. Most payloads are one of these, and need no decoding.
_PUTS: Final = (b"\x94\xa3put", b"\x94\xa3set")
#: The same for a ``TxnCommand``. It needs no decoding if it lacks MessagePack's nil, with which a put keeps a value.
_TRANSACTION: Final = b"\x92\xa3txn"
_NIL: Final = 0xC0


def rejections(store: KvStore, payloads: Sequence[bytes], origin: int) -> dict[int, str]:
    """Return the reason for rejecting each harmful payload, by offset.

    :param origin: the node that created or forwarded the payloads, or 0 for a client of this node.
    """
    if len(payloads) > 1 and (first := min(payloads)[:5]) in _PUTS and max(payloads).startswith(first):
        return {}  # all payloads between those two start the same way
    found = {}
    for offset, payload in enumerate(payloads):
        kind = payload[:5]
        is_harmless = kind in _PUTS or kind == _TRANSACTION and _NIL not in payload
        if not is_harmless and (reason := _rejection(store, payload, origin)):
            found[offset] = reason
    return found


def _rejection(store: KvStore, payload: bytes, origin: int) -> str:
    match decode_operation(payload):
        case TxnCommand() as transaction if (size_bytes := _copied_by(store, transaction)) > COPIED_BYTES_MAX:
            return (
                f"the transaction would copy {size_bytes} bytes by repeating puts that keep a value, "
                f"but the limit is {COPIED_BYTES_MAX}; write each key only once"
            )
        case GrantLease(lease=0):
            return "lease ID 0 cannot be granted, because it means 'no lease'; choose another ID"
        case ExpireLeases(epoch=epoch) | UpdateLeases(epoch=epoch) if not origin or origin != master_of(epoch):
            return "only the master may expire or checkpoint leases; to end a lease, revoke it"
    return ""


def _copied_by(store: KvStore, transaction: TxnCommand) -> int:
    """Return the bytes that a transaction would copy if all its comparisons held, or none, whichever is more."""
    steps = transaction.steps
    if not any(isinstance(step, PutOp) and step.value is None for step in steps):
        return 0
    try:
        transaction.check()
    except ValueError:
        return 0
    return max(copied_bytes(store, selected(steps, [held] * len(steps)), None) for held in (True, False))
