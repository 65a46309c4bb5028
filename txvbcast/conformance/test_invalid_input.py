"""Cases for ``invalid-input.md``: the reaction to malformed or stale input."""

import itertools
from collections.abc import Iterable

from msgspec import UNSET
from msgspec.structs import replace

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.cluster import Cluster
from txvbcast.conformance.gap_steps import miss_recovery, recovery_entry
from txvbcast.conformance.link_steps import link_with
from txvbcast.conformance.log import next_epoch
from txvbcast.conformance.member import Member
from txvbcast.conformance.raw import raw_body, raw_frame
from txvbcast.conformance.steps import (
    expect_commit,
    expect_fetch,
    expect_log,
    expect_no_commit,
    expect_unacknowledged,
    fall_silent,
    serve_fetches,
    switch_off,
)
from txvbcast.wire import messages as m
from txvbcast.wire.client_messages import Ping
from txvbcast.wire.kv import put_payload


def _with_fields(message: m.Message, /, **changes: object) -> bytes:
    """Return the frame of ``message`` with fields added, replaced or omitted."""
    return raw_frame(message, body=raw_body(message, **changes))


def _expect_each_to_close_a_link(cluster: Cluster, inputs: Iterable[bytes]) -> None:
    """Check that each input closes only its own link, that the node responds to no Probe in it, and dials again."""
    turns = itertools.cycle(cluster.members.values())  # taking turns keeps the node's reconnect delays short
    for data, member in zip(inputs, turns, strict=False):
        others = [each.link for each in cluster.members.values() if each is not member]
        member.send(data)
        member.expect_closed()
        member.connect()
        member.sync()
        member.expect_none(m.ProbeReply, quiet_s=0)
        assert all(link and not link.is_closed for link in others), "the node has closed another link too"


def _master_messages(master: Member) -> list[m.Message]:
    """Leave one entry uncommitted and silence ``master``. Return messages that would commit it and add another."""
    master.auto.commits = False
    seq = master.order().seq
    master.expect(m.Stored, seq=seq)
    fall_silent(master)
    master.clear()
    order, start = master.append(), master.start()
    heartbeat = master.heartbeat(committed=seq, chain=master.log.hash_at(seq) or UNSET, urgent=True)
    return [start, order, m.Committed(master.epoch, seq, 2), heartbeat, m.QuorumCheck(master.epoch, 1)]


class MalformedInputTests(ConformanceCase):
    @checks("INPUT-3", "INPUT-4")
    def test_connection_that_does_not_begin_with_exactly_one_hello_is_closed(self) -> None:
        cluster = self.start_node()
        member = cluster[1]

        for opening in (m.Probe(0, 1), m.StartTls(member.id)):
            connection = member.accept()
            connection.send(opening, member.hello())
            connection.expect_closed()
            connection.expect_none((m.Hello, m.ProbeReply), quiet_s=0)

        link_with(member)
        member.send(member.hello())
        member.expect_closed()
        link_with(member)

    @checks("INPUT-1", "INPUT-4")
    def test_malformed_frame_closes_its_link_and_nothing_else(self) -> None:
        cluster = self.start_follower(size=5)
        probe = m.Probe(cluster.master.epoch, 1)
        valid, body = raw_frame(probe), raw_body(probe)
        malformed = (
            raw_frame(probe, checksum=int.from_bytes(valid[8:12], "big") ^ 1),
            *(raw_frame(probe, version=version) for version in (0, 2)),
            *(raw_frame(probe, flags=flags) for flags in (1, 0x8000)),
            raw_frame(probe, type_number=255),
            raw_frame(Ping(1)),
            *(raw_frame(probe, body=other) for other in (b"\x90", body[:-1], body + b"\x80")),
            _with_fields(probe, nonce=UNSET),
        )
        headers = (raw_frame(probe, body=b"", length=length) for length in (0, (32 << 20) + 1))

        _expect_each_to_close_a_link(cluster, [*(frame + valid for frame in malformed), *headers])

        master = cluster.master
        switch_off(cluster, "fetches")  # the entry can only come from the frame before the malformed one
        master.send(master.append(), malformed[0])
        master.expect_closed()
        master.wait_stored()

    @checks("INPUT-2")
    def test_field_with_an_invalid_value_closes_the_link(self) -> None:
        cluster = self.start_follower(size=5)
        master = cluster.master
        epoch, flight, standing = master.epoch, master.flight(), master.standing_entry(2, m.Standing.FAILED)
        probe, order = m.Probe(epoch, 1), m.Order(epoch, 3, 2, 2, standing=standing)
        entries, empty = m.Entries(epoch, epoch, ()), {"seq": 3, "epoch": epoch}

        _expect_each_to_close_a_link(
            cluster,
            [
                *(_with_fields(probe, nonce=nonce) for nonce in ("1", 1.0, True, None, -1, 1 << 63)),
                _with_fields(m.Doubt("new-another", ""), disk_id=b"new-another"),
                _with_fields(m.Claim(epoch, m.ClaimWhy.SILENCE, 0), why="another"),
                _with_fields(order, standing=None),
                _with_fields(order, proposal=flight),
                _with_fields(entries, entries=[empty]),
                _with_fields(entries, entries=[{**empty, "flight": flight, "standing": standing}]),
            ],
        )

    @checks("INPUT-11", "INPUT-4")
    def test_misplaced_gap_closes_the_link(self) -> None:
        cluster = self.start_follower(size=5)
        master = cluster.master
        epoch, later, founding = master.epoch, next_epoch(master.epoch, master.id), recovery_entry(cluster, master, 7)
        entry = {"seq": 10, "epoch": epoch}
        order, entries = m.Order(epoch, 10, 2, 2, members=m.MembersEntry(())), m.Entries(epoch, epoch, ())
        start = m.Start(later, 0, (*master.log.runs, m.Run(3, later)), 10)

        def skipping(first: int, last: int) -> m.MembersEntry:
            return replace(founding, gap=m.Gap(first, last))

        _expect_each_to_close_a_link(
            cluster,
            [
                *(_with_fields(order, seq=seq, members=founding) for seq in (3, 10)),
                *(
                    _with_fields(entries, entries=[{**entry, "members": skipping(*gap)}])
                    for gap in ((3, 8), (3, 10), (10, 9), (0, 9))
                ),
                *(_with_fields(start, founding=skipping(*gap)) for gap in ((2, 9), (4, 9), (3, 2), (3, 10))),
                _with_fields(start, founding=founding, runs=()),
                _with_fields(start, founding=founding, runs=(m.Run(3, epoch),)),
            ],
        )

        master.replicate()
        expect_log(master, master.log.entries)


class StaleMessageTests(ConformanceCase):
    @checks("INPUT-5")
    def test_messages_of_a_deposed_master_have_no_effect(self) -> None:
        cluster = self.start_follower()
        deposed, candidate = cluster.master, cluster[2]
        messages = _master_messages(deposed)
        epoch = candidate.expect(m.Grant, epoch=candidate.claim()).epoch

        deposed.send(*messages)
        deposed.sync()

        deposed.expect_none((m.Stored, m.QuorumCheckReply))
        deposed.expect_none(m.HeartbeatReply, quiet_s=0, beat=deposed.beat)
        candidate.send(m.Claim(epoch, m.ClaimWhy.HANDOVER, deposed.epoch))
        grant = candidate.expect(m.Grant, epoch=epoch)
        self.assertEqual((grant.stored, grant.committed), (3, 2))

    @checks("INPUT-6")
    def test_master_messages_from_another_member_are_ignored(self) -> None:
        cluster = self.start_follower()
        master, other = cluster.master, cluster[2]
        later = replace(master.start(), epoch=next_epoch(master.epoch, master.id))

        other.send(*_master_messages(master), later)
        other.sync()

        for member in (other, master):
            member.expect_none((m.Stored, m.QuorumCheckReply, m.WantStart, m.Fetch))
            member.expect_none(m.HeartbeatReply, quiet_s=0, beat=master.beat)
        grant = other.expect(m.Grant, epoch=other.claim())
        self.assertEqual((grant.log_epoch, grant.stored, grant.committed), (master.epoch, 3, 2))

    @checks("INPUT-7")
    def test_entries_of_another_fetch_or_after_a_missing_one_are_not_appended(self) -> None:
        cluster = self.start_follower()
        master = cluster.master
        switch_off(cluster, "fetches")
        master.append()
        master.order()
        source, fetch = expect_fetch(cluster, first=3)
        entries, later = m.Entries(master.epoch, master.epoch, tuple(master.log.entries[2:])), master.epoch + (1 << 16)

        source.send(replace(entries, epoch=later), replace(entries, log_epoch=later))
        source.send(replace(entries, entries=entries.entries[1:]))
        source.sync()
        expect_unacknowledged(master, 3)

        source.send(source.entries(fetch))
        serve_fetches(cluster)
        master.wait_stored()
        expect_log(master, entries.entries)

    @checks("INPUT-7", "REPL-24")
    def test_entry_whose_gap_does_not_begin_at_the_end_of_the_log_is_not_appended(self) -> None:
        cluster = self.start_follower()
        new = cluster[2]
        switch_off(cluster, "fetches")
        entry = miss_recovery(cluster, new)
        assert entry.members
        new.lead(new.epoch)
        source, fetch = expect_fetch(cluster, first=3)

        for gap in (m.Gap(2, entry.seq - 1), m.Gap(4, entry.seq - 1), UNSET):
            other = replace(entry, members=replace(entry.members, gap=gap))
            source.send(m.Entries(fetch.epoch, fetch.log_epoch, (other,)))
        source.sync()
        expect_unacknowledged(new, 3)

        source.send(source.entries(fetch))
        serve_fetches(cluster)
        new.wait_stored()
        expect_log(new, new.log.entries)

    @checks("INPUT-8")
    def test_master_counts_no_stale_or_impossible_response(self) -> None:
        cluster = self.start_master()
        member, epoch = cluster[2], cluster[2].epoch
        other_epochs = (member.log.entries[0].epoch, next_epoch(epoch, cluster.node_id))
        switch_off(cluster, "stored", "reads")
        seq = member.expect(m.Order, flight=member.propose().id).seq
        reply = member.heartbeat_reply(member.expect(m.Heartbeat, ordered=seq), stored=seq)

        for other in other_epochs:
            member.send(m.Stored(other, seq, member.disk_id), replace(reply, epoch=other, log_epoch=other))
        member.send(m.Stored(epoch, seq + 1, member.disk_id), replace(reply, stored=seq + 1))
        member.sync()
        expect_no_commit(member, seq)
        member.send(reply)
        expect_commit(member, seq)

        member.send(m.Read(1))
        nonce = member.expect(m.QuorumCheck).nonce
        member.send(*(m.QuorumCheckReply(other, nonce, member.disk_id) for other in other_epochs))
        member.send(m.QuorumCheckReply(epoch, nonce ^ (1 << 40), member.disk_id))
        member.sync()
        member.expect_none(m.ReadAt)
        member.auto.reads = True
        for current in (nonce, *(check.nonce for check in member.received(m.QuorumCheck))):
            member.send(m.QuorumCheckReply(epoch, current, member.disk_id))
        member.expect(m.ReadAt, nonce=1)

    @checks("INPUT-8")
    def test_candidate_counts_no_grant_for_another_epoch(self) -> None:
        cluster = self.start_follower(size=5, node_id=1)
        switch_off(cluster, "elections")
        epoch = cluster.master.hand_over()
        cluster[3].expect(m.Claim, epoch=epoch)

        for member, other in ((cluster[3], cluster[3].epoch), (cluster[4], next_epoch(epoch, 1))):
            member.send(replace(member.grant(epoch), epoch=other))
            member.sync()
        cluster[3].expect_none(m.Start)

        cluster[5].send(cluster[5].grant(epoch))
        cluster[3].expect(m.Start, epoch=epoch)

    @checks("INPUT-9")
    def test_flight_from_another_member_and_invalid_decisions_are_ignored(self) -> None:
        origin, other = self.start_master().followers
        other.send(m.Propose(origin.flight()))
        flight = origin.propose(put_payload("a", b""), put_payload("b", b""), mode=m.Mode.TWO_PHASE)
        origin.expect(m.Vote, flight=flight.id)

        other.send(m.Decide(flight.id))
        origin.send(*(m.Decide(flight.id, accepted) for accepted in ((), (1, 0), (0, 0), (0, 2))))
        other.sync()
        origin.sync()
        origin.expect_none(m.Order)

        origin.send(m.Decide(flight.id, (1,)))
        origin.expect(m.Order, seq=3, flight=flight.id, accepted=(1,))

    @checks("INPUT-10")
    def test_useless_messages_leave_the_link_open(self) -> None:
        cluster = self.start_follower()
        switch_off(cluster, "links")
        epoch, unknown = cluster.master.epoch, m.FlightId(cluster.node_id, 1, 99)

        for member in cluster.members.values():
            own = member.flight().id
            member.send(
                *(m.Vote(unknown), m.Decide(own), m.Withdraw(own, 0), m.AskFlight(unknown)),
                *(m.Stored(epoch, 2, member.disk_id), m.Read(1), m.WantStart(epoch), m.Suspect(1, own)),
                *(m.ReadAt(99, 2), m.QuorumCheckReply(epoch, 99, member.disk_id), m.ProbeReply(epoch, 99, True)),
                *(member.grant(epoch), m.Refuse(epoch, epoch, ""), m.Entries(epoch, epoch, ())),
                *(m.FetchRefused(epoch, epoch, ""), m.SnapshotChunk(epoch, epoch, "name", 2, epoch, 1, 0, b"x")),
                *(m.ForwardRefused(unknown), m.Confirmed(1, 99), m.Unsafe(1, 99, ""), m.MoveRefused(1, "")),
                m.ChangeRefused(m.ChangeMember(m.MemberChange.REMOVE, 9), ""),
                m.StillThere(answer=True),
            )
            member.sync()

        cluster.master.replicate()
        cluster.wait_normal()
        self.assertTrue(all(member.is_linked for member in cluster.members.values()), "the links must stay open")
