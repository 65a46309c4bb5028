"""Which disk speaks for a member: what disks show and forget, how the log names them, and who is taken in anew."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import msgspec
from twisted.trial import unittest

from tests.core.samples import E1_1, E2_2, E3_3, acts, config, effects, entry, journal, only, standing, stored
from txvbcast.core.context import TICK, ReplicaContext
from txvbcast.core.disk_identity import DiskRegistry
from txvbcast.core.effects import Notify, Persist, ReceiveSnapshotChunk, ResetLinks, Send
from txvbcast.core.inputs import Identity, Restored, TimerFired
from txvbcast.core.journal import INCARNATION_BITS
from txvbcast.core.mastership import Mastership
from txvbcast.core.membership_table import NAMES_KEPT, NO_DISK, Member, initial, is_same_disk, renamed, with_members
from txvbcast.core.replica import Replica
from txvbcast.core.signals import IncarnationKept
from txvbcast.core.witness_snapshot import WitnessSnapshots
from txvbcast.sim.world import World
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import (
    LEVEL,
    ClaimWhy,
    Doubt,
    Entry,
    Flight,
    Grant,
    MemberRow,
    MembersEntry,
    Role,
    SnapshotChunk,
    Standing,
    StandingEntry,
)

CATCHING_UP, FAILED, INACTIVE, NORMAL = Standing.CATCHING_UP, Standing.FAILED, Standing.INACTIVE, Standing.NORMAL
#: The first incarnation of a member's second disk, and of its third.
SECOND_LIFE, THIRD_LIFE = 1 << INCARNATION_BITS, 2 << INCARNATION_BITS
#: How many times slower a simulated disk is that answers after some seconds.
STALLED = 10_000.0


def hello(node_id: int, **known: Any) -> Identity:
    """What a node says of itself: by default it has the disk that it began with."""
    return msgspec.structs.replace(Identity(1, f"new-{node_id}", start=node_id), **known)


def grant(epoch: int, log_epoch: int = 0, last: int = 0, disk_id: str = "new-2") -> Grant:
    """A promise of ``epoch``, by a disk whose log ends with ``last``."""
    return Grant(epoch, log_epoch, last, committed=0, voters=(1, 2, 3), runs=(), disk_id=disk_id)


def row(node_id: int, disk_id: str, voter: bool, to: Standing, life: int = 0, change_id: int = 0) -> MemberRow:
    """Of a log that says who the members are."""
    line = {"name": f"node{node_id}", "peer": f"127.0.0.1:{8400 + node_id}", "role": Role.MEMBER}
    return MemberRow(node_id, disk_id, voter, to, life, change_id, LEVEL, **line)


class DisksCase(unittest.TestCase):
    """Node 1 and what it knows of the disks of three members."""

    def setUp(self) -> None:
        self.context = ReplicaContext(config(1), stored(disk_id="new-1", start=1))
        self.journal = journal(self.context)
        self.disks = DiskRegistry(self.context, self.journal)

    def link(self, peer: int, **known: Any) -> None:
        """A link is opened, as the replica hears of it."""
        identity = hello(peer, **known)
        self.disks.on_link(peer, identity)
        self.context.listen_to(peer, identity)

    def append(self, what: Flight | StandingEntry | MembersEntry | None = None) -> None:
        """The log goes on with this."""
        seq = self.journal.tail + 1
        is_named = isinstance(what, MembersEntry)
        self.journal.append((Entry(seq, E1_1, members=what) if is_named else entry(seq, what),))

    def found(self) -> None:
        """Everybody is there, and the log begins with their disks."""
        self.link(2)
        self.link(3)
        self.append(self.disks.founding({1: self.disks.identity, **self.disks.heard}))
        self.append()

    def taken_in(self, node_id: int) -> MembersEntry | None:
        """What a master would order for that member now."""
        return self.disks.taken_in(self.journal.table[node_id])


class Comparisons(DisksCase):
    """What a disk says, beside what it had shown."""

    def doubts(self) -> list[Doubt]:
        """What was sent to node 2 since the last call."""
        sent = only(Send, effects(self.context))
        self.assertEqual({each.to for each in sent} - {2}, set())
        return [each.message for each in sent if isinstance(each.message, Doubt)]

    def test_forgotten(self) -> None:
        """One process forgets nothing that it has said; the next one on that disk nothing that was promised."""
        before: dict[str, Any] = {"incarnation": 5, "log_epoch": E2_2, "stored": 7}
        later = {"start": 9, "incarnation": 6}
        granted = [grant(E3_3, E2_2, 6), grant(E1_1, E1_1, 9)]
        cases: list[tuple[list[Grant], dict[str, int], str]] = [
            ([], {}, ""),
            ([], {"promised": E1_1}, "it had promised epoch 2.2, and does not know of it"),
            ([], {"stored": 6}, "its log went to 7 in epoch 2.2, and does not any more"),
            ([], {"promised": E3_3, "log_epoch": E3_3, "stored": 1}, ""),
            ([], {"start": 9}, "it has had incarnation 5 already, and begins it again"),
            ([], {**later, "promised": 0, "log_epoch": 0, "stored": 0}, ""),
            (granted, later, "it had promised epoch 3.3, and does not know of it"),
            (
                granted,
                {**later, "promised": E3_3, "stored": 5},
                "its log went to 6 in epoch 2.2, and does not any more",
            ),
            (granted, {**later, "promised": E3_3, "stored": 6}, ""),
            (granted, {"start": 0, "incarnation": 1, "promised": 0, "stored": 0}, ""),
        ]
        for grants, changes, reason in cases:
            self.setUp()
            self.link(2, **before, promised=E2_2)
            for each in grants:
                self.disks.on_grant(each)
                self.link(2, **before, promised=E3_3)
            self.link(2, **{**before, "promised": E2_2, **changes})
            self.assertEqual(self.doubts(), [Doubt("new-2", reason)] if reason else [], (grants, changes))

    def test_master_has_ordered_it(self) -> None:
        """The process whose orders this node holds had all of them; the next one on its disk need not."""
        for later, reason in (({}, "its log went to 3 in epoch 2.2, and does not any more"), ({"start": 9}, "")):
            self.setUp()
            self.link(2, promised=E2_2, log_epoch=E2_2, stored=1)
            self.journal.adopt(0, tuple(entry(seq, epoch=E2_2) for seq in (1, 2, 3)), E2_2)
            self.link(2, incarnation=2, promised=E2_2, log_epoch=E2_2, stored=2, **later)
            self.assertEqual(self.doubts(), [Doubt("new-2", reason)] if reason else [])

    def test_once_doubted(self) -> None:
        """Always doubted, whatever it says; under another name it is another disk."""
        self.found()
        for last in (6, 7):
            self.link(2, stored=last)
            self.assertTrue(self.disks.speaks(2))
        for last in (6, 8):
            self.link(2, stored=last)
        self.assertEqual(len(self.doubts()), 2)
        self.assertFalse(self.disks.speaks(2))
        self.link(2, disk_id="new-copy", was="new-2")
        self.assertEqual(self.doubts(), [])


class Votes(DisksCase):
    """Whose word counts."""

    def test_named(self) -> None:
        """The disk that the log names, as far as this node knows; one in doubt no more."""
        self.found()
        self.assertTrue(all(map(self.disks.speaks, (1, 2, 3))))
        self.link(2, disk_id="new-x")
        self.assertEqual([self.disks.speaks(node_id) for node_id in (1, 2, 3)], [True, False, True])
        self.assertEqual(
            [self.disks.counts(2, disk_id) for disk_id in ("new-x", "new-2", "new-3")], [False, True, False]
        )
        self.disks.doubted["new-3"] = "it was set back"
        self.assertFalse(self.disks.speaks(3) or self.disks.counts(3, "new-3"))

    def test_not_heard_yet(self) -> None:
        """A member has its disk until another one is heard of."""
        self.append()
        self.assertTrue(self.disks.speaks(2))
        self.link(2)
        self.assertFalse(self.disks.speaks(2))

    def test_grants(self) -> None:
        """By the disks that have granted: not those in doubt, nor those that the log does not name."""
        self.found()
        best = msgspec.structs.replace(grant(E2_2, E1_1, 2, "new-1"), disks=self.journal.disks)
        self.assertTrue(self.disks.elects({1: best, 2: grant(E2_2)}, best))
        self.assertFalse(self.disks.elects({1: best, 2: grant(E2_2, disk_id="new-x")}, best))
        self.disks.doubted["new-2"] = "it was set back"
        self.assertFalse(self.disks.elects({1: best, 2: grant(E2_2)}, best))


class Founding(DisksCase):
    """The entry with which all members go on together."""

    def rows(self, *without: int) -> dict[int, MemberRow]:
        """Of the entry, if these members are lost."""
        identities = {1: self.disks.identity, **self.disks.heard}
        found = self.disks.founding({peer: each for peer, each in identities.items() if peer not in without})
        self.assertEqual((found.founding, found.reason), (True, "every member is there"))
        return {row.node_id: row for row in found.rows}

    def test_first_entry(self) -> None:
        """Everybody is a normal voter, with the disk and the incarnation that it has."""
        self.link(2, incarnation=4)
        self.link(3, disk_id="disk-3")
        expected = [(1, "new-1", 1), (2, "new-2", 4), (3, "disk-3", 1)]
        rows = [row(node_id, disk_id, True, NORMAL, life) for node_id, disk_id, life in expected]
        self.assertEqual(list(self.rows().values()), rows)

    def test_log_that_goes_on(self) -> None:
        """Who has another disk, or a copy, begins another life with it; nobody loses its vote."""
        self.found()
        self.append(standing(2, INACTIVE, voter=False, change_id=3))
        self.link(3, disk_id="new-copy", was="new-3")
        rows = self.rows()
        self.assertEqual(rows[2], row(2, "new-2", True, INACTIVE, 1, 3))
        self.assertEqual(rows[3], row(3, "new-copy", True, CATCHING_UP, SECOND_LIFE))

    def test_lost_member(self) -> None:
        """No disk speaks for it from then on; it is taken in like any other when it comes."""
        self.found()
        self.append(MembersEntry(tuple(self.rows(3).values()), founding=True))
        self.assertEqual(self.journal.table[3].row(), row(3, NO_DISK, False, FAILED, 1))
        self.assertFalse(self.disks.speaks(3))
        taken_in = self.taken_in(3)
        assert taken_in is not None
        self.assertEqual(taken_in.rows[0].disk_id, "new-3")


class Leading(DisksCase):
    """Who may be master of a log that is founded anew."""

    def test_founders_alone(self) -> None:
        """A member whose disk was given up is none of them: it has no vote."""
        self.found()
        lost = self.disks.founding({2: self.disks.heard[2], 3: self.disks.heard[3]})
        self.append(lost)
        self.link(3, disk_id="new-copy", was="new-3")
        mastership = Mastership.make(self.context, self.journal, self.disks)
        mastership.machine.claim(ClaimWhy.SILENCE, 0, None)
        candidacy = mastership.core.candidacy
        assert candidacy is not None
        mastership.on_grant(1, mastership.core.own_grant(candidacy.epoch))
        for peer, disk_id in ((2, "new-2"), (3, "new-copy")):
            mastership.on_grant(peer, grant(candidacy.epoch, disk_id=disk_id))
        self.assertEqual(mastership.core.role, "follower")


class PermitTests(unittest.SynchronousTestCase):
    def roles(self, may_bootstrap: bool) -> set[str]:
        """The roles that a lone node with an empty log takes within ten seconds."""
        replica = Replica(config(nodes=1), stored(may_bootstrap=may_bootstrap))
        replica.step(0.0, Restored((), last=True))
        roles = set()
        for tick in range(400):
            replica.step(tick * replica.liveness.tick_s, TimerFired(TICK))
            roles.add(replica.mastership.core.role)
        return roles

    def test_empty_node_claims_only_with_a_permit(self) -> None:
        self.assertIn("claiming", self.roles(may_bootstrap=True))
        self.assertNotIn("claiming", self.roles(may_bootstrap=False))


class Copying(DisksCase):
    """A witness takes copies of the state."""

    def test_older_than_the_log(self) -> None:
        """One that ends before the log begins would leave a gap."""
        adopted = SimpleNamespace(transfer=None, adopted=True)
        copies = WitnessSnapshots(self.context, self.journal, cast(Any, adopted), is_wanted=True, source=2)
        for _ in range(9):
            self.append()
        self.journal.begin, self.journal.applied = 5, 9
        taken = []
        for seq in (4, 5, 9, 10):
            copies.name, copies.offset = "", 0
            self.assertTrue(copies.on_piece(2, SnapshotChunk(E1_1, E1_1, "state", seq, E1_1, 3, 0, b"all")))
            taken += [each.piece.seq for each in only(ReceiveSnapshotChunk, effects(self.context))]
        self.assertEqual(taken, [5, 9])


class TakingIn(DisksCase):
    """What a master orders for disks that the log does not name."""

    def test_entry(self) -> None:
        """The member has no vote and another life until it has caught up; the reason says what kind of disk it is."""
        self.found()
        self.append(standing(2, INACTIVE, change_id=3))
        for was, kind in (("", "another disk"), ("new-2", "a disk that is a copy or was set back")):
            self.link(2, disk_id="new-x", was=was)
            expected = row(2, "new-x", False, CATCHING_UP, SECOND_LIFE)
            reason = f"node 2 has {kind}: it gets what it lacks, then its vote"
            self.assertEqual(self.taken_in(2), MembersEntry((expected,), reason=reason))

    def test_no_need(self) -> None:
        """Nor for who is away, or is about to come back under another name."""
        self.found()
        self.assertEqual([self.taken_in(node_id) for node_id in (1, 2, 3)], [None] * 3)
        self.link(2, disk_id="new-x", stored=7)
        del self.context.links[2]
        self.assertIsNone(self.taken_in(2))
        self.link(2, disk_id="new-x", stored=6)
        self.assertIsNone(self.taken_in(2))

    def test_log_of_old_programs(self) -> None:
        """They could not read the entry."""
        self.append()
        self.link(2)
        self.assertFalse(self.disks.speaks(2))
        self.assertIsNone(self.taken_in(2))

    def test_one_at_a_time(self) -> None:
        """The next one waits while the one before is there and catches up without a vote."""
        self.found()
        self.link(3, disk_id="new-y")
        self.link(2, disk_id="new-x")
        self.append(self.taken_in(2))
        self.assertIsNone(self.taken_in(3))
        del self.context.links[2]
        self.assertIsNotNone(self.taken_in(3), "it is gone")
        self.link(2, disk_id="new-z")
        self.assertIsNotNone(self.taken_in(3), "it has yet another disk")
        self.link(2, disk_id="new-x")
        self.assertIsNone(self.taken_in(3))
        for to, voter in ((INACTIVE, False), (CATCHING_UP, True), (NORMAL, True)):
            self.append(standing(2, to, voter, SECOND_LIFE))
            self.assertIsNotNone(self.taken_in(3), to)

    def test_third_disk(self) -> None:
        """Its incarnations are above all that the second could have had."""
        self.found()
        self.link(2, disk_id="new-x")
        self.append(self.taken_in(2))
        self.append(standing(2, NORMAL, incarnation=SECOND_LIFE + 5))
        self.link(2, disk_id="new-y")
        third = self.taken_in(2)
        assert third is not None
        self.assertEqual(third.rows[0].incarnation, THIRD_LIFE)


class Levels(DisksCase):
    """Clusters that are upgraded."""

    def setUp(self) -> None:
        super().setUp()
        self.context.disk_id = "disk-1"
        self.append()

    def test_rises(self) -> None:
        """When every member is there with a new program; the entry names the disks that have spoken till then."""
        self.link(2, disk_id="disk-2")
        self.assertIsNone(self.disks.raised_level())
        self.link(3, disk_id="new-3", level=1)
        self.assertIsNone(self.disks.raised_level())
        self.link(3, disk_id="new-3", level=LEVEL + 1)
        raised = self.disks.raised_level()
        names = ("disk-1", "disk-2", NO_DISK)
        rows = tuple(row(k, disk_id, True, NORMAL) for k, disk_id in enumerate(names, 1))
        reason = f"every member's program understands level {LEVEL}"
        self.assertEqual(raised, MembersEntry(rows, reason=reason, starts_chain=True))
        self.append(raised)
        self.assertIsNone(self.disks.raised_level())
        self.assertEqual([self.taken_in(node_id) is None for node_id in (1, 2, 3)], [True, True, False])

    def test_objection(self) -> None:
        """Old programs are linked with as long as they can read the log."""
        old = hello(3, level=1)
        self.assertIsNone(self.disks.objection(3, old))
        self.link(2)
        self.link(3)
        self.append(self.disks.raised_level())
        self.assertIsNone(self.disks.objection(3, hello(3)))
        self.assertEqual(
            self.disks.objection(3, old),
            f"the log of this cluster has level {LEVEL}, and the program of node 3 understands level 1: "
            "start node 3 with the version that the others have",
        )


class OwnDisk(DisksCase):
    """What becomes of this node's disk."""

    def test_doubt(self) -> None:
        """It goes on under another name, and on new links, once that is on disk."""
        self.found()
        effects(self.context)
        self.disks.doubt("node 2 says so")
        told, (persist,) = only(Notify, self.context.out), acts(self.context)
        self.assertEqual(persist, Persist(3, committed=0, disk_id=self.context.disk_id, was="new-1", level=LEVEL))
        self.assertFalse(self.disks.speaks(1))
        reason = "this node's disk may be a copy, or an older one (node 2 says so): the cluster takes it in anew"
        self.assertEqual([each.reason for each in told], [reason])
        self.journal.on_persisted(3)
        self.assertEqual(only(ResetLinks, acts(self.context)), [ResetLinks("the disk of this node has another id")])

    def test_taken_in(self) -> None:
        """The log gives it another life, once that is on disk; nobody has to know its former names any more."""
        self.found()
        self.disks.doubt("")
        effects(self.context)
        row = MemberRow(1, self.context.disk_id, False, CATCHING_UP, SECOND_LIFE, 0, LEVEL)
        self.disks.on_row(msgspec.structs.replace(row, disk_id="new-1"))
        self.assertEqual(acts(self.context), [])
        self.append(MembersEntry((row,)))
        self.journal.commit(self.journal.tail)
        self.assertEqual(len(list(self.journal.take_applicable())), 3)
        effects(self.context)
        self.disks.on_row(row)
        (persist,) = acts(self.context)
        self.assertEqual((persist.incarnation, persist.was), (SECOND_LIFE, ""))
        self.assertFalse(self.disks.is_named)
        self.journal.on_persisted(persist.token)
        self.assertEqual(list(self.context.signals), [IncarnationKept(SECOND_LIFE)])
        self.assertEqual([self.disks.on_life_kept(SECOND_LIFE) for _ in range(2)], [True, False])
        self.assertEqual((self.context.incarnation, self.context.was), (SECOND_LIFE, ""))


class SecondLives(unittest.SynchronousTestCase):
    """Node 3 has been given another disk, and is killed before the life that it begins by the log is on that."""

    def setUp(self) -> None:
        self.world = world = World(5, 3)
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.crash(3)
        world.change_disk(3, Disk("new-x"))
        world.restart(3)
        world.run_until(self.is_named, 5.0, "the log that names the disk is on it", every_s=0.00001)
        world.disk_factor[3] = STALLED
        world.run(0.1)

    def is_named(self) -> bool:
        """Whether the entry that names its disk is there."""
        replica = self.world.nodes[3].driver.replica
        return 0 < replica.journal.tail == replica.journal.stored and replica.disks.speaks(3)

    def start_again(self) -> None:
        """Kill it; all disks are quick from then on."""
        self.world.crash(3)
        self.world.disk_factor.update({2: 1.0, 3: 1.0})
        self.world.restart(3)

    def test_transactions(self) -> None:
        """What it proposed before is not taken for what it proposes afterwards."""
        self.world.disk_factor[2] = STALLED  # the master orders, and nothing is committed
        self.world.submit(3, b"before")
        self.world.run(0.1)
        self.start_again()
        self.world.submit(3, b"after")
        self.world.run_until(self.world.quiet, 60.0, "everything is settled")
        self.world.check()

    def test_no_doubt(self) -> None:
        """Its disk has forgotten nothing, whatever the process said on a link that was opened meanwhile."""
        self.world.network.break_link(3, 1, "it is opened again")
        self.world.run(0.1)
        self.start_again()
        self.world.run_until(self.world.quiet, 60.0, "everything is settled")
        self.assertEqual([event["reason"] for *_, event in self.world.events if event["kind"] == "node_disk"], [])


class Names(unittest.TestCase):
    """Disks in the table."""

    def test_is_same_disk(self) -> None:
        """By name; where there is none every disk that is not marked as new."""
        cases = [
            ("new-a", "new-a", True),
            ("new-a", "new-b", False),
            ("a", "a", True),
            ("a", "b", False),
            ("", "a", True),
            ("", "new-a", False),
            (NO_DISK, "a", False),
        ]
        for named, disk_id, expected in cases:
            self.assertEqual(is_same_disk(named, disk_id), expected, (named, disk_id))

    def test_renamed(self) -> None:
        """The latest names, the last one last."""
        was = ""
        for number in range(NAMES_KEPT + 3):
            was = renamed(was, f"new-{number}")
        self.assertEqual(was.split(), [f"new-{number}" for number in range(3, NAMES_KEPT + 3)])
        self.assertEqual(renamed("", "a"), "a")

    def test_with_members(self) -> None:
        """A row changes its member, and begins an absence or a life only with another standing or key."""
        before = initial((1, 2, 3))
        named, away = MemberRow(1, "a", False, NORMAL, 0, 0, 2), MemberRow(2, "b", True, CATCHING_UP, 5, 1, 2)
        after = with_members(before, 9, MembersEntry((away, named, MemberRow(7, "c", True, NORMAL, 0, 0, 2))))
        self.assertEqual(after[1], Member(1, voter=False, disk_id="a", level=2))
        self.assertEqual(after[2], Member(2, CATCHING_UP, True, 5, 1, since=9, disk_id="b", level=2))
        self.assertEqual((after[3], len(after.members), after.level), (before[3], 3, 1))
        self.assertEqual([after[1].row(), after[2].row()], [named, away])
