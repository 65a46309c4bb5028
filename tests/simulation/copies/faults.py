"""The faults of a copy run: stray rows, omitted managers, outages and new disks."""

from collections.abc import Callable
from random import Random
from typing import Final

from tests.simulation.copies.hosts import DatabaseHosts
from tests.simulation.copies.ledgers import stray_row
from tests.simulation.copies.options import CopyOptions, Difference, NewDisk, Occasion, Omission
from tests.simulation.faults.injection import FaultInjector
from tests.simulation.machines.databases import FAULT_S_MAX, INITIAL_ROW, Ledger, SimDatabase
from txvbcast.sim.node import SimNode
from txvbcast.store.memory import Disk

#: The periods in which the first difference or omission begins, and in which the first new disk is due.
BEGINS_S: Final = (2.0, 5.0)
NEW_DISK_S: Final = (5.0, 10.0)
#: The longest time from one new disk to the next.
NEXT_DISK_S: Final = 4.0
#: The times for which a member is down after it has lost its data directory. Checks fall within the longer ones.
DOWN_S: Final = (0.05, 3.0, 6.0)
#: The time for which members are down if the stray rows appear meanwhile.
OUTAGE_S: Final = 4.0
#: The interval between the restarts that remove the manager from all nodes.
ROLLING_S: Final = 0.7
POLL_INTERVAL_S: Final = 0.1


class CopyFaults:
    """Injects the faults that ``options`` ask for, until the injector's faults are stopped.

    :param back_up: asks a node for a backup.
    """

    def __init__(
        self,
        options: CopyOptions,
        random: Random,
        injector: FaultInjector,
        hosts: DatabaseHosts,
        back_up: Callable[[SimNode], None],
    ) -> None:
        self._back_up = back_up
        self._differing_at_new_disk = 0
        self._options = options
        self._random = random
        self._injector = injector
        self._hosts = hosts
        self._world = injector.world
        self._new_disks = list(options.new_disks)
        self._differing_later: list[int] = []

    def begin(self) -> None:
        """Schedule the faults."""
        options, random, members = self._options, self._random, list(self._world.serving)
        random.shuffle(members)
        if random.random() < 0.5:  # the first node is usually the master, which a new disk asks first
            members.sort(key=lambda node_id: node_id != 1)
        at_s = random.uniform(*BEGINS_S)
        count = {Difference.NONE: 0, Difference.ONE: 1, Difference.TWO: 2, Difference.ALL: len(members)}
        differing = members[: count[options.difference]]
        if options.during_outage:
            self._differing_later, differing = differing, []
        elif differing and options.occasion is Occasion.BACKUP:
            self._later(at_s, self._differ_before_backup, differing.pop(0))
        elif differing and options.occasion is Occasion.NEW_DISK:
            self._differing_at_new_disk = differing.pop(0)
        for node_id in differing:
            self._later(at_s, self._add_stray_row, node_id)
            at_s += random.uniform(0.0, NEW_DISK_S[1]) if options.difference is Difference.TWO else 0.0
        at_s = random.uniform(*BEGINS_S)
        omitting = {Omission.LATER: [random.choice(members)], Omission.EVERYWHERE: members}.get(options.omission, [])
        for number, node_id in enumerate(omitting):
            self._later(at_s + number * ROLLING_S, self._omit, node_id)
        self._later(random.uniform(*NEW_DISK_S), self._add_disk)
        self._later(1.0 + random.expovariate(1 / options.outage_every_s), self._interrupt)

    def _later(self, delay_s: float, function: Callable[..., None], *args: object) -> None:
        def call() -> None:
            if not self._injector.faults_stopped:
                function(*args)

        self._injector.later(delay_s, call)

    def _add_stray_row(self, node_id: int) -> None:
        rows = self._hosts.databases[node_id].rows
        if INITIAL_ROW not in rows:  # it is about to be replaced
            self._later(POLL_INTERVAL_S, self._add_stray_row, node_id)
            return
        self._world.note(f"stray_row at node {node_id}")
        rows.insert(1, stray_row(node_id))

    def _differ_before_backup(self, node_id: int) -> None:
        node = self._world.nodes[node_id]
        if node.able and node.is_listening and INITIAL_ROW in self._hosts.databases[node_id].rows:
            self._add_stray_row(node_id)
            self._back_up(node)
        else:
            self._later(POLL_INTERVAL_S, self._differ_before_backup, node_id)

    def _omit(self, node_id: int) -> None:
        self._world.note(f"omitted at node {node_id}")
        self._world.omitted_managers[node_id] = {Ledger.name}
        self._injector.kill(node_id)

    def _interrupt(self) -> None:
        random, hosts = self._random, self._hosts
        self._later(random.expovariate(1 / self._options.outage_every_s), self._interrupt)
        node_id, fault = random.choice(sorted(hosts.databases)), random.choice(["hang", "outage"])
        self._world.note(f"{fault} of the database of node {node_id}")
        hosts.set_fault(node_id, fault)
        self._injector.later(random.random() * FAULT_S_MAX, hosts.set_fault, node_id, "")

    def _add_disk(self) -> None:
        """Begin the next new disk. The manual allows one at a time, while the others have a quorum."""
        if not self._new_disks:
            return
        world, injector = self._world, self._injector
        node_id = self._random.choice(list(world.serving))
        are_normal = all(node.able and node.driver.view.is_normal for node in world.present.values())
        is_last = self._hosts.ledgers.keys() == {node_id}  # the others' snapshots may lack its manager
        if is_last or not (are_normal and injector.disks_are_registered and injector.is_expendable(node_id)):
            self._later(POLL_INTERVAL_S, self._add_disk)
            return
        self._later(self._random.uniform(1.0, NEXT_DISK_S), self._add_disk)
        if differing := self._differing_at_new_disk:
            self._differing_at_new_disk = 0
            self._add_stray_row(differing)
        if (kind := self._new_disks.pop(0)) is NewDisk.JOINED:
            if self._options.omission is Omission.EVERYWHERE:
                world.omitted_managers[max(world.nodes) + 1] = {Ledger.name}
            injector.inject("joined")
        else:
            self._lose_directory(node_id, kind)

    def _lose_directory(self, node_id: int, kind: NewDisk) -> None:
        world, hosts, disk = self._world, self._hosts, Disk(self._injector.new_disk_id())
        world.note(f"{kind.value}_database of node {node_id}, which has lost its data directory")
        world.configure(node_id, self._injector.newest.node_id)
        world.crash(node_id)
        world.change_disk(node_id, disk)
        if kind is NewDisk.EMPTIED:
            hosts.databases[node_id] = SimDatabase(disk)
        if self._differing_later:
            self._differ_during_outage(node_id)
        else:
            self._injector.revive(node_id, self._random.choice(DOWN_S))

    def _differ_during_outage(self, lost: int) -> None:
        """Keep the largest minority down, including the node ``lost``, and add the stray rows."""
        world, differing, self._differing_later = self._world, self._differing_later, []
        others = [node_id for node_id in world.serving if node_id not in (lost, *differing)]
        for node_id in [lost, *others[: max(0, (len(world.serving) - 3) // 2)]]:
            if world.nodes[node_id].running:
                world.crash(node_id)
            self._injector.revive(node_id, OUTAGE_S)
        for node_id in differing:
            self._add_stray_row(node_id)
