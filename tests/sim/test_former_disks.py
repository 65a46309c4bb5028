"""A machine that was replaced, and connects while its replacement is in an announced absence.

The simulated network accepts every such link, so these tests also show what a node does about one that is already up.
"""

import attrs
from msgspec.structs import replace
from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.config import Address, ProtocolConfig
from txvbcast.core.base.inputs import Identity
from txvbcast.core.base.membership_table import Member
from txvbcast.core.disks.former_disks import FormerDisks
from txvbcast.core.disks.member_entries import admission_entry
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import Addresses, Entry, MembersEntry, Standing

MOVED = Address("127.0.0.9", 8400)
EXPECTED_S = 10.0


class MovingWorld(World):
    """A cluster in which the disk ``new-second`` is on a machine with another address."""

    def config_of(self, node_id: int) -> ProtocolConfig:
        config = super().config_of(node_id)
        if node_id not in self.disks or self.disks[node_id].disk_id != "new-second":
            return config
        members = tuple(attrs.evolve(each, peer=MOVED) if each.id == node_id else each for each in config.members)
        return attrs.evolve(config, members=members)


class ReplacedFollowerTests(unittest.SynchronousTestCase):
    """A cluster of five, in which a machine at another address has replaced that of one member."""

    replaced = 5

    def setUp(self) -> None:
        self.world = world = MovingWorld(1, 5)
        world.run_until(world.quiet, 30.0, "the cluster has started")
        self.old_disk, self.old = world.disks[self.replaced], world.nodes[self.replaced].identity()
        self.others = sorted(world.nodes.keys() - {self.replaced})
        self.boot(Disk("new-second"))
        world.run_until(lambda: world.quiet() and world.master() == 1, 60.0, "the replacement is normal", 0.05)
        self.assertEqual(self.row(2).peer, str(MOVED))

    def row(self, observer: int) -> Member:
        return self.world.nodes[observer].driver.view.table[self.replaced]

    def boot(self, disk: Disk) -> None:
        if self.world.nodes[self.replaced].running:
            self.world.crash(self.replaced)
        self.world.change_disk(self.replaced, disk)
        self.world.restart(self.replaced)

    def announce(self) -> None:
        self.world.nodes[self.replaced].driver.absences.begin("snapshot", EXPECTED_S, source="backup")
        self.world.run(0.5)

    def return_without_a_link_to_node_3(self) -> None:
        world = self.world
        self.announce()
        world.network.cut_off([(3, self.replaced)])
        world.network.break_link(3, self.replaced, "the pause has broken it")
        world.nodes[self.replaced].driver.absences.end_from(self.replaced, "backup")
        world.run_until(lambda: self.row(3).standing is Standing.NORMAL, 5.0, "the absence has ended")
        world.run(0.2)

    def rejecting(self, identity: Identity) -> list[int]:
        """Return the other nodes that would reject a link from this process."""
        return [k for k in self.others if self.world.nodes[k].driver.peers.former_disk_reason(self.replaced, identity)]

    def check_waits_until_overdue(self) -> None:
        world = self.world
        world.run(EXPECTED_S / 2)
        self.assertEqual({self.row(k).disk_id for k in self.others}, {"new-second"})
        self.assertEqual(self.rejecting(self.old), self.others)
        world.run_until(lambda: self.row(2).disk_id == self.old.disk_id, 5 * EXPECTED_S, "it is re-admitted", 0.05)
        world.run_until(world.quiet, 30.0, "it is normal", 0.05)

    def test_former_disk_is_readmitted_only_when_the_absence_is_overdue(self) -> None:
        self.announce()
        self.boot(self.old_disk)
        self.check_waits_until_overdue()

    def test_former_disk_waits_although_all_other_nodes_restart(self) -> None:
        self.announce()
        self.boot(self.old_disk)
        for node_id in self.others:
            self.world.crash(node_id)
        for node_id in self.others:
            self.world.restart(node_id)
        self.check_waits_until_overdue()

    def test_absence_counts_from_when_it_is_stored_and_becomes_overdue_without_a_master(self) -> None:
        world = self.world
        for node_id in self.others[2:]:
            world.disk_factor[node_id] = 1e6
        world.disk_factor[self.replaced] = 1e6
        self.announce()
        for node_id in world.nodes:
            world.crash(node_id)
        self.others = [self.others[1]]
        world.restart(self.others[0])
        view = world.nodes[self.others[0]].driver.view
        world.run_until(lambda: view.table[self.replaced].standing is Standing.INACTIVE, 1.0, "it has read its log")
        self.assertEqual(self.rejecting(self.old), self.others)
        world.run(EXPECTED_S)
        self.assertIs(view.dispatched_table[self.replaced].standing, Standing.NORMAL)
        self.assertEqual(self.rejecting(self.old), self.others)
        world.run_until(lambda: not self.rejecting(self.old), 4 * EXPECTED_S, "the absence is overdue", 0.05)

    def test_master_that_learns_of_the_absence_after_the_link_admits_nothing(self) -> None:
        self.announce()
        disks = self.world.nodes[self.world.master()].driver.replica.disks
        for addresses, is_admitted in ((self.old.addresses, False), (Addresses(str(MOVED)), True)):
            disks.on_link(self.replaced, identity := replace(self.old, addresses=addresses, start=0))
            disks.context.add_link(self.replaced, identity)
            self.assertEqual(admission_entry(disks, disks.journal.table[self.replaced]) is not None, is_admitted)

    def test_node_that_was_down_at_the_announcement_closes_its_link_and_admits_nothing(self) -> None:
        world, late = self.world, self.others[0]
        world.crash(late)
        world.run(3.0)
        self.announce()
        self.boot(self.old_disk)
        world.restart(late)
        view = world.nodes[late].driver.view
        world.run_until(lambda: self.replaced in view.links, 5.0, "the late node is linked with the old machine")
        world.run_until(lambda: self.replaced not in view.links, 1.0, "the late node has closed that link")
        self.check_waits_until_overdue()

    def test_former_disk_is_accepted_without_an_absence(self) -> None:
        self.assertEqual(self.rejecting(self.old), [])

    def test_only_a_former_disk_from_another_address_is_rejected(self) -> None:
        self.announce()
        old, current = self.old, self.world.nodes[self.replaced].identity()
        here, elsewhere = current.addresses, old.addresses
        renamed = replace(old, disk_id="new-renamed", was=old.disk_id)
        same_name = replace(old, addresses=here, is_other_host=True)
        cases = {
            "the old machine": (old, True),
            "the old machine, which distrusts its disk": (renamed, True),
            "the old machine, whose name now means the new one": (same_name, True),
            "a former disk at a third address": (replace(old, addresses=Addresses("third:1"), has_moved=True), True),
            "a revert to a former disk": (replace(old, addresses=here), False),
            "a revert that the node has noticed": (replace(renamed, addresses=here), False),
            "a former disk that states no address": (replace(old, addresses=Addresses()), False),
            "an old backup on a new machine": (replace(renamed, addresses=Addresses("third:1"), has_moved=True), False),
            "the registered disk, moved": (replace(current, addresses=elsewhere, incarnation=1), False),
            "a copy of the registered disk": (replace(old, disk_id="new-copy", was=current.disk_id), False),
            "an empty disk": (Identity(1, "new-third", addresses=elsewhere), False),
            "a disk that was registered later": (replace(old, incarnation=2 * current.incarnation), False),
            "a disk with a newer log": (replace(old, log_epoch=current.log_epoch, stored=10**6), False),
        }
        for name, (identity, is_rejected) in cases.items():
            self.assertEqual(self.rejecting(identity), self.others if is_rejected else [], name)

    def append(self, change: MembersEntry) -> FormerDisks:
        """Append an entry to the log of node 3 alone. The cluster must not run afterwards."""
        replica = self.world.nodes[3].driver.replica
        replica.journal.append((Entry(replica.journal.tail + 1, replica.journal.log_epoch, members=change),))
        return replica.disks.former

    def test_listed_and_advertised_address_are_both_the_members_own(self) -> None:
        self.announce()
        former = self.append(MembersEntry((self.row(3).row(peer="listed:1"),)))
        stating = [replace(self.old, addresses=Addresses(peer)) for peer in ("listed:1", str(MOVED), "other:1")]
        self.assertEqual([bool(former.rejection_reason(self.replaced, each)) for each in stating], [False, False, True])

    def test_removed_member_is_forgotten(self) -> None:
        former = self.append(MembersEntry((), removed=(self.replaced,)))
        self.assertEqual(list(former.awaited), [self.replaced])
        self.assertEqual((former.readmitted_members(), former.awaited), ([], {}))

    def test_node_without_a_link_to_the_returned_member_keeps_rejecting_until_it_has_one(self) -> None:
        world = self.world
        self.return_without_a_link_to_node_3()
        self.assertEqual(self.rejecting(self.old), [3])
        world.network.heal()
        world.run_until(lambda: not self.rejecting(self.old), 3.0, "node 3 is linked with the member")

    def test_failure_after_the_absence_ends_the_wait(self) -> None:
        world = self.world
        self.return_without_a_link_to_node_3()
        world.crash(self.replaced)
        world.run_until(lambda: not self.rejecting(self.old), EXPECTED_S / 2, "the member has failed")


class ReplacedMasterTests(ReplacedFollowerTests):
    """The same for the member that is master whenever it is normal."""

    replaced = 1
