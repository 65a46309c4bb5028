"""The limit of open files: raised if that may be, else told, and shared."""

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
    """In processes with limits of their own."""

    def share(self, soft: int, hard: int, clients: int = 512, http_ports: int = 1) -> tuple[int, int, int, list[str]]:
        """Clients, requests by HTTP, the limit afterwards, and what is logged."""
        command = [sys.executable, "-c", PROGRAM, str(soft), str(hard), str(clients), str(http_ports)]
        ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        self.assertEqual(ended.returncode, 0, ended.stderr)
        found: tuple[int, int, int, list[str]] = tuple(json.loads(ended.stdout))
        return found

    def test_enough(self) -> None:
        self.assertEqual(self.share(4096, 4096), (512, 1024, 4096, []))

    def test_raised(self) -> None:
        """As far as it is needed."""
        clients, requests, limit, said = self.share(1024, 4096)
        self.assertEqual((clients, requests, said), (512, 1024, []))
        self.assertTrue(512 + 1024 < limit < 4096)

    def test_told(self) -> None:
        """All clients find a place as long as that leaves some to HTTP."""
        clients, requests, limit, (said,) = self.share(256, 1024)
        self.assertEqual((clients, limit), (512, 1024))
        self.assertGreater(requests, 64)
        for words in (
            "may have 1024 open files",
            "limits.clients (512)",
            "LimitNOFILE=",
            "ulimit -n",
            "takes 512 clients",
        ):
            self.assertIn(words, said)

    def test_few(self) -> None:
        """Then fewer clients do."""
        clients, requests, _, said = self.share(1024, 1024, clients=5000)
        self.assertTrue(500 < clients < 1024 - requests)
        self.assertEqual(requests, 64)
        self.assertEqual(len(said), 1)
        self.assertEqual(self.share(256, 256)[:2], (16, 16))

    def test_two_ports_for_requests(self) -> None:
        """Each has its share."""
        self.assertEqual(self.share(1024, 4096, http_ports=2)[:2], (512, 1024))
        clients, requests, _, _ = self.share(1024, 1024, clients=5000, http_ports=2)
        self.assertTrue(300 < clients < 1024 - 2 * requests)
        self.assertEqual(requests, 64)
        self.assertEqual(self.share(256, 256, http_ports=2)[:2], (16, 16))
