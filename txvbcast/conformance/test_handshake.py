"""Cases for ``handshake.md``: links, Hello, incarnations and disk IDs."""

from typing import Any

import msgspec
from msgspec.structs import replace

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.gap_steps import recover
from txvbcast.conformance.inbox import QUIET_S
from txvbcast.conformance.link_steps import expect_rejected, link_with
from txvbcast.conformance.log import next_epoch
from txvbcast.conformance.member import Member
from txvbcast.conformance.setting import CLUSTER_NAME
from txvbcast.conformance.steps import expect_commit, expect_no_commit, switch_off
from txvbcast.wire import messages as m
from txvbcast.wire.hello import members_digest

#: Changes that make a Hello come from another cluster or wire version.
_FOREIGN: tuple[dict[str, Any], ...] = (
    {"cluster_id": "another"},
    {"cluster_name": "another"},
    {"version_min": 200, "version_max": 201},
)


def _other_member_lists(member: Member) -> list[dict[str, Any]]:
    """Return changes that give a Hello a wrong digest, or a member list that differs in one ID, name or address."""
    *lines, last = member.hello().members
    others = (replace(last, id=9), replace(last, name="another"), replace(last, peer=lines[0].peer))
    return [{"members_digest": "0" * 64}, *({"members": (*lines, other)} for other in others)]


def _summary(member: Member, **changes: Any) -> m.LogSummary:
    """Return the summary of a member's log, with the given fields replaced."""
    summary = member.hello().log
    assert isinstance(summary, m.LogSummary)
    return replace(summary, **changes)


class DiallingTests(ConformanceCase):
    @checks("LINK-1", "LINK-3", "LINK-5")
    def test_node_dials_lower_members_and_responds_to_their_hello_with_its_own(self) -> None:
        cluster = self.start_node()
        lines = tuple(map(cluster.line, (1, 2, 3)))

        for member in cluster.members.values():
            hello = member.accept(member.hello(), delay_s=QUIET_S).expect(msgspec.Struct)

            assert isinstance(hello, m.Hello), f"the first message is {type(hello).__name__}, not Hello"
            self.assertEqual((hello.cluster_id, hello.cluster_name, hello.node_id), (cluster.id, CLUSTER_NAME, 3))
            self.assertTrue(hello.version_min <= 1 <= hello.version_max, "the version range must include 1")
            self.assertEqual(sorted(hello.members, key=lambda line: line.id), list(lines))
            self.assertEqual(hello.members_digest, members_digest(lines))

    @checks("LINK-20")
    def test_hello_states_the_level_and_summarizes_the_log(self) -> None:
        cluster = self.start_node()
        empty = link_with(cluster[1])
        self.assertGreaterEqual(empty.level, m.LEVEL_MIN)
        self.assertEqual(empty.log, m.LogSummary(0, (), (1, 2, 3), (), has_quorum=False, restored=False))

        cluster.connect()
        cluster.bootstrap()
        master = cluster.master
        master.auto.commits = False
        master.order()
        master.wait_stored()

        summary = link_with(cluster[2]).log
        assert summary, "the Hello has no log"
        self.assertEqual((summary.committed, summary.members), (master.log.committed, (1, 2, 3)))
        self.assertEqual(sorted(summary.points), list(master.log.chain_points()))

    @checks("LINK-21")
    def test_node_with_an_empty_log_rejects_a_peer_below_level_18(self) -> None:
        member = self.start_node()[1]

        expect_rejected(member.handshake(level=m.LEVEL_MIN - 1))

        link_with(member)

    @checks("LINK-1")
    def test_node_dials_again_after_a_loss_a_rejection_and_a_failed_attempt(self) -> None:
        cluster = self.start_node()
        member = cluster[1]
        link_with(member)

        link_with(member)
        member.send(m.HelloRefused("not now", node_id=member.id))
        link_with(member)
        member.crash()
        cluster.run_for(0.5)
        member.connect()

    @checks("LINK-7", "LINK-8")
    def test_dialling_node_rejects_another_cluster_version_member_or_member_list(self) -> None:
        cluster = self.start_node()
        attempts = {1: [*_FOREIGN, {"node_id": 2}], 2: _other_member_lists(cluster[2])}

        for member_id, all_changes in attempts.items():
            for changes in all_changes:
                connection = cluster[member_id].handshake(**changes)
                connection.expect_none(m.Hello, quiet_s=0)
                self.assertEqual(expect_rejected(connection).node_id, cluster.node_id)

    @checks("LINK-11", "LINK-12")
    def test_peer_with_other_heartbeat_settings_and_a_higher_level_is_linked_and_answered(self) -> None:
        member = self.start_node()[1]

        link_with(member, heartbeat_interval_ms=7000, heartbeat_timeout_ms=90_000, level=m.LEVEL + 1)

        member.send(m.StillThere(answer=False))
        member.expect(m.StillThere, answer=True)
        member.expect_none(m.HelloRefused)

    @checks("LINK-14")
    def test_node_without_other_links_exits_when_it_is_told_of_a_duplicate(self) -> None:
        cluster = self.start_node()
        link_with(cluster[1])

        cluster[1].send(m.HelloRefused("another process has this ID", rival_ms=1, node_id=1))

        cluster.node.expect_exit()


class AcceptingTests(ConformanceCase):
    @checks("LINK-2", "LINK-9", "LINK-13")
    def test_node_greets_first_and_accepts_only_members_with_a_higher_id(self) -> None:
        member = self.start_node(node_id=2)[3]
        member.dial().expect(m.Hello, node_id=2)

        for node_id in (1, 2, 4):
            expect_rejected(member.handshake(node_id=node_id))
        for changes in (*_FOREIGN, *_other_member_lists(member)):
            expect_rejected(member.handshake(**changes))

        link_with(member)
        newer = member.handshake()
        member.expect_closed()
        member.use_link(newer, newer.expect(m.Hello))
        member.sync()

    @checks("LINK-9")
    def test_non_member_that_names_the_members_is_rejected_unless_its_log_is_newer(self) -> None:
        cluster = self.start_node(node_id=2)
        lines = tuple(map(cluster.line, (1, 2, 3, 4)))

        expect_rejected(cluster[3].handshake(node_id=4, members=lines, names_members=True))

    @checks("LINK-10")
    def test_peer_below_the_feature_level_of_the_cluster_is_rejected(self) -> None:
        cluster = self.start_follower(node_id=2, size=4)

        for member in (cluster[4], cluster.master):
            member.disconnect()
            expect_rejected(member.handshake(level=member.log.table.level - 1))
            link_with(member)


class DiskTests(ConformanceCase):
    @checks("LINK-6")
    def test_hello_reports_the_promise_and_the_log_also_after_a_crash(self) -> None:
        cluster = self.start_follower()
        first, master, candidate = cluster.hello, cluster.master, cluster[2]
        seq = master.replicate().seq
        epoch = candidate.expect(m.Grant, epoch=candidate.claim()).epoch

        running = link_with(candidate)
        cluster.restart()
        restarted = link_with(candidate)

        for hello in (running, restarted):
            self.assertEqual((hello.promised, hello.log_epoch, hello.stored), (epoch, master.epoch, seq))
            self.assertEqual(hello.disk_id, first.disk_id)
        self.assertGreater(restarted.incarnation, first.incarnation)
        self.assertNotIn(restarted.start, (0, first.start))

    @checks("LINK-6", "LINK-15")
    def test_incarnation_is_durable_before_hello_and_an_empty_directory_gets_a_new_disk_id(self) -> None:
        cluster = self.start_node()
        first = link_with(cluster[1])

        cluster.restart()
        self.assertGreater(link_with(cluster[1]).incarnation, first.incarnation)
        cluster.wipe()
        wiped = link_with(cluster[1])

        for hello in (first, wiped):
            self.assertRegex(hello.disk_id, r"\Anew-(?!(none|restored)\Z)[A-Za-z0-9-]+\Z")
        self.assertNotEqual(wiped.disk_id, first.disk_id)

    @checks("LINK-16")
    def test_disk_that_has_lost_data_is_doubted_and_not_counted(self) -> None:
        cluster = self.start_master()
        copied, honest = cluster.followers
        link_with(honest)
        honest.auto.stored = False

        link_with(copied, start=copied.hello().start + 1)
        copied.expect(m.Doubt, disk_id=copied.disk_id)
        seq = honest.expect(m.Order, flight=honest.propose().id).seq
        copied.acknowledge(seq)
        copied.sync()
        expect_no_commit(honest, seq)
        honest.auto.stored = True
        expect_commit(honest, seq)

        honest.expect_none(m.Doubt, quiet_s=0)
        link_with(honest, stored=1)
        honest.expect(m.Doubt, disk_id=honest.disk_id)

    @checks("LINK-17")
    def test_doubted_node_durably_takes_a_new_disk_id_and_keeps_its_log(self) -> None:
        cluster = self.start_follower()
        master, other, old = cluster.master, cluster[2], cluster.hello.disk_id
        master.send(m.Doubt("new-another", "this is not the node's disk"))
        master.replicate()
        self.assertEqual(link_with(other).disk_id, old)
        switch_off(cluster, "links")

        master.send(m.Doubt(old, "the disk has lost data"))
        master.expect_closed()
        other.expect_closed()
        running = link_with(other)
        other.send(m.Doubt(old, "a repetition"))
        other.sync()
        cluster.restart()
        restarted = link_with(other)

        self.assertNotEqual(running.disk_id, old)
        self.assertRegex(running.disk_id, r"\Anew-")
        for hello in (running, restarted):
            self.assertEqual((hello.disk_id, hello.was), (running.disk_id, old))
            self.assertEqual((hello.promised, hello.log_epoch, hello.stored), (master.epoch, master.epoch, 3))


class DivergenceTests(ConformanceCase):
    @checks("LINK-18", "REPL-24")
    def test_entry_at_a_skipped_seq_conflicts_only_if_it_is_committed(self) -> None:
        cluster = self.start_follower(node_id=2)
        member, old = cluster[3], cluster.master.log.copy()
        discarded = old.append(cluster.master.flight())
        recover(cluster, cluster.master)
        member.log, member.promised = old, cluster.master.epoch

        link_with(member, log=_summary(member, has_quorum=False))

        member.disconnect()
        old.committed = discarded.seq
        changes = {"start": 2, "incarnation": 2, "log": _summary(member, has_quorum=False)}
        self.assertIsInstance(expect_rejected(member.handshake(**changes)).diverged, m.Hello)

    @checks("LINK-18", "LINK-19")
    def test_conflicting_logs_are_rejected_and_the_node_stops_if_its_disk_was_given_up(self) -> None:
        cluster = self.start_follower(node_id=2)
        member, disk_id = cluster[3], cluster.hello.disk_id
        member.disconnect()
        last, later = member.log.chain_points()[-1], next_epoch(member.epoch, member.id)

        def summary(**changes: Any) -> m.LogSummary:
            return _summary(member, has_quorum=False, **changes)

        conflicts: list[dict[str, Any]] = [
            {"log": summary(points=(replace(last, epoch=later),))},
            {"log": summary(points=(replace(last, hash=last.hash ^ 1),), committed=0)},
            {"log": summary(points=(), committed=0), "promised": later, "log_epoch": later, "stored": 1},
            {"log": summary(given_up=(disk_id,), members=(1, 3))},
            {"log": summary(points=(), restored=True), "disk_id": "new-another"},
        ]
        for number, changes in enumerate(conflicts, 2):  # each is another process, since a node remembers conflicts
            diverged = expect_rejected(member.handshake(start=number, incarnation=number, **changes)).diverged
            assert isinstance(diverged, m.Hello), f"HelloRefused lacks diverged for {changes}"
            self.assertEqual((diverged.node_id, diverged.disk_id), (2, disk_id))
        cluster.master.replicate()

        cluster.node.allow_exit()
        member.handshake(start=9, incarnation=9, log=summary(given_up=(disk_id,)))
        cluster.node.expect_exit()
