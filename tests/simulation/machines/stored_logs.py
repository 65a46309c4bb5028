"""The logs that earlier releases have stored, on which simulated clusters start after an upgrade.

The option ``upgraded`` is the log's feature level. Above level 1, the log has transactions, a request ID and a lease,
encoded exactly as the release wrote them. It has no snapshot.

Nodes take no transaction until all members are linked and the level has risen. The option ``upgrade_fault`` prolongs
that wait: one member starts late, starts late with an empty disk, or stays down until it is removed.
"""

from collections.abc import Collection, Sequence
from typing import Any

from msgspec import UNSET

from txvbcast.config import MemberConfig
from txvbcast.core.base import epochs
from txvbcast.core.base.hash_chain import Chain
from txvbcast.errors import Committed
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.store.memory import Disk
from txvbcast.wire import messages as m
from txvbcast.wire.kv_operations import GrantLease, PutOp, encode_command

#: The feature levels at which releases have written logs, apart from the current one.
STORED_LEVELS = (1, 7, 10, 11, 12, 13, 14, 15)
#: The level of a log that 0.13.0 has bootstrapped during an upgrade. The rows of the other members have the next one.
MIXED_LEVEL = 17
EPOCH = epochs.pair(1, 1)
LEASE, LEASE_TTL_S = 1 << 36, 3
#: The mode, the resource manager, the request ID and the payload of each transaction in a log above level 1.
TRANSACTIONS = (
    (m.Mode.BROADCAST, "kv", None, encode_command(GrantLease(LEASE, LEASE_TTL_S))),
    (m.Mode.BROADCAST, "kv", None, encode_command(PutOp(b"leased", b"stored", LEASE))),
    (m.Mode.THREE_PHASE, "recorder", None, b"k0=stored 3pc"),
    (m.Mode.TWO_PHASE, "recorder", "stored", b"k1=stored 2pc"),
    (m.Mode.BROADCAST, "recorder", None, b"k0=stored"),
)


def stored_log(level: int, members: Sequence[MemberConfig], witnesses: Collection[int]) -> list[m.Entry]:
    """Return the log of a cluster that a release of feature level ``level`` has bootstrapped under node 1."""
    if level == 1:
        return [m.Entry(1, EPOCH, standing=m.StandingEntry(1, m.Standing.NORMAL, True, 1, 0, source="master"))]
    log, chain, is_first_release = list[m.Entry](), Chain(), level == 7

    def append(**contents: Any) -> None:
        log.append(m.Entry(len(log) + 1, EPOCH, parent=chain.last or UNSET, **contents))
        chain.add(log[-1])

    def row(member: MemberConfig) -> m.MemberRow:
        node_id, peer = member.id, str(member.peer)
        role = m.Role.WITNESS if node_id in witnesses else m.Role.MEMBER
        is_upgraded = level == MIXED_LEVEL and node_id != 1
        state = node_id, f"{m.NEW_DISK}{node_id}", True, m.Standing.NORMAL, 1, 0, level + is_upgraded
        return m.MemberRow(*state, member.name, peer, role, UNSET if is_first_release else m.Addresses(peer))

    present = "every member is there" if is_first_release else "all members are present"
    stored = "every member has stored the log" if is_first_release else "all members have stored the log"
    append(members=m.MembersEntry(tuple(map(row, members)), True, present, starts_chain=not is_first_release or UNSET))
    append(members=m.MembersEntry((), reason=stored))
    for number, (mode, rm, request_id, payload) in enumerate(TRANSACTIONS, 1):
        flight_id, label = m.FlightId(1, 1, number, nonce=int(level >= 13)), m.Label(1, rm, request_id)
        append(flight=m.Flight(flight_id, mode, 1, number, (payload,), seen=len(log), labels=(label,)))
    return log


def disk_with(node_id: int, log: Sequence[m.Entry]) -> Disk:
    """Return a node's initial disk. As after a real stop, it does not record that the last entry is committed."""
    disk_id = f"disk-{node_id}" if log[0].standing else f"{m.NEW_DISK}{node_id}"
    return Disk(disk_id, incarnation=1, promised_epoch=EPOCH, log_epoch=EPOCH, committed=len(log) - 1, entries=[*log])


def outcomes_of(log: Sequence[m.Entry]) -> list[Outcome]:
    """Return the responses that the recorder's clients received before the upgrade, so that the checks cover them."""
    return [
        Outcome(flight.items[0], 1, -1.0, flight.mode, flight.labels[0].session, Committed(entry.seq, 0, b""), -1.0)
        for entry in log
        if (flight := entry.flight) and flight.labels[0].rm == "recorder"
    ]
