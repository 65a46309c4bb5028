"""Restore a simulated node's backup into a new simulated cluster."""

from collections.abc import Sequence
from random import Random
from typing import Final

import msgspec

from tests.simulation.copies.ledgers import CopiedLedger
from tests.simulation.machines.databases import Row, SimDatabase
from txvbcast.node.formats.backup_format import BackupHeader, Complete, pack, unpack
from txvbcast.node.formats.restored_log import RestoredLog
from txvbcast.node.formats.snapshot_format import DeltaHeader, End, Packer
from txvbcast.sim.base.callbacks import Callbacks
from txvbcast.sim.base.network import Conditions
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import between
from txvbcast.store.memory import Disk
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.messages import NEW_DISK, Entry, MembersEntry

#: A restored cluster must have applied its log within this time.
RESTORE_S: Final = 30.0
_SNAPSHOT_NAME: Final = "0-0-0-restored"


def read_backup(node: SimNode) -> tuple[int, list[bytes]]:
    """Return the last seq and the chunks of a backup of everything that a node has applied."""
    driver, members = node.driver, tuple(member.id for member in node.driver.config.members)
    snapshot = driver.snapshotter.pin_snapshot()
    seq, level = max(driver.applied, snapshot.seq), driver.view.table.level
    deltas = [node.disk.files[each.file][each.begin : each.begin + each.size] for each in snapshot.deltas]
    driver.snapshotter.unpin_snapshot(snapshot)
    log = tuple(map(encode_entry, between(node.world.applied, snapshot.seq, seq)))
    header = BackupHeader(seq, "simulation", "simulation", node.node_id, members, 0.0, snapshot.size, level=level)
    return seq, list(pack(header, deltas, [log] if log else []))


def _restored_disk(chunks: Sequence[bytes]) -> Disk:
    """Write a backup to the disk of a sole member, as :mod:`txvbcast.store.restore` does to a data directory."""
    disk, contents, packer = Disk(f"{NEW_DISK}restored"), unpack(chunks), Packer()
    header = next(contents)
    assert isinstance(header, BackupHeader)
    log = RestoredLog(header, [1])
    for content in contents:
        if isinstance(content, Entry):
            disk.entries.append(log.follow(content))
        elif not isinstance(content, BackupHeader | Complete):
            if isinstance(content, DeltaHeader):
                packer, content = Packer(), msgspec.structs.replace(content, prefix=log.begin_with(content.prefix))
                disk.begin, disk.state = content.prefix.seq, _SNAPSHOT_NAME
                disk.entries = [Entry(disk.begin, 1, members=MembersEntry(()))]  # a placeholder that is never read
            data = packer.end() if isinstance(content, End) else packer.pack(content)
            disk.files[_SNAPSHOT_NAME] = disk.files.get(_SNAPSHOT_NAME, b"") + data
    disk.entries.append(last := log.end())
    disk.promised_epoch = disk.log_epoch = last.epoch
    disk.committed = last.first - 1
    return disk


class _EmptyDatabase(SimObserver):
    def __init__(self, disk: Disk) -> None:
        self.database = SimDatabase(disk, is_flaky=False)

    def on_life(self, node: SimNode) -> None:
        node.managers[0].attach(node, self.database, Random(0), 0.0)


def restored_rows(chunks: Sequence[bytes]) -> list[Row]:
    """Start a cluster of one node from a backup and an empty database, and return the rows that it ends with.

    :raises Violation: if that node stops. Its error is the cause.
    """
    disk, observers = _restored_disk(chunks), Callbacks(SimObserver)
    observers.add(host := _EmptyDatabase(disk))
    cluster = Cluster(observers, 0, 1, Conditions(), (0.0002, 0.002), None, None, frozenset())
    cluster.disks[1], cluster.further_managers = disk, lambda: [CopiedLedger()]
    cluster.start()
    cluster.run_until(cluster.quiet, RESTORE_S, "the restored cluster", every_s=0.05)
    return host.database.rows
