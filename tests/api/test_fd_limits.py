"""Tests of raising the open file limit and dividing it between the ports."""

from __future__ import annotations

import json
import subprocess
import sys

from twisted.trial import unittest

from tests.cluster.running import ROOT

PROGRAM = """
import json, resource, sys
from twisted.logger import globalLogPublisher, formatEvent
from txvbcast.api.fd_limits import share
soft, hard, clients, http_ports = map(int, sys.argv[1:])
resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
said = []
globalLogPublisher.addObserver(lambda event: said.append(formatEvent(event)))
shares = share(clients, members=3, http_ports=http_ports)
print(json.dumps([shares.clients, shares.requests, resource.getrlimit(resource.RLIMIT_NOFILE)[0], said]))
"""


class LimitTests(unittest.TestCase):
    """Each test runs in a subprocess with its own open file limit."""

    def share(self, soft: int, hard: int, clients: int = 512, http_ports: int = 1) -> tuple[int, int, int, list[str]]:
        """Return the client limit, the HTTP request limit, the resulting open file limit, and the log lines."""
        command = [sys.executable, "-c", PROGRAM, str(soft), str(hard), str(clients), str(http_ports)]
        ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        self.assertEqual(ended.returncode, 0, ended.stderr)
        found: tuple[int, int, int, list[str]] = tuple(json.loads(ended.stdout))
        return found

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
        self.assertEqual(self.share(1024, 4096, http_ports=2)[:2], (512, 1024))
        clients, requests, _, _ = self.share(1024, 1024, clients=5000, http_ports=2)
        self.assertTrue(300 < clients < 1024 - 2 * requests)
        self.assertEqual(requests, 64)
        self.assertEqual(self.share(256, 256, http_ports=2)[:2], (16, 16))
