"""Who must have granted before there is a master, by what the log says; and what people are told when there is none."""

from __future__ import annotations

from itertools import product

import attrs
from twisted.trial import unittest

from tests.core.samples import E1_1, context, entry, journal, standing
from txvbcast.core.disk_identity import DiskRegistry
from txvbcast.core.election_quorum import ElectionQuorum, Grantor
from txvbcast.core.mastership import MastershipCore
from txvbcast.core.membership_table import NO_DISK, RESTORED
from txvbcast.wire.messages import Entry, MemberRow, MembersEntry, Standing

EVERYBODY = frozenset({1, 2, 3})
NAMED = {1: "new-1", 2: "new-2", 3: "new-3"}
#: The logs of these tests: one that goes on, one that ends with a founding entry, one without any entry.
FOUNDED = ElectionQuorum((1, 2, 3), NAMED, is_empty=False)
FOUNDING = attrs.evolve(FOUNDED, voters=())
EMPTY = ElectionQuorum((), {}, is_empty=True)
#: A log from before disks had names, which were not marked as new ones then.
UNNAMED = attrs.evolve(FOUNDED, disks={})


def voice(node_id: int, what: str) -> Grantor:
    """Of a member that has the disk named in the log, a copy of that, or another one; or that and an old program."""
    return {
        "own": Grantor(f"new-{node_id}", level=2),
        "copy": Grantor(f"new-copy-{node_id}", was=f"new-{node_id}", level=2),
        "other": Grantor(f"new-other-{node_id}", level=2),
        "old": Grantor(f"new-{node_id}", level=1),
    }[what]


def voices(kinds: str) -> dict[int, Grantor]:
    """Of members 1, 2, 3 ... by a word for each; ``-`` is not there."""
    return {node_id: voice(node_id, what) for node_id, what in enumerate(kinds.split(), 1) if what != "-"}


class Elections(unittest.TestCase):
    """Who is enough."""

    def test_quorum(self) -> None:
        """A majority of the voters, each by its disk."""
        cases = [
            (FOUNDED, "own own -", True),
            (FOUNDED, "own other own", True),
            (FOUNDED, "own - -", False),
            (FOUNDED, "own copy copy", False),
            (attrs.evolve(FOUNDED, voters=(1, 2)), "own - own", False),
            (attrs.evolve(FOUNDED, voters=(2,)), "- own -", True),
            (FOUNDING, "own own own", False),
            (EMPTY, "own own own", False),
        ]
        for election_quorum, there, expected in cases:
            self.assertEqual(election_quorum.has_quorum(voices(there)), expected, (election_quorum, there))

    def test_founders(self) -> None:
        """Every member, if none of their disks lacks what the log's had, and all programs know what a founding is."""
        cases = [
            (FOUNDED, "own copy copy", True),
            (FOUNDING, "own own own", True),
            (FOUNDING, "own own -", False),
            (FOUNDED, "copy copy other", False),
            (FOUNDED, "copy copy old", False),
            (EMPTY, "other other copy", True),
            (EMPTY, "own own -", False),
            (EMPTY, "own own old", False),
        ]
        for election_quorum, there, expected in cases:
            bootstrap_members = election_quorum.bootstrap_members(voices(there), EVERYBODY)
            self.assertEqual(bootstrap_members, EVERYBODY if expected else frozenset(), (election_quorum, there))

    def test_old_programs_alone(self) -> None:
        """They begin a cluster as they always did; one marked disk among theirs is one that they cannot tell apart."""
        old = {node_id: Grantor(f"disk-{node_id}") for node_id in EVERYBODY}
        self.assertEqual(EMPTY.bootstrap_members(old, EVERYBODY), EVERYBODY)
        self.assertEqual(EMPTY.bootstrap_members({**old, 3: Grantor("new-3", level=2)}, EVERYBODY), frozenset())

    def test_log_that_names_no_disk(self) -> None:
        """Any unmarked disk speaks; a marked one does not, and goes on with the log only if it was an unmarked one."""
        cases = [
            (Grantor("disk-2"), True, True),
            (Grantor("new-2"), False, False),
            (Grantor("new-2", was="disk-2"), False, True),
            (Grantor("new-3", was="disk-2 new-2"), False, True),
            (Grantor("new-3", was="new-2"), False, False),
        ]
        for each, speaks, may_bootstrap in cases:
            self.assertEqual((UNNAMED.speaks(2, each), UNNAMED.may_bootstrap(2, each)), (speaks, may_bootstrap), each)

    def test_restored(self) -> None:
        """A log from a backup names no disk that is there: all members begin with it together, like a new cluster."""
        shared = context()
        log = journal(shared)
        rows = tuple(MemberRow(each, RESTORED, True, Standing.NORMAL, 0, 0, 2) for each in sorted(EVERYBODY))
        log.append((entry(1), Entry(2, E1_1, members=MembersEntry(rows))))
        restored = ElectionQuorum.of_log(log)
        grant = MastershipCore(shared, log, DiskRegistry(shared, log)).own_grant(E1_1)
        self.assertEqual(ElectionQuorum.of_grant(grant), restored)
        self.assertFalse(restored.has_quorum(voices("own own own")))
        self.assertEqual(restored.bootstrap_members(voices("own other copy"), EVERYBODY), EVERYBODY)
        self.assertEqual(restored.bootstrap_members(voices("own other -"), EVERYBODY), frozenset())
        waits = "a cluster begins when every member is there once: node 3 is not there yet"
        self.assertEqual(restored.hindrance(voices("own other -"), EVERYBODY), waits)

    def test_copy_of_a_copy(self) -> None:
        """Whatever the disk was called when the log named it: it holds what it held then."""
        twice = Grantor("new-c", was="new-a new-b")
        for named, expected in (("new-a", True), ("new-b", True), ("new-c", True), ("new", False), ("new-d", False)):
            self.assertEqual(ElectionQuorum((2,), {2: named}, is_empty=False).may_bootstrap(2, twice), expected, named)

    def test_lost_members(self) -> None:
        """Nobody waits for them, and they are not founders when they come after all; but they still count as voters."""
        rest = EVERYBODY - {3}
        self.assertEqual(FOUNDED.bootstrap_members(voices("own copy -"), rest), rest)
        self.assertEqual(FOUNDED.bootstrap_members(voices("own copy own"), rest), rest)
        self.assertFalse(FOUNDED.has_quorum(voices("own copy -")))
        self.assertEqual(FOUNDED.bootstrap_members({}, frozenset()), frozenset())

    def test_no_disk(self) -> None:
        """For a member that was given up no disk speaks, not even one from before disks had names."""
        given_up = attrs.evolve(FOUNDED, disks={**NAMED, 3: NO_DISK})
        for each in (voice(3, "own"), voice(3, "copy"), Grantor("disk-3"), Grantor("")):
            self.assertFalse(given_up.speaks(3, each) or given_up.may_bootstrap(3, each), each)


class Logs(unittest.TestCase):
    """What a log says of its electorate."""

    def test_as_it_grows(self) -> None:
        """The node itself and the candidate that reads its grant see the same."""
        shared = context()
        log = journal(shared)
        core = MastershipCore(shared, log, DiskRegistry(shared, log))
        rows = tuple(
            MemberRow(node_id, disk_id, True, Standing.NORMAL, 1, 0, level=2) for node_id, disk_id in NAMED.items()
        )
        steps = [
            (None, EMPTY),
            (entry(1), UNNAMED),
            (Entry(2, E1_1, members=MembersEntry(rows, founding=True)), FOUNDING),
            (entry(3), FOUNDED),
            (entry(4, standing(3, Standing.INACTIVE, voter=False)), attrs.evolve(FOUNDED, voters=(1, 2))),
        ]
        for added, expected in steps:
            log.append((added,) if added else ())
            self.assertEqual(ElectionQuorum.of_log(log), expected, added)
            self.assertEqual(ElectionQuorum.of_grant(core.own_grant(E1_1)), expected, added)


class Hindrances(unittest.TestCase):
    """What people read."""

    def test_before_the_first_entry(self) -> None:
        """Who has to come, or to be upgraded."""
        once = "a cluster begins when every member is there once"
        upgrade = "running an older version of the program: start the same one everywhere"
        cases = [
            ("own - -", f"{once}: nodes 2, 3 are not there yet"),
            ("own old -", f"{once}: node 3 is not there yet"),
            ("own own old", f"node 3 is {upgrade}"),
            ("own old old", f"nodes 2, 3 are {upgrade}"),
        ]
        for there, expected in cases:
            self.assertEqual(EMPTY.hindrance(voices(there), EVERYBODY), expected, there)

    def test_no_quorum(self) -> None:
        """How many are needed, and what is the matter with each of the others; an old program only if it matters."""
        copy, old = "a disk that is a copy or was set back", "running an older version of the program"
        cases = [
            (FOUNDED, "own - -", "2 of 3", "nodes 2, 3 are not there"),
            (FOUNDED, "own other -", "2 of 3", "node 3 is not there; node 2 has another disk"),
            (FOUNDED, "own other other", "2 of 3", "nodes 2, 3 have another disk"),
            (FOUNDED, "copy copy -", "2 of 3", f"node 3 is not there; nodes 1, 2 have {copy}"),
            (FOUNDED, "other copy own", "2 of 3", f"node 1 has another disk; node 2 has {copy}"),
            (FOUNDED, "old copy copy", "2 of 3", f"nodes 2, 3 have {copy}; node 1 is {old}"),
            (FOUNDED, "old - -", "2 of 3", "nodes 2, 3 are not there"),
            (FOUNDING, "own own -", "all", "node 3 is not there"),
            (attrs.evolve(FOUNDED, voters=(2, 3)), "- own -", "2 of 2", "node 3 is not there"),
            (attrs.evolve(FOUNDED, voters=(2, 3)), "- own copy", "2 of 2", f"node 1 is not there; node 3 has {copy}"),
        ]
        for election_quorum, there, count, facts in cases:
            expected = f"too few of the disks that the log names are there ({count} are needed): {facts}"
            self.assertEqual(election_quorum.hindrance(voices(there), EVERYBODY), expected, there)

    def test_old_program_alone(self) -> None:
        """It is named when nothing else is in the way, because an operator has given up the disks of the others."""
        there = {1: Grantor("disk-1", level=2), 2: Grantor("disk-2", level=1)}
        text = attrs.evolve(UNNAMED, voters=(1, 2, 3, 4)).hindrance(there, frozenset(there))
        self.assertIn("node 2 is running an older version of the program", text)

    def test_only_if_there_is_one(self) -> None:
        """Whoever is there, with whatever disk: there is a text exactly if they do not elect."""
        for there in map(" ".join, product(("own", "copy", "other", "old", "-"), repeat=3)):
            for election_quorum in (FOUNDED, FOUNDING, EMPTY, attrs.evolve(FOUNDED, voters=(1, 2))):
                found = voices(there)
                elect = election_quorum.has_quorum(found) or bool(election_quorum.bootstrap_members(found, EVERYBODY))
                self.assertEqual(
                    election_quorum.hindrance(found, EVERYBODY) == "", elect, (election_quorum.voters, there)
                )
