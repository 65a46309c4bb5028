"""Automatic repair of a corrupt data directory: move its files aside, so that the node can rejoin without data."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from twisted.internet.defer import DeferredLock
from twisted.logger import Logger

from txvbcast import errors
from txvbcast.net.quorum_probe import TIMEOUT_S, QuorumProbe, may_have_peers
from txvbcast.node.databases.doubt_record import read_doubts
from txvbcast.node.driver import Driver
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.service.components import Components
from txvbcast.service.running_node import NodeCallbacks
from txvbcast.service.stopped_node import StoppedNode
from txvbcast.store import corrupt_files
from txvbcast.store.directory import DirectoryLock
from txvbcast.store.sqlite import SqliteStore, read_comparisons

log = Logger()


class Repair(StoppedNode):
    """An attempt to repair a corrupt data directory. It stands in for the running node until the repair ends."""

    def __init__(self, components: Components, resource_managers: ResourceManagers, callbacks: NodeCallbacks) -> None:
        super().__init__(components, resource_managers, callbacks)
        self._components = components
        self._probe: QuorumProbe | None = None
        self._in_progress = DeferredLock()
        self._is_stopped = False

    async def run(self, corruption: errors.CorruptStore, store: SqliteStore | None) -> corrupt_files.SetAside | None:
        """Set the corrupt files aside if the cluster has a quorum without this node.

        :param store: the corrupt store, if it is open.  It is closed first.
        :returns: the files that were set aside, or None if :meth:`stop` was called first.
        :raises CorruptStore: ``corruption``, with a note on why it cannot be repaired.
        """
        reason = errors.reason_of(corruption)
        log.warn(
            "the data directory is corrupt; looking for a master that has a quorum without this node ({reason})",
            reason=reason,
        )
        async with self._in_progress:
            if store is not None:
                await store.close()
            with _failing_with(corruption):
                return await self._set_aside_if_safe(reason)

    async def stop(self) -> None:
        """Cancel the attempt, and wait until it has released the data directory and the peer port."""
        self._is_stopped = True
        if self._probe is not None:
            self._probe.stop()
        await self._in_progress.run(lambda: None)

    async def _set_aside_if_safe(self, reason: str) -> corrupt_files.SetAside | None:
        components = self._components
        data_dir = components.config.data_dir
        with ExitStack() as at_end:
            at_end.callback(DirectoryLock.take(data_dir).release)
            _check_repairable(data_dir)
            self._probe = QuorumProbe(components.config, components.reactor, components.credentials)
            master = None if self._is_stopped else await self._probe.find_master()
            if self._is_stopped:
                return None
            if master is None:
                raise errors.NoQuorum(f"no master with a quorum responded within {TIMEOUT_S:.0f} s")
            log.info("node {master} is master and has a quorum without this node", master=master)
            return corrupt_files.set_aside(data_dir, reason)


def raise_if_unrepairable(components: Components, corruption: errors.CorruptStore) -> None:
    """Raise ``corruption`` if a repair is certain to fail. This may block, but only while the reactor does not run."""
    with _failing_with(corruption):
        _check_repairable(components.config.data_dir)
        if not (components.reactor.running or may_have_peers(components.config)):
            raise errors.NoQuorum(f"no other member is configured, and none connected within {TIMEOUT_S:.0f} s")


def _check_repairable(data_dir: Path) -> None:
    """Raise StoreError if the repair needs an operator. A new disk would decide a difference against this node."""
    corrupt_files.check_repairable(data_dir)
    if names := read_doubts(lambda: read_comparisons(data_dir)).undecided:
        raise errors.StoreError(
            f"the database of resource manager {names[0]} differs from another member's, which would replace it, "
            "although no majority has shown which is right",
            remedy="save a copy of it, and rebuild this node; see docs/operations/databases.md#differing-databases",
        )


@contextmanager
def _failing_with(corruption: errors.CorruptStore) -> Iterator[None]:
    try:
        yield
    except (errors.StoreError, errors.NoQuorum) as error:
        corruption.add_note(f"automatic repair is not possible: {error}")
        raise corruption from None


def report_repair(driver: Driver, set_aside: corrupt_files.SetAside) -> None:
    """Log a completed repair, and publish its ``node_repaired`` event."""
    reason = f"moved the corrupt files to {set_aside.path}; rejoining the cluster as a new disk"
    log.warn("{reason}; delete the corrupt files once this node has caught up", reason=reason)
    driver.emit_event(
        {"kind": "node_repaired", "reason": reason, "path": str(set_aside.path), "corruption": set_aside.reason}
    )
