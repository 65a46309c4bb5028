"""Simulate an operator, who reads statuses, checks for corruption, takes backups and runs jobs on a faulty cluster."""

import json
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from txvbcast.errors import SubmissionError, Unsafe
from txvbcast.node.formats.backup_format import BackupHeader, pack, unpack
from txvbcast.node.formats.restored_log import RestoredLog
from txvbcast.node.formats.snapshot_format import DeltaHeader
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import between
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.labels import CHECK_MARKER, SCAN_DATABASES
from txvbcast.wire.messages import Entry
from txvbcast.wire.status import CorruptionCheckStatus

#: The mean time between two commands, and the longest that a command or a step of it takes.
COMMAND_EVERY_S: Final = 0.7
COMMAND_S_MAX: Final = 2.0

Command = Callable[[SimNode], Coroutine[Any, Any, None]]


class Operators(SimObserver):
    """A workload of administrative commands, which runs until :meth:`stop` is called. It checks invariant 61."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._commands: tuple[Command, ...] = (self._read_status, self._check_corruption, self._back_up, self._run_job)
        self._outstanding: dict[Deferred[None], SimNode] = {}
        self._jobs = map("job {}".format, count(1))
        self._has_effect: dict[int, bool] = {}
        self._is_stopped = False

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.clock.post(1.0, self._send)

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        self._has_effect[entry.seq] = entry.flight is not None and not dead

    def stop(self) -> None:
        """Begin no further command."""
        self._is_stopped = True

    def unfinished(self) -> Iterator[str]:
        """Describe the commands that have not ended, each as the violation that it is if it never does."""
        for node in self._outstanding.values():
            if node.running:
                yield f"invariant 15: an operator's command on node {node.node_id} receives no response"

    def _send(self) -> None:
        if self._is_stopped:
            return
        self.world.clock.post(self._random.expovariate(1 / COMMAND_EVERY_S), self._send)
        node = self._random.choice(list(self.world.serving.values()))
        if node.able and node.is_listening:
            done = Deferred.fromCoroutine(self._random.choice(self._commands)(node))
            self._outstanding[done] = node
            done.addBoth(self._on_done, done)

    def _on_done(self, result: Failure | None, done: Deferred[None]) -> None:
        del self._outstanding[done]
        if result is not None and not result.check(SubmissionError, Unsafe):
            self.world.clock.post(0.0, result.raiseException)

    def _wait(self, node: SimNode) -> Deferred[None]:
        clock: Any = node.clock
        return deferLater(clock, COMMAND_S_MAX * self._random.random() ** 2)

    async def _read_status(self, node: SimNode) -> None:
        """Require that every report is valid JSON, whatever state the node is in."""
        driver = node.driver
        json.dumps(
            [driver.status(), driver.history(), driver.recent_pauses(), driver.latest_absences(3)], allow_nan=False
        )

    async def _check_corruption(self, node: SimNode) -> None:
        self._require_intact(node, await node.driver.check_corruption(COMMAND_S_MAX))
        if node.driver.resource_managers.dumps.streaming:  # no run lasts until a periodic check is due
            await self._wait(node)
            await node.driver.submit(CHECK_MARKER, SCAN_DATABASES)
            await self._wait(node)
            self._require_intact(node, node.driver.check_status())

    def _require_intact(self, node: SimNode, report: CorruptionCheckStatus | None) -> None:
        if report and report["reason"] and not self.world.given_up:
            raise Violation(f"invariant 61: node {node.node_id} reports corruption in an intact cluster: {report}")

    async def _back_up(self, node: SimNode) -> None:
        """Read a backup slowly, and require that the same entries take effect when it is restored."""
        driver, members = node.driver, tuple(member.id for member in node.driver.config.members)
        snapshot = driver.snapshotter.pin_snapshot()
        seq, level = max(driver.applied, snapshot.seq), driver.view.table.level
        log = tuple(map(encode_entry, between(self.world.applied, snapshot.seq, seq)))
        await self._wait(node)
        if missing := set(snapshot.files) - node.disk.files.keys():
            raise Violation(f"invariant 61: node {node.node_id} has deleted {min(missing)} while a backup reads it")
        deltas = [node.disk.files[each.file][each.begin : each.begin + each.size] for each in snapshot.deltas]
        driver.snapshotter.unpin_snapshot(snapshot)
        header = BackupHeader(seq, "simulation", "simulation", node.node_id, members, 0.0, snapshot.size, level=level)
        restored = RestoredLog(header, members)
        for content in unpack(pack(header, deltas, [log] if log else [])):
            if isinstance(content, DeltaHeader):
                restored.begin_with(content.prefix)
            elif isinstance(content, Entry):
                kept = restored.follow(content)
                if (kept.first, bool(kept.flight)) != (content.first, self._has_effect[content.seq]):
                    raise Violation(f"invariant 61: a restore from node {node.node_id} changes the effect of {content}")

    async def _run_job(self, node: SimNode) -> None:
        """Announce a member's absence as ``vbcast inactive run`` does, prolong it, and end it in one of three ways."""
        random, absences, source = self._random, node.driver.absences, next(self._jobs)
        member = random.choice(node.driver.view.members).id
        absence = await absences.begin("snapshot", 0.5, holdable=False, source=source, wait_s=0.5, member=member)
        key = absences.key_of(absence)
        assert key is not None
        try:
            for _ in range(random.randrange(3)):
                await self._wait(node)
                _, key = absences.renew(key, source, COMMAND_S_MAX)
            other = random.choice(list(self.world.serving.values()))
            with suppress(KeyError, ValueError):  # that node may not know the member or the absence
                if other.able and other.is_listening and random.random() < 0.5:
                    other.driver.absences.end_from(member, source)
                elif other.able and other.is_listening:
                    other.driver.absences.end_by(key, source, "done")
            await self._wait(node)
        finally:
            absence.end("done")
