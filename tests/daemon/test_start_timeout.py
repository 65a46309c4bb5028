"""Tests of the extension of systemd's start timeout while a node restores its database."""

import contextlib
import os
import socket
from pathlib import Path

from twisted.internet.task import Clock
from twisted.trial import unittest

from tests.node.database import Database, Table
from tests.patience import WAIT_S
from tests.polling import until
from txvbcast import Service
from txvbcast.config.file import load
from txvbcast.daemon.systemd import EXTEND_INTERVAL_S, Supervisor
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port

EXTENSION = b"EXTEND_TIMEOUT_USEC=600000000"


class StartTimeoutTests(unittest.TestCase):
    def setUp(self):
        name = f"txvbcast-start-{os.getpid()}"
        self.systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.addCleanup(self.systemd.close)
        self.systemd.bind(f"\0{name}")
        self.clock = Clock()
        self.supervisor = Supervisor(self.clock, {"NOTIFY_SOCKET": f"@{name}"})

    def poll(self):
        self.clock.advance(EXTEND_INTERVAL_S)
        received = []
        with contextlib.suppress(BlockingIOError):
            while True:
                received.append(self.systemd.recv(100))
        return received

    def start(self, config, database):
        service = Service(config, [Table(database)], on_halt=self.fail)
        self.addCleanup(service.stopService)
        service.startService()
        return service

    async def test_start_is_extended_only_during_a_restore_without_an_outage(self):
        base_port, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        (path,) = write_cluster(Path(self.mktemp()), 1, ["127.0.0.1"], base_port, "restoring", insecure=True)
        first = self.start(load(path), Database())
        await first.listening
        await first.submit("table", b"a", "2pc", timeout=WAIT_S)
        await first.driver.rewrite_snapshot()
        await first.stopService()

        for method, expected in ("start", []), ("restore", [EXTENSION]):
            database = Database(held={method})
            node = self.start(load(path), database)
            self.supervisor.extend_start(lambda node=node: node.driver.resource_managers.databases.is_restoring)
            await until(lambda database=database: database.waiting)
            self.poll()
            self.assertEqual([self.poll(), self.poll()], [expected, expected])
            database.status.unavailable("down")
            self.assertEqual(self.poll(), [])
            database.status.available()
            self.assertEqual(self.poll(), expected)
            database.release()
            await node.listening
            self.assertEqual(self.poll(), [])
            await node.stopService()

    def test_nothing_is_extended_after_the_start(self):
        self.supervisor.extend_start(lambda: True)
        self.assertEqual(self.poll(), [EXTENSION] * 2)
        self.supervisor.end_start()
        self.supervisor.end_start()
        self.assertEqual((self.poll(), self.clock.getDelayedCalls()), ([], []))

    def test_nothing_is_scheduled_without_systemd(self):
        Supervisor(self.clock, {}).extend_start(lambda: True)
        self.assertEqual(self.clock.getDelayedCalls(), [])
