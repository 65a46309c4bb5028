"""Tests of membership changes, in the membership table and in simulated clusters."""

from twisted.internet.defer import Deferred
from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.core.base.membership_table import NO_DISK, Member, MembershipTable, initial, with_members, with_standing
from txvbcast.core.replication import follower
from txvbcast.errors import NoQuorum, OutcomeUnknown, Unsafe
from txvbcast.wire.messages import (
    ChangeMember,
    Entries,
    MemberChange,
    MemberRow,
    MembersEntry,
    Propose,
    Role,
    Standing,
    StandingEntry,
)

ADD, REMOVE, PROMOTE, MOVE = (
    MemberChange.ADD,
    MemberChange.REMOVE,
    MemberChange.PROMOTE,
    MemberChange.SET_ADDRESS,
)


def row(node_id: int, disk_id: str = "", **more: object) -> MemberRow:
    """Return a membership row that includes the member's name and address."""
    known = {"name": f"node{node_id}", "peer": f"127.0.0.1:{8400 + node_id}", "role": Role.MEMBER, **more}
    return MemberRow(node_id, disk_id or f"new-{node_id}", True, Standing.NORMAL, 1, 0, 4, **known)


def addition(node_id: int, role: Role = Role.MEMBER, **more: str) -> ChangeMember:
    """Return an operator's request to add a node."""
    known = {"name": f"node{node_id}", "peer": f"127.0.0.1:{8400 + node_id}", **more}
    return ChangeMember(ADD, node_id, role=role, **known)


class TableTests(unittest.TestCase):
    """The effect of membership entries on the table."""

    def test_first_entry_with_addresses_overrides_the_configured_members(self) -> None:
        entry = MembersEntry((row(1), row(2), row(3)))
        expected = with_members(initial([1, 2, 3]), 7, entry)
        self.assertTrue(expected.names_members)
        for configured in ([1], [1, 2, 3, 4], [2, 9]):
            self.assertEqual(with_members(initial(configured), 7, entry), expected, configured)

    def test_standing_of_an_unconfigured_member_still_fences_its_flights(self) -> None:
        away = StandingEntry(3, Standing.FAILED, True, 1, 0)
        observed = [with_standing(initial(ids), 5, away) for ids in ([1, 2, 3], [1, 2])]
        self.assertEqual(observed[0].origin(3), observed[1].origin(3))
        self.assertEqual([len(each.members) for each in observed], [3, 2])
        named = [with_members(each, 7, MembersEntry((row(1), row(2), row(3)))) for each in observed]
        self.assertEqual(named[0], named[1])

    def test_new_row_adds_a_member_and_a_removed_id_is_remembered(self) -> None:
        table = with_members(initial([1, 2]), 1, MembersEntry((row(1), row(2))))
        table = with_members(table, 2, MembersEntry((row(4),)))
        self.assertEqual([member.node_id for member in table.members], [1, 2, 4])
        self.assertEqual((table[4].since, table[4].peer), (2, "127.0.0.1:8404"))
        digest = table.digest
        table = with_members(table, 3, MembersEntry((), removed=(1,)))
        self.assertEqual(([member.node_id for member in table.members], table.removed), ([2, 4], (1,)))
        self.assertIsNone(table.origin(1))
        self.assertEqual((table[1].voter, table[1].disk_id), (False, NO_DISK))
        self.assertNotEqual(table.digest, digest)

    def test_row_without_an_address_keeps_the_members_name_address_and_role(self) -> None:
        self.assertFalse(initial([1])[1].row().peer)
        member = Member(1, name="a", peer="b:1", role=Role.LEARNER)
        self.assertEqual(MembershipTable((member,))[1].row(), member.row())
        self.assertEqual(member.after(MemberRow(1, "", True, Standing.NORMAL, 0, 0, 1), 5), member)


class MembersCase(unittest.TestCase):
    """Simulated clusters whose members change."""

    def world(self, nodes: int = 3) -> World:
        """Return a settled cluster."""
        world = World(1, nodes)
        world.run_until(world.quiet, 10, "the cluster has a master")
        return world

    def change(self, world: World, asked: int, change: ChangeMember) -> None:
        """Request a change through node ``asked``, and assert that it succeeds."""
        done = world.change_member(asked, change)
        world.run_until(lambda: bool(done.called), 10, "the cluster has answered")
        self.successResultOf(done)

    def refused(self, world: World, asked: int, change: ChangeMember) -> str:
        """Request a change through node ``asked``, and return the reason for its rejection."""
        done: Deferred[None] = world.change_member(asked, change)
        world.run_until(lambda: bool(done.called), 10, "the cluster has answered")
        return str(self.failureResultOf(done, Unsafe).value)

    def members(self, world: World) -> dict[int, list[int]]:
        """Return the member ids as each node sees them."""
        return {
            node_id: [member.id for member in node.driver.replica.context.members]
            for node_id, node in world.present.items()
        }

    def write(self, world: World, node_id: int) -> None:
        """Commit a transaction through ``node_id``."""
        outcome = world.submit(node_id, b"k%d=%d" % (node_id, len(world.outcomes)))
        world.run_until(lambda: outcome.answer is not None and world.quiet(), 10, "it is committed")


class AdditionTests(MembersCase):
    def test_request_right_after_the_first_start_waits_for_the_bootstrap(self) -> None:
        world = World(1, 3)
        done = world.change_member(2, addition(4))
        world.run_until(lambda: 4 in world.nodes, 10, "the member is added")
        self.successResultOf(done)

    def test_new_member_catches_up_and_then_gets_its_vote(self) -> None:
        world = self.world()
        self.write(world, 2)
        self.change(world, 3, addition(4))
        world.run_until(world.quiet, 10, "the new node is normal")
        self.write(world, 4)
        self.assertEqual(self.members(world), dict.fromkeys((1, 2, 3, 4), [1, 2, 3, 4]))
        table = world.nodes[1].driver.replica.journal.table
        self.assertEqual((table.voters, len(world.nodes[4].recorder.applied)), ((1, 2, 3, 4), 2))
        observed = [event["kind"] for _, node_id, event in world.events if node_id == 2 and event["node_id"] == 4]
        self.assertEqual(observed, ["member_added", "node_catching_up", "node_normal"])
        world.check()

    def test_handback_to_a_lower_id_waits_until_its_absence_ends(self) -> None:
        world = self.world()
        self.change(world, 1, ChangeMember(REMOVE, 1))
        world.run_until(world.quiet, 10, "node 1 is gone")
        self.assertEqual(world.master(), 2)
        self.change(world, 2, addition(4))
        world.run_until(world.quiet, 10, "node 4 is there")
        absences = world.nodes[2].driver.absences
        absences.begin("freeze", 30.0)
        world.run_until(lambda: world.master() == 3, 30.0, "node 3 is master")
        world.run(5.0)
        self.assertEqual(world.master(), 3)
        absences.end(1)
        world.run_until(lambda: world.master() == 2, 30.0, "node 2 is master again")
        world.check()

    def test_learner_gets_a_vote_only_when_promoted(self) -> None:
        world = self.world()
        self.change(world, 1, addition(4, Role.LEARNER))
        world.run_until(world.quiet, 10, "the learner is normal")
        journal = world.nodes[1].driver.replica.journal
        self.assertEqual(journal.table.voters, (1, 2, 3))
        self.write(world, 4)
        self.change(world, 2, ChangeMember(PROMOTE, 4))
        world.run_until(lambda: 4 in journal.table.voters and world.quiet(), 10, "it has its vote")
        world.check()

    def test_new_address_reaches_all_members(self) -> None:
        world = self.world()
        self.change(world, 1, ChangeMember(MOVE, 3, peer="192.0.2.3:1"))
        for node in world.nodes.values():
            self.assertEqual(node.driver.replica.context.members[2].peer, "192.0.2.3:1")
        world.check()


class RemovalTests(MembersCase):
    def test_removed_master_hands_over_and_exits(self) -> None:
        for asked in (1, 2):
            world = self.world()
            self.change(world, asked, ChangeMember(REMOVE, 1))
            world.run_until(lambda world=world: 1 in world.removed, 10, "node 1 has learned of its removal")
            world.run_until(world.quiet, 10, "the other nodes have settled")
            self.assertEqual(self.members(world), {2: [2, 3], 3: [2, 3]})
            self.write(world, 3)
            world.check()

    def test_node_removed_while_down_learns_of_it_on_restart(self) -> None:
        world = self.world()
        world.crash(3)
        world.run(1)
        self.change(world, 2, ChangeMember(REMOVE, 3))
        world.restart(3)
        world.run_until(lambda: 3 in world.removed, 10, "node 3 has learned of its removal")
        self.write(world, 2)
        world.check()

    def test_member_removed_while_saturated_is_no_longer_listed_as_such(self) -> None:
        self.patch(follower, "AHEAD_MAX", 1)
        world = self.world(4)
        behind, receive = world.nodes[4], world.nodes[4].on_message
        behind.on_message = lambda peer, each: type(each) in (Propose, Entries) or receive(peer, each)
        contexts = [world.nodes[k].driver.replica.context for k in (1, 2, 3)]
        world.submit(2, b"k=1")
        world.run_until(lambda: all(each.saturated == {4} for each in contexts), 10, "node 4 is saturated")
        self.change(world, 2, ChangeMember(REMOVE, 4))
        world.run_until(lambda: not any(each.saturated for each in contexts), 10, "no node lists node 4")

    def test_node_rejoins_after_all_members_it_knew_were_replaced(self) -> None:
        world = self.world()
        world.crash(3)
        for member in (4, 5):
            self.change(world, 2, addition(member))
            world.run_until(lambda: not world._unsettled()[1:], 10, "the new node is normal")
        for member in (1, 2):
            self.change(world, 4, ChangeMember(REMOVE, member))
            world.run_until(lambda member=member: member in world.removed, 10, "the node has learned of its removal")
        world.restart(3)
        world.run_until(world.quiet, 10, "node 3 has found the others")
        self.assertEqual(self.members(world), dict.fromkeys((3, 4, 5), [3, 4, 5]))
        world.check()


class RejectionTests(MembersCase):
    def test_invalid_change_is_rejected_with_a_reason(self) -> None:
        world = self.world()
        self.change(world, 1, ChangeMember(REMOVE, 3))
        world.run_until(world.quiet, 10, "node 3 is gone")
        taken = (
            "node 2 already has the address 127.0.0.1:8402: choose another address or, if that node's host was "
            "reinstalled or its join was abandoned, first run 'vbcast members remove 2'"
        )
        observed = {
            addition(3): "node 3 was removed, and its id cannot be reused: choose another id",
            addition(2, name="other"): "node 2 is already a member: choose another id",
            addition(4, name="node1"): "node 1 is already named 'node1': choose another name",
            addition(4, peer="127.0.0.1:8402"): taken,
            ChangeMember(MOVE, 1, peer="127.0.0.1:8402"): taken,
            addition(4, peer="no port"): "the peer address 'no port' is invalid: specify HOST:PORT",
            ChangeMember(MOVE, 1, peer="host:0"): "the peer address 'host:0' is invalid: specify HOST:PORT",
            ChangeMember(REMOVE, 9): "node 9 is not a member; the members are: 1, 2",
            ChangeMember(PROMOTE, 9): "node 9 is not a member; the members are: 1, 2",
        }
        for change, reason in observed.items():
            self.assertEqual(self.refused(world, 2, change), reason)

    def test_second_addition_is_rejected_until_the_first_has_joined_or_is_removed(self) -> None:
        world = self.world()
        done = world.nodes[1].driver.change_member(addition(4))
        world.run_until(lambda: bool(done.called), 10, "node 4 is a member")
        self.assertEqual(
            self.refused(world, 2, addition(5)),
            "node 4 is still joining, and only one member can join at a time: start it if necessary and wait until "
            "it is normal, or remove it with 'vbcast members remove 4'",
        )
        self.change(world, 2, ChangeMember(REMOVE, 4))
        self.change(world, 2, addition(5))
        world.run_until(world.quiet, 10, "node 5 is normal")
        world.check()

    def test_removal_that_would_lose_the_quorum_or_the_last_voter_is_rejected(self) -> None:
        world = self.world()
        world.crash(3)
        world.run(2)
        self.assertEqual(
            self.refused(world, 1, ChangeMember(REMOVE, 2)),
            "without node 2 only 1 of 2 voters would be available: no quorum",
        )
        alone = self.world(1)
        self.assertEqual(
            self.refused(alone, 1, ChangeMember(REMOVE, 1)),
            "cannot remove node 1: it is the only voter",
        )

    def test_change_without_a_master_fails_with_no_quorum(self) -> None:
        world = self.world()
        world.crash(2)
        world.crash(3)
        world.run(5)
        done = world.change_member(1, addition(4))
        self.assertEqual(str(self.failureResultOf(done, NoQuorum).value), "this node knows of no master")

    def test_change_that_times_out_has_an_unknown_outcome_and_can_still_take_effect(self) -> None:
        world = self.world()
        world.freeze(2)
        world.freeze(3)
        done = world.change_member(1, addition(4))
        world.run_until(lambda: done.called, 30.0, "the timeout")
        self.failureResultOf(done, OutcomeUnknown)
        world.thaw(2)
        world.run_until(lambda: 4 in world.nodes[2].driver.view.member_ids, 30.0, "the change")

    def test_repeated_change_succeeds(self) -> None:
        world = self.world()
        for change in (addition(4), addition(4), ChangeMember(REMOVE, 4), ChangeMember(REMOVE, 4)):
            self.change(world, 1, change)
