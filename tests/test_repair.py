"""Automatic repair of embedded nodes: three of them in this process, over real sockets."""

import os
import shutil
import sys
from pathlib import Path
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.internet.utils import getProcessOutput

from tests import ROOT
from tests.embedded_case import EmbeddedCase, RecordingObserver, Register, reactor
from tests.store.test_corrupt_files import contents
from tests.tiers import extended
from txvbcast import Service, assembly
from txvbcast.config import Config
from txvbcast.core.base.inputs import Identity
from txvbcast.core.disks.newer_logs import ALONE_S
from txvbcast.errors import CorruptStore, NoQuorum, StoreError
from txvbcast.net import quorum_probe
from txvbcast.node.peer_links import PeerLinks
from txvbcast.store import corrupt_files, database, quarantine, segments
from txvbcast.store.sqlite import inspect
from txvbcast.wire.messages import LEVEL_MIN


def lose_database(data_dir: Path) -> None:
    """Corrupt a data directory in a way that opening the store finds."""
    (data_dir / database.DATABASE_NAME).unlink()


def flip_payload(data_dir: Path, payload: bytes) -> None:
    """Flip one bit of the log entry that holds ``payload``."""
    for segment in segments.named(str(inspect(data_dir)["segments"])):
        data = bytearray(segment.path(data_dir).read_bytes())
        if payload in data:
            data[data.index(payload)] ^= 1
            segment.path(data_dir).write_bytes(data)
            return
    raise AssertionError(f"no segment holds {payload!r}")


def alone(config: Config) -> Config:
    """Return the configuration as it was when this node was the only member, and needed no permit to bootstrap."""
    members = tuple(member for member in config.members if member.id == config.node_id)
    return attrs.evolve(config, protocol=attrs.evolve(config.protocol, members=members), bootstrap_permit=None)


class RepairCase(EmbeddedCase):
    async def start_with_data(self) -> None:
        await self.start()
        for payload in (b"first payload", b"second payload", b"last payload"):
            await self.services[0].submit("register", payload)
        await self.until(lambda: len({service.status()["applied"] for service in self.services}) == 1)

    async def stop(self, node_id: int) -> Path:
        """Stop a node and return its data directory."""
        await self.services[node_id - 1].stopService()
        return self.configs[node_id - 1].data_dir

    def restart(self, node_id: int, corruption: CorruptStore | None = None) -> Service:
        """Start a new service for a node; ``halted`` fires with the error that stops it."""
        self.halted: Deferred[list[BaseException]] = Deferred()
        register = self.registers[node_id - 1] = Register()
        halted = self.halted
        service = Service(self.configs[node_id - 1], [register], on_halt=lambda error: halted.callback([error]))
        self.services[node_id - 1], service.corruption = service, corruption
        service.startService()
        return service

    def set_aside(self, node_id: int) -> Any:
        status: Any = self.services[node_id - 1].status()
        return status["disk"]["set_aside"]

    async def assert_repaired(self, node_id: int) -> None:
        await self.services[node_id - 1].listening
        await self.until(self.settled)
        self.assertEqual(len(self.set_aside(node_id)), 1)
        self.assertFalse(self.halted.called)


@extended
class RepairedTests(RepairCase):
    async def test_node_rejoins_and_reports_its_files_until_they_are_removed(self) -> None:
        await self.start_with_data()
        data_dir = await self.stop(3)
        lose_database(data_dir)
        files, listener = contents(data_dir), RecordingObserver()
        service = self.restart(3)
        service.observe(listener)
        self.assertIsNone(service.status()["master"])
        self.failureResultOf(service.submit("register", b"too early"), NoQuorum)
        await self.assert_repaired(3)
        self.assertEqual(self.registers[2].held, b"last payload")
        self.assertIn(("node_repaired", 3), listener.events)
        (folder,) = self.set_aside(3)
        self.assertEqual(contents(Path(folder["path"])), files)
        self.assertIn("log.sqlite is missing", folder["reason"])

        await self.stop(3)
        await self.restart(3).listening
        self.assertEqual(self.set_aside(3), [folder])
        shutil.rmtree(folder["path"])
        await self.until(lambda: not self.set_aside(3))

    async def test_lowest_node_whose_configuration_names_no_peer_is_repaired(self) -> None:
        await self.start_with_data()
        lose_database(await self.stop(1))
        self.configs[0] = alone(self.configs[0])
        self.restart(1)
        await self.assert_repaired(1)
        self.assertEqual(self.registers[0].held, b"last payload")

    async def test_witness_is_repaired(self) -> None:
        config = self.configs[2]
        self.configs[2] = attrs.evolve(config, protocol=attrs.evolve(config.protocol, witness=True))
        await self.start_with_data()
        lose_database(await self.stop(3))
        self.restart(3)
        await self.assert_repaired(3)

    async def test_node_with_a_leftover_hold_is_repaired_and_states_it_meanwhile(self) -> None:
        await self.start_with_data()
        config = self.configs[2]
        self.configs[2] = attrs.evolve(config, protocol=attrs.evolve(config.protocol, hold_level=LEVEL_MIN - 1))
        lose_database(await self.stop(3))
        stated = []
        peer_up = PeerLinks.peer_up

        def record(links: PeerLinks, peer: int, identity: Identity, *args: Any, **kwargs: Any) -> None:
            stated.extend([identity.hold_level] if peer == 3 else [])
            peer_up(links, peer, identity, *args, **kwargs)

        self.patch(PeerLinks, "peer_up", record)
        self.restart(3)
        await self.assert_repaired(3)
        self.assertEqual(set(stated), {LEVEL_MIN - 1})

    async def test_resource_manager_sees_nothing_of_a_corrupt_log(self) -> None:
        await self.start_with_data()
        flip_payload(await self.stop(2), b"second payload")
        self.patch(assembly, "RESTORE_BYTES", 1)
        self.restart(2)
        self.assertEqual(self.registers[1].held, b"")
        await self.assert_repaired(2)
        self.assertEqual(self.registers[1].held, b"last payload")

    async def test_corruption_found_by_the_previous_service_is_repaired(self) -> None:
        await self.start_with_data()
        await self.stop(2)
        self.restart(2, CorruptStore("found at run time"))
        await self.assert_repaired(2)
        self.assertEqual(self.set_aside(2)[0]["reason"], "found at run time")


@extended
class WithoutOnHaltTests(RepairCase):
    """An application without ``on_halt`` can learn of corruption only from ``startService``."""

    #: Starts node 1 before the reactor runs, with a configuration that names no peer.
    PROGRAM = """
import signal, sys, attrs
from twisted.internet import reactor
from txvbcast import Service
from txvbcast.errors import StoreError
from txvbcast.net import quorum_probe

signal.alarm(300)
quorum_probe.TIMEOUT_S = float(sys.argv[2])
config = Service.from_config(sys.argv[1]).config
service = Service(attrs.evolve(config, protocol=attrs.evolve(config.protocol, members=config.members[:1])))
try:
    service.startService()
except StoreError as error:
    print(*error.__notes__)
else:
    service.listening.addCallback(lambda _: (print("repaired"), reactor.stop()))
    reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
    reactor.run()
"""

    def start_program(self, timeout_s: float) -> Deferred[bytes]:
        arguments = ["-c", self.PROGRAM, str(self.configs[0].file), str(timeout_s)]
        return getProcessOutput(sys.executable, arguments, {**os.environ, "PYTHONPATH": str(ROOT)}, errortoo=True)

    async def test_start_raises_only_if_no_repair_is_possible(self) -> None:
        await self.start_with_data()
        data_dir = await self.stop(1)
        lose_database(data_dir)
        shutil.copytree(data_dir, corrupt := self.mktemp())
        self.assertEqual(await self.start_program(40), b"repaired\n")

        for node_id in (3, 2):
            await self.stop(node_id)
        shutil.rmtree(data_dir)
        shutil.copytree(corrupt, data_dir)
        self.assertIn(b"repair is not possible: no other member", await self.start_program(0.1))

        for number in range(corrupt_files.FOLDERS_MAX):
            (data_dir / corrupt_files.DIRECTORY_NAME / str(number)).mkdir(parents=True)
        error = self.assertRaises(CorruptStore, Service(self.configs[0]).startService)
        self.assertIn("check or replace the disk", error.__notes__[0])


@extended
class NotRepairedTests(RepairCase):
    async def assert_halts(self, node_id: int, why: str) -> None:
        """Start a corrupt node, which must halt without serving and leave its files in place."""
        self.patch(quorum_probe, "TIMEOUT_S", 1.5)
        data_dir = self.configs[node_id - 1].data_dir
        files = contents(data_dir)
        service = self.restart(node_id)
        (error,) = await self.halted
        self.assertIsInstance(error, CorruptStore)
        self.assertIn(why, error.__notes__[0])
        self.assertEqual((contents(data_dir), service.listening.called), (files, False))

    async def test_without_a_quorum_the_node_halts(self) -> None:
        await self.start_with_data()
        await self.stop(3)
        lose_database(await self.stop(2))
        await self.assert_halts(2, "no master with a quorum")
        self.assertFalse(corrupt_files.was_repaired(self.configs[1].data_dir))

    async def test_master_of_a_cluster_without_this_node_does_not_count(self) -> None:
        await self.start_with_data()
        for node_id in (3, 2, 1):
            await self.stop(node_id)
        shutil.rmtree(self.configs[0].data_dir)
        self.configs[0] = alone(self.configs[0])
        impostor = self.restart(1)
        await self.until(lambda: impostor.status()["master"] == 1)
        lose_database(self.configs[1].data_dir)
        await self.assert_halts(2, "no master with a quorum")

    async def test_disk_that_was_repaired_too_often_halts(self) -> None:
        await self.start_with_data()
        data_dir = await self.stop(2)
        lose_database(data_dir)
        for number in range(corrupt_files.FOLDERS_MAX):
            (data_dir / corrupt_files.DIRECTORY_NAME / str(number)).mkdir(parents=True)
        await self.assert_halts(2, "check or replace the disk")

    async def test_quarantined_directory_is_rejected_at_once(self) -> None:
        await self.start_with_data()
        data_dir = await self.stop(2)
        lose_database(data_dir)
        quarantine.quarantine(data_dir, "its history differs")
        self.assertIn("its history differs", str(self.assertRaises(StoreError, self.restart, 2)))
        self.assertFalse(corrupt_files.was_repaired(data_dir))

    async def test_stopping_the_service_ends_the_attempt(self) -> None:
        data_dir = self.configs[0].data_dir
        self.services = [Service(self.configs[0])]
        await self.restart(1, CorruptStore("found at run time")).stopService()
        self.assertEqual((self.halted.called, corrupt_files.was_repaired(data_dir)), (False, False))
        await self.restart(1).listening  # the lock and the port are free

    async def test_repaired_node_does_not_bootstrap(self) -> None:
        self.configs[0] = alone(self.configs[0])
        corrupt_files.set_aside(self.configs[0].data_dir, "a flipped bit")
        self.services = [Service(self.configs[0])]
        service = self.restart(1)
        await deferLater(reactor, ALONE_S + 1)
        self.assertEqual((service.status()["master"], service.status()["committed"]), (None, 0))
