"""Steps that the cases about the log, absences and changes of master have in common."""

from collections.abc import Sequence
from typing import Any, Final

from txvbcast.conformance.adapter import Go
from txvbcast.conformance.cluster import Cluster
from txvbcast.conformance.inbox import AtLeast, Inbox
from txvbcast.conformance.loop import Violation
from txvbcast.conformance.member import Member
from txvbcast.conformance.transcript import describe
from txvbcast.wire.messages import (
    Committed,
    Entries,
    Entry,
    Fetch,
    Heartbeat,
    HeartbeatReply,
    Order,
    Probe,
    ProbeReply,
    Standing,
    Stored,
)

#: The heartbeat timeout in the cases that wait for it. A node does not take a stall of one second for a pause.
SHORT_TIMEOUT_S: Final = 2.5
SHORT_TIMEOUT: Final = {"heartbeat.timeout": f"{SHORT_TIMEOUT_S * 1000:.0f}ms"}
#: How much earlier than its nominal time a timer of the node may expire.
TOLERANCE_S: Final = 0.1


def switch_off(cluster: Cluster, *behaviours: str) -> None:
    """Switch off the named ``auto`` behaviours of all simulated members."""
    for member in cluster.members.values():
        for behaviour in behaviours:
            setattr(member.auto, behaviour, False)


def expect_not_before(inbox: Inbox, since_s: float, delay_s: float) -> None:
    """Check that the message that ``inbox`` returned last arrived at least ``delay_s`` after the time ``since_s``."""
    elapsed_s = inbox.last.at_s - since_s
    if elapsed_s < delay_s - TOLERANCE_S:
        message = describe(inbox.last.message)
        raise Violation(f"expected a delay of at least {delay_s:g} s, but received {message} after {elapsed_s:.2f} s")


def relink(member: Member) -> None:
    """Close a member's link, empty its inbox, and wait for a new link."""
    member.disconnect()
    member.clear()
    member.connect()


# --- with the node as a follower ---------------------------------------------------------


def next_reply(master: Member) -> HeartbeatReply:
    """Send a heartbeat, and return the node's reply to it or to a later one."""
    heartbeat = master.heartbeat()
    master.send_datagram(heartbeat)
    return master.expect(HeartbeatReply, epoch=heartbeat.epoch, beat=AtLeast(heartbeat.beat))


def fall_silent(master: Member) -> None:
    """Silence a master, and wait until the node has received its last heartbeat."""
    master.silence()
    next_reply(master)
    master.sync()


def leave_without_handover(master: Member) -> None:
    """Let a master announce an absence and fall silent, so that the node loses it without waiting for a timeout."""
    fall_silent(master)
    master.announce(expected_ms=600_000)
    master.sync()


def begin_absence(cluster: Cluster) -> None:
    """Begin a VM change on the node, and wait until the master has confirmed the absence."""
    cluster.adapter.begin(expected_s=600)
    cluster.adapter.expect(Go, confirmed=True)


def expect_unacknowledged(master: Member, seq: int) -> None:
    """Check that the node acknowledges neither ``seq`` nor a later entry in the epoch of ``master``."""
    master.expect_none(Stored, epoch=master.epoch, seq=AtLeast(seq))
    master.expect_none(HeartbeatReply, quiet_s=0, log_epoch=master.epoch, stored=AtLeast(seq))


def expect_fetch(cluster: Cluster, **conditions: Any) -> tuple[Member, Fetch]:
    """Wait for a matching Fetch at any member, since the node chooses its source. Return the member and the Fetch."""

    def find() -> Member | None:
        return next((member for member in cluster.members.values() if member.received(Fetch, **conditions)), None)

    source = cluster.wait_until(f"a Fetch with {conditions} at any member", find)
    return source, source.expect(Fetch, **conditions)


def serve_fetches(cluster: Cluster) -> None:
    """Respond to the latest Fetch in each member's inbox, and to all further ones."""
    for member in cluster.members.values():
        member.auto.fetches = True
        for fetch in member.received(Fetch)[-1:]:
            member.send(member.entries(fetch))


def expect_log(member: Member, expected: Sequence[Entry]) -> None:
    """Fetch consecutive entries from the node in the epoch of ``member``, and check that they equal ``expected``."""
    epoch, remaining = member.epoch, list(expected)
    while remaining:
        first = remaining[0].seq
        member.send(Fetch(epoch, epoch, first, remaining[-1].seq))
        entries = member.expect(Entries, epoch=epoch, log_epoch=epoch).entries
        if not entries or list(entries) != remaining[: len(entries)]:
            raise Violation(f"expected the entries {describe(tuple(remaining))}, but received {describe(entries)}")
        del remaining[: len(entries)]


def ask_lost(member: Member, nonce: int) -> bool:
    """Send a Probe, and return whether the node has lost its master. Each call needs a new ``nonce``."""
    member.send(Probe(member.promised, nonce))
    return member.expect(ProbeReply, nonce=nonce).lost


# --- with the node as the master ---------------------------------------------------------


def expect_standing(observer: Member, node_id: int, standing: Standing, **fields: Any) -> Order:
    """Wait for the Order of a standing entry about ``node_id`` that also has the given ``fields``."""
    conditions = {f"standing__{name}": value for name, value in fields.items()}
    return observer.expect(Order, standing__node_id=node_id, standing__standing=standing, **conditions)


def expect_commit(observer: Member, seq: int) -> None:
    """Wait until the node reports that ``seq`` is committed."""
    observer.expect((Committed, Heartbeat, Order), committed=AtLeast(seq))


def expect_no_commit(observer: Member, seq: int) -> None:
    """Check that the node does not report ``seq`` as committed."""
    observer.expect_none((Committed, Heartbeat, Order), committed=AtLeast(seq))


def leave_behind(member: Member, other: Member) -> None:
    """Stop the acknowledgements of ``member``, and have an entry of ``other`` ordered a few heartbeats ago.

    The master then cannot consider ``member`` caught up until it acknowledges again.
    """
    member.auto.stored = False
    seq = other.expect(Order, flight=other.propose().id).seq
    beat = other.expect(Heartbeat, ordered=AtLeast(seq)).beat
    other.expect(Heartbeat, beat=AtLeast(beat + 3))
