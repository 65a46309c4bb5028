"""Simulate clients that erase a secret: they put it, delete it, compact at that revision, and defragment their node."""

from contextlib import suppress
from itertools import count
from random import Random
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred

from txvbcast.errors import StoreError, SubmissionError
from txvbcast.kv.retention import ResultRetention
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.kv_operations import Command, Compact, DeleteRangeOp, PutOp, decode_outcome, encode_command

#: The mean time between two attempts of one node's client.
INTERVAL_S: Final = 4.0


class Compactions(SimObserver):
    """An observer that runs such a client on each node, and checks the node's snapshot and key history.

    :ivar erased: the number of secrets that were erased.
    """

    def __init__(self, random: Random) -> None:
        self.erased = 0
        self._random = random
        self._numbers = count()
        self._is_stopped = False

    def on_life(self, node: SimNode) -> None:
        """Start the node's client. Only some nodes keep compacted events, which must make no difference."""
        if node.kv_managers:
            if self._random.random() < 0.5:
                ResultRetention(node.kv_managers[0], node.clock)
            self._schedule(node)

    def stop(self) -> None:
        """Begin no further attempt."""
        self._is_stopped = True

    def _schedule(self, node: SimNode) -> None:
        node.clock.callLater(self._random.expovariate(1 / INTERVAL_S), self._begin, node)

    def _begin(self, node: SimNode) -> None:
        def fail_run(failure: Any) -> None:
            self.world.clock.post(0.0, failure.raiseException)

        if not self._is_stopped:
            Deferred.fromCoroutine(self._erase(node)).addCallbacks(lambda _: self._schedule(node), fail_run)

    async def _erase(self, node: SimNode) -> None:
        key = b"key %d" % next(self._numbers)
        secret, driver, kv = b"<secret of %b>" % key, node.driver, node.kv_managers[0]

        async def execute(command: Command) -> int:
            return decode_outcome((await driver.submit(kv.name, encode_command(command))).result).revision

        if not kv.store.discards:
            return
        with suppress(SubmissionError, StoreError):
            await execute(PutOp(key, secret))
            await execute(Compact(await execute(DeleteRangeOp(key, key + b"\0"))))
            applied = await driver.read_barrier()
            await driver.rewrite_snapshot()
            self._check_snapshot(node, secret, applied)

    def _check_snapshot(self, node: SimNode, secret: bytes, applied: int) -> None:
        """Check what a backup would read: the snapshot, and the log after it."""
        snapshot = node.driver.snapshotter.pin_snapshot()
        node.driver.snapshotter.unpin_snapshot(snapshot)
        if snapshot.prefix.seq < applied or any(secret in node.disk.files[name] for name in snapshot.files):
            raise Violation(f"invariant 36: a backup of node {node.node_id} holds {secret!r} after a defragmentation")
        self.erased += 1

    def on_end(self) -> None:
        """Check that the nodes that have applied the same entries have the same key history."""
        histories: dict[int, bytes] = {}
        for node in self.world.serving.values():
            store = node.kv_managers[0].store
            rows = msgspec.msgpack.encode([store.watched_after, *store.history.all_rows()])
            if histories.setdefault(node.driver.applied, rows) != rows:
                raise Violation(f"invariant 36: the key history of node {node.node_id} differs from another node's")
