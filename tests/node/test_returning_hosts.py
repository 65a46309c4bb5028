"""Tests of the IDs and names that hosts get in a restored cluster."""

import msgspec
from msgspec import UNSET
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.core.base.compacted_prefix import CompactedPrefix
from txvbcast.core.base.former_members import FormerMember
from txvbcast.core.base.membership_table import NO_DISK, Member, MembershipTable, initial, with_members
from txvbcast.node.formats.backup_format import BackupHeader
from txvbcast.node.formats.restored_log import RestoredLog
from txvbcast.node.returning_hosts import former_id, id_for, name_for, reserved
from txvbcast.wire.limits import NODE_ID_MAX
from txvbcast.wire.messages import LEVEL, MemberLine, MemberRow, MembersEntry, Run, Standing

FORMER = (MemberLine(1, "node1", "a:1"), MemberLine(2, "node2", "b:1"), MemberLine(3, "gamma", "b:2"))


def added(table: MembershipTable, node_id: int, name: str, peer: str, disk_id: str = "disk") -> MembershipTable:
    row = MemberRow(node_id, disk_id, True, Standing.NORMAL, 0, 0, LEVEL, name, peer)
    return with_members(table, 2, MembersEntry((row,)))


def removed(table: MembershipTable, node_id: int) -> MembershipTable:
    return with_members(table, 3, MembersEntry((), removed=(node_id,)))


def restored(node_id: int, name: str, peer: str, former: tuple[MemberLine, ...] = FORMER) -> MembershipTable:
    """Return the table of a restored cluster with one member."""
    return added(with_members(initial([node_id]), 1, MembersEntry((), former=former)), node_id, name, peer)


def joining(table: MembershipTable, peer: str, invited_id: int) -> tuple[int, str]:
    node_id = id_for(table, peer, invited_id, invited_id)
    return node_id, name_for(table, peer, node_id)


class JoinTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.table = restored(2, "node2", "b:1")

    def test_host_and_port_select_the_former_member(self) -> None:
        found = [joining(self.table, peer, 7) for peer in ("a:1", "b:2", "b:3", "c:1")]
        self.assertEqual(found, [(7, "node1"), (7, "gamma"), (7, "node7"), (7, "node7")])

    def test_spelling_of_an_address_does_not_matter(self) -> None:
        self.assertEqual(joining(self.table, "A:1", 7), (7, "node1"))
        self.assertTrue(FormerMember(1, "a", "[2001:db8::1]:1").is_at("[2001:DB8:0::01]:1"))

    def test_name_is_given_back_only_once(self) -> None:
        for node_id in (3, 7):
            table = removed(added(self.table, node_id, "gamma", "b:2"), node_id)
            self.assertEqual(joining(table, "b:2", 8), (8, "node8"))

    def test_cancelled_join_uses_up_the_id_but_not_the_name(self) -> None:
        table = removed(added(self.table, 3, "gamma", "b:2", NO_DISK), 3)
        self.assertEqual(joining(table, "b:2", 8), (8, "gamma"))

    def test_name_that_a_member_has_taken_stays_with_that_member(self) -> None:
        table = added(self.table, 7, "gamma", "c:1")
        self.assertEqual(joining(table, "b:2", 8), (8, "node8"))

    def test_configured_name_at_a_former_address_uses_up_the_former_name(self) -> None:
        table = removed(added(self.table, 7, "mine", "b:2"), 7)
        self.assertEqual(joining(table, "b:2", 8), (8, "node8"))

    def test_returning_host_gets_no_id_that_an_old_certificate_names(self) -> None:
        for table in self.table, restored(1, "node1", "x:1"):
            self.assertEqual(joining(table, "b:2", 3), (4, "gamma"))

    def test_new_host_takes_no_former_id_or_name_once_an_address_has_matched(self) -> None:
        self.assertEqual(joining(self.table, "c:1", 3), (4, "node4"))
        table = restored(1, "node1", "a:1", (FORMER[0], MemberLine(2, "node5", "b:1")))
        self.assertEqual(joining(table, "c:1", 5), (6, "node6"))

    def test_cluster_on_new_hosts_is_numbered_as_without_former_members(self) -> None:
        table = restored(1, "node1", "x:1")
        self.assertEqual((reserved(table), joining(table, "y:1", 2)), ((), (2, "node2")))
        self.assertEqual(joining(added(table, 3, "gamma", "b:2", NO_DISK), "y:1", 2), (4, "node4"))

    def test_invited_id_stays_if_no_higher_one_exists(self) -> None:
        self.assertEqual(id_for(self.table, "c:1", 3, NODE_ID_MAX), 3)

    def test_former_id_follows_the_name_unless_another_former_name_has_it(self) -> None:
        table = added(self.table, 7, "gamma", "b:2")
        self.assertEqual([former_id(table, each) for each in (2, 7, 9)], [2, 3, 9])
        self.assertEqual(former_id(added(table, 3, "node3", "c:1"), 7), 3)
        self.assertEqual(former_id(added(table, 3, "node1", "a:1"), 7), 7)


class RestoredLogTests(SynchronousTestCase):
    def convert(self, *members: Member) -> tuple[CompactedPrefix, MembersEntry | None]:
        log = RestoredLog(BackupHeader(5, "old", "old", 2, (2,), 0.0, 0, level=LEVEL), [1])
        prefix = CompactedPrefix(5, 0, (Run(1, 1),), members, (), former=(FormerMember(9, "earlier", "z:1"),))
        return log.begin_with(prefix), log.end().members

    def test_second_restore_lists_only_the_members_of_its_own_backup(self) -> None:
        prefix, entry = self.convert(Member(2, name="beta", peer="b:1"))
        self.assertEqual((prefix.former, entry.former), (UNSET, (MemberLine(2, "beta", "b:1"),)))

    def test_backup_without_names_lists_no_members(self) -> None:
        self.assertNotIn(b"former", msgspec.msgpack.encode(self.convert(Member(2))))
