"""Compare a manager's grouped commits with single ones, to find state that lasts for a database transaction."""

import reprlib
from collections.abc import Sequence

from txvbcast.interfaces import Tx
from txvbcast.testing.guarded import Guard
from txvbcast.testing.mistakes import Evidence
from txvbcast.wire.messages import Mode


def check_groups(single: Guard, grouped: Guard, payloads: Sequence[bytes], first_seq: int) -> None:
    """Commit the same transactions on two equal managers, behind their nodes' backs. The nodes must not run again.

    :raises Evidence: the results or the rows differ.
    """
    txs, results = list[Tx](), list[object]()
    for seq, payload in enumerate(payloads, first_seq):
        tx = Tx(single.manager.name, payload, Mode.TWO_PHASE, f"1.0.{seq}", 0, seq)
        if single.vote([tx]) == [True]:  # a failure would end its group
            txs.append(tx)
            results.append(single.call("commit", tx))
    for end, (tx, expected) in enumerate(zip(txs, results, strict=True), 1):
        grouped.manager.txvbcast_groups.following = txs[end:]
        if (result := grouped.call("commit", tx)) != expected:
            raise Evidence(
                f"the result of {reprlib.repr(tx.payload)} is {reprlib.repr(result)} in a group, "
                f"but {reprlib.repr(expected)} alone"
            )
    if single.checksum() != grouped.checksum():
        raise Evidence(f"the rows differ after {len(txs)} transactions in groups, and after the same ones alone")
