"""Tests of raising the open file limit and dividing it between the ports."""

import json
import subprocess
import sys

from twisted.trial import unittest

from tests.cluster.running import ROOT

PROGRAM = """
import json, resource, sys
from twisted.logger import globalLogPublisher, formatEvent
from txvbcast.api.fd_limits import share
soft, hard, clients, etcd = map(int, sys.argv[1:])
resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
said = []
globalLogPublisher.addObserver(lambda event: said.append(formatEvent(event)))
shares = share(clients, members=3, etcd_max=etcd)
print(json.dumps([shares.clients, shares.requests, resource.getrlimit(resource.RLIMIT_NOFILE)[0], said, shares.etcd]))
"""


class LimitTests(unittest.TestCase):
    """Each test runs in a subprocess with its own open file limit."""

    def share(self, soft: int, hard: int, clients: int = 512, etcd: int = 0) -> tuple[int, int, int, list[str]]:
        """Return the client limit, the HTTP request limit, the resulting open file limit, and the log lines."""
        command = [sys.executable, "-c", PROGRAM, str(soft), str(hard), str(clients), str(etcd)]
        ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        self.assertEqual(ended.returncode, 0, ended.stderr)
        clients, requests, limit, said, self.etcd_connections = json.loads(ended.stdout)
        return clients, requests, limit, said

    def test_sufficient_limit_is_left_unchanged(self) -> None:
        self.assertEqual(self.share(4096, 4096), (512, 1024, 4096, []))

    def test_low_soft_limit_is_raised_only_as_far_as_needed(self) -> None:
        clients, requests, limit, said = self.share(1024, 4096)
        self.assertEqual((clients, requests, said), (512, 1024, []))
        self.assertTrue(512 + 1024 < limit < 4096)

    def test_low_hard_limit_reduces_http_requests_first_and_logs_a_warning(self) -> None:
        clients, requests, limit, (said,) = self.share(256, 1024)
        self.assertEqual((clients, limit), (512, 1024))
        self.assertGreater(requests, 64)
        for words in (
            "the open file limit is 1024",
            "limits.clients (512)",
            "LimitNOFILE=",
            "ulimit -n",
            "accepting only 512 clients",
        ):
            self.assertIn(words, said)

    def test_very_low_limit_also_reduces_clients(self) -> None:
        clients, requests, _, said = self.share(1024, 1024, clients=5000)
        self.assertTrue(500 < clients < 1024 - requests)
        self.assertEqual(requests, 64)
        self.assertEqual(len(said), 1)
        self.assertEqual(self.share(256, 256)[:2], (16, 16))

    def test_each_of_two_http_ports_gets_its_own_budget(self) -> None:
        self.assertEqual(self.share(1024, 4096, etcd=1024)[:2], (512, 1024))
        clients, requests, _, _ = self.share(1024, 1024, clients=5000, etcd=1024)
        self.assertTrue(300 < clients < 1024 - 2 * requests)
        self.assertEqual(requests, 64)
        self.assertEqual(self.share(256, 256, etcd=1024)[:2], (16, 16))

    def test_etcd_port_gets_its_setting_or_what_the_other_ports_leave(self) -> None:
        for wanted in (10, 2000):
            clients, requests, limit, said = self.share(1024, 4096, etcd=wanted)
            self.assertEqual((clients, requests, self.etcd_connections, said), (512, 1024, wanted, []))
            self.assertGreater(limit, clients + requests + wanted)
        clients, requests, limit, (line,) = self.share(1024, 4096, etcd=16_384)
        self.assertEqual((clients, requests, limit), (512, 1024, 4096))
        self.assertTrue(2000 < self.etcd_connections < 4096 - 512 - 1024)
        self.assertIn(f"accepts only {self.etcd_connections} of 16384 connections (etcd.connections)", line)
        self.assertEqual((self.share(256, 256, etcd=16_384)[1], self.etcd_connections), (16, 16))
