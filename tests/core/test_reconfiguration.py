"""Who belongs to the cluster: what the log says of it, and what an operator may change."""

from __future__ import annotations

from twisted.internet.defer import Deferred
from twisted.trial import unittest

from txvbcast.core.membership_table import NO_DISK, Member, MembershipTable, initial, with_members, with_standing
from txvbcast.errors import NoQuorum, Unsafe
from txvbcast.sim.world import World
from txvbcast.wire.messages import ChangeMember, MemberChange, MemberRow, MembersEntry, Role, Standing, StandingEntry

ADD, REMOVE, PROMOTE, MOVE = (
    MemberChange.ADD,
    MemberChange.REMOVE,
    MemberChange.PROMOTE,
    MemberChange.SET_ADDRESS,
)


def row(node_id: int, disk_id: str = "", **more: object) -> MemberRow:
    """Of a member that has an address."""
    known = {"name": f"node{node_id}", "peer": f"127.0.0.1:{8400 + node_id}", "role": Role.MEMBER, **more}
    return MemberRow(node_id, disk_id or f"new-{node_id}", True, Standing.NORMAL, 1, 0, 4, **known)


def addition(node_id: int, role: Role = Role.MEMBER, **more: str) -> ChangeMember:
    """What an operator wants who adds a node."""
    known = {"name": f"node{node_id}", "peer": f"127.0.0.1:{8400 + node_id}", **more}
    return ChangeMember(ADD, node_id, role=role, **known)


class TableTests(unittest.TestCase):
    """The table that entries about members lead to."""

    def test_first_addresses_are_those_of_all(self) -> None:
        """Whatever a node was configured with when it reads its log again."""
        entry = MembersEntry((row(1), row(2), row(3)))
        expected = with_members(initial([1, 2, 3]), 7, entry)
        self.assertTrue(expected.names_members)
        for configured in ([1], [1, 2, 3, 4], [2, 9]):
            self.assertEqual(with_members(initial(configured), 7, entry), expected, configured)

    def test_absences_of_who_is_in_no_configuration_any_more(self) -> None:
        """They decide what became of its flights, as they did when the entries were written."""
        away = StandingEntry(3, Standing.FAILED, True, 1, 0)
        told = [with_standing(initial(ids), 5, away) for ids in ([1, 2, 3], [1, 2])]
        self.assertEqual(told[0].origin(3), told[1].origin(3))
        self.assertEqual([len(each.members) for each in told], [3, 2])
        named = [with_members(each, 7, MembersEntry((row(1), row(2), row(3)))) for each in told]
        self.assertEqual(named[0], named[1])

    def test_comes_and_goes(self) -> None:
        """A row with a new id adds a member; one that was removed is remembered, and is nobody."""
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

    def test_rows_keep_what_they_do_not_say(self) -> None:
        """Those that name a disk say nothing of addresses where the log has none."""
        self.assertFalse(initial([1])[1].row().peer)
        member = Member(1, name="a", peer="b:1", role=Role.LEARNER)
        self.assertEqual(MembershipTable((member,))[1].row(), member.row())
        self.assertEqual(member.after(MemberRow(1, "", True, Standing.NORMAL, 0, 0, 1), 5), member)


class MembersCase(unittest.TestCase):
    """Simulated clusters whose members change."""

    def world(self, nodes: int = 3) -> World:
        """One that has settled."""
        world = World(1, nodes)
        world.run_until(world.quiet, 10, "the cluster has a master")
        return world

    def change(self, world: World, asked: int, change: ChangeMember) -> None:
        """Have it done."""
        done = world.change_member(asked, change)
        world.run_until(lambda: bool(done.called), 10, "the cluster has answered")
        self.successResultOf(done)

    def refused(self, world: World, asked: int, change: ChangeMember) -> str:
        """Why it is not done."""
        done: Deferred[None] = world.change_member(asked, change)
        world.run_until(lambda: bool(done.called), 10, "the cluster has answered")
        return str(self.failureResultOf(done, Unsafe).value)

    def members(self, world: World) -> dict[int, list[int]]:
        """The ids of the members, as each node has them."""
        return {
            node_id: [member.id for member in node.driver.replica.context.members]
            for node_id, node in world.present.items()
        }

    def write(self, world: World, node_id: int) -> None:
        """Have a transaction committed."""
        outcome = world.submit(node_id, b"k%d=%d" % (node_id, len(world.outcomes)))
        world.run_until(lambda: outcome.answer is not None and world.quiet(), 10, "it is committed")


class Coming(MembersCase):
    def test_new_member(self) -> None:
        """It gets what the others have, and then its vote."""
        world = self.world()
        self.write(world, 2)
        self.change(world, 3, addition(4))
        world.run_until(world.quiet, 10, "the new node is normal")
        self.write(world, 4)
        self.assertEqual(self.members(world), dict.fromkeys((1, 2, 3, 4), [1, 2, 3, 4]))
        table = world.nodes[1].driver.replica.journal.table
        self.assertEqual((table.voters, len(world.nodes[4].recorder.performed)), ((1, 2, 3, 4), 2))
        told = [event["kind"] for _, node_id, event in world.events if node_id == 2 and event["node_id"] == 4]
        self.assertEqual(told, ["member_added", "node_catching_up", "node_normal"])
        world.check()

    def test_lower_id_waits(self) -> None:
        """It becomes master only when nobody is away any more."""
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

    def test_learner(self) -> None:
        """It has everything but a vote, until it is promoted."""
        world = self.world()
        self.change(world, 1, addition(4, Role.LEARNER))
        world.run_until(world.quiet, 10, "the learner is normal")
        journal = world.nodes[1].driver.replica.journal
        self.assertEqual(journal.table.voters, (1, 2, 3))
        self.write(world, 4)
        self.change(world, 2, ChangeMember(PROMOTE, 4))
        world.run_until(lambda: 4 in journal.table.voters and world.quiet(), 10, "it has its vote")
        world.check()

    def test_moves(self) -> None:
        """The others hear of another address."""
        world = self.world()
        self.change(world, 1, ChangeMember(MOVE, 3, peer="192.0.2.3:1"))
        for node in world.nodes.values():
            self.assertEqual(node.driver.replica.context.members[2].peer, "192.0.2.3:1")
        world.check()


class Going(MembersCase):
    def test_master_is_removed(self) -> None:
        """It hands over first; whoever is asked hears of it, and its process ends."""
        for asked in (1, 2):
            world = self.world()
            self.change(world, asked, ChangeMember(REMOVE, 1))
            world.run_until(lambda world=world: 1 in world.removed, 10, "node 1 has heard it")
            world.run_until(world.quiet, 10, "the others go on")
            self.assertEqual(self.members(world), {2: [2, 3], 3: [2, 3]})
            self.write(world, 3)
            world.check()

    def test_comes_back_after_it_was_removed(self) -> None:
        """It was off meanwhile, and hears it when it is started again."""
        world = self.world()
        world.crash(3)
        world.run(1)
        self.change(world, 2, ChangeMember(REMOVE, 3))
        world.restart(3)
        world.run_until(lambda: 3 in world.removed, 10, "node 3 has heard it")
        self.write(world, 2)
        world.check()

    def test_nobody_is_left_of_those_a_node_knows(self) -> None:
        """It was off while all others were exchanged, and hears from a newer log who they are."""
        world = self.world()
        world.crash(3)
        for member in (4, 5):
            self.change(world, 2, addition(member))
            world.run_until(lambda: not world._unsettled()[1:], 10, "the new node is normal")
        for member in (1, 2):
            self.change(world, 4, ChangeMember(REMOVE, member))
            world.run_until(lambda member=member: member in world.removed, 10, "it has heard it")
        world.restart(3)
        world.run_until(world.quiet, 10, "node 3 has found the others")
        self.assertEqual(self.members(world), dict.fromkeys((3, 4, 5), [3, 4, 5]))
        world.check()


class Refused(MembersCase):
    def test_wrong_use(self) -> None:
        """Each is told with what to do."""
        world = self.world()
        self.change(world, 1, ChangeMember(REMOVE, 3))
        world.run_until(world.quiet, 10, "node 3 is gone")
        told = {
            addition(3): "node 3 was removed, and its id never comes back: take another one",
            addition(2, name="other"): "node 2 is a member already: take another id",
            addition(4, name="node1"): "node 1 is named 'node1' already",
            addition(4, peer="127.0.0.1:8402"): "node 2 has the address 127.0.0.1:8402 already",
            ChangeMember(MOVE, 1, peer="127.0.0.1:8402"): "node 2 has the address 127.0.0.1:8402 already",
            ChangeMember(REMOVE, 9): "node 9 is not a member; the members are: 1, 2",
            ChangeMember(PROMOTE, 9): "node 9 is not a member; the members are: 1, 2",
        }
        for change, reason in told.items():
            self.assertEqual(self.refused(world, 2, change), reason)

    def test_one_joins_at_a_time(self) -> None:
        """And whoever was never started can be taken away again."""
        world = self.world()
        done = world.nodes[1].driver.change_member(addition(4))
        world.run_until(lambda: bool(done.called), 10, "node 4 is a member")
        self.assertEqual(
            self.refused(world, 2, addition(5)),
            "node 4 is joining: one at a time. Start it if it does not run, and wait until it is normal; "
            "or take it away with 'vbcast members remove 4'",
        )
        self.change(world, 2, ChangeMember(REMOVE, 4))
        self.change(world, 2, addition(5))
        world.run_until(world.quiet, 10, "node 5 is normal")
        world.check()

    def test_quorum(self) -> None:
        """Nobody is removed whom the others need, nor the last one."""
        world = self.world()
        world.crash(3)
        world.run(2)
        self.assertEqual(
            self.refused(world, 1, ChangeMember(REMOVE, 2)),
            "without node 2 only 1 of 2 voters would be there: no quorum",
        )
        alone = self.world(1)
        self.assertEqual(
            self.refused(alone, 1, ChangeMember(REMOVE, 1)),
            "node 1 is the only one with a vote: nobody would be left to decide anything",
        )

    def test_no_master(self) -> None:
        """Nobody can say anything."""
        world = self.world()
        world.crash(2)
        world.crash(3)
        world.run(5)
        done = world.change_member(1, addition(4))
        self.assertEqual(str(self.failureResultOf(done, NoQuorum).value), "this node knows of no master")

    def test_done_already(self) -> None:
        """Whoever asks again, since the answer was lost, hears that it is done."""
        world = self.world()
        for change in (addition(4), addition(4), ChangeMember(REMOVE, 4), ChangeMember(REMOVE, 4)):
            self.change(world, 1, change)
