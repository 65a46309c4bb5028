"""What users of ``vbcast`` get wrong: the port, the payload; and how long a node that is silent keeps them."""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
from typing import Any

from twisted.internet.threads import deferToThread

from tests.cli.test_commands import CliCase
from tests.test_service import EmbeddedCase
from txvbcast.cli import http_client
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.http_client import Api


class Ports(EmbeddedCase):
    """The ports of a real node."""

    async def test_which_port_it_is(self) -> None:
        """Those that are not for HTTP are called by their names."""
        await self.start()
        listen = self.configs[0].listen
        for address, name in ((listen.peer, "the port for nodes (listen.peer)"),
                              (listen.client, "the port for clients (listen.client)")):  # fmt: skip
            with self.assertRaises(CommandError) as caught:
                await deferToThread(Api(f"http://{address}").get, "/v1/status")
            self.assertIn(f"{name}; --node needs the address of a node's port for HTTP", caught.exception.message)
            self.assertTrue(caught.exception.message.isprintable())


class Commands(CliCase):
    """A node that the test plays."""

    async def test_something_else(self) -> None:
        """What it says is shown as text, and not all of it."""
        message = await self.fails(3, "status", says=r"it says '\x1b[2J\xff", node=self.canned(b"\x1b[2J\xff" * 50))
        self.assertTrue(message.strip().isprintable())
        self.assertLess(len(message), 400)

    async def test_a_payload_that_the_store_refuses(self) -> None:
        """Committed, and without effect: that is not a success."""
        message = await self.fails(1, "submit", "kv", "hello", says="nothing was changed: the payload is not an oper")
        self.assertIn("vbcast kv put", message)

    async def test_half_a_second(self) -> None:
        """Is over within one, with the time that the command itself needs to start."""
        self.assertLessEqual(http_client.GRACE_S, 0.25)
        url = self.canned(None, closes=False)
        await self.fails(4, "kv", "put", "k", "v", "--timeout", "500ms", says="did not answer in time", node=url)

    def test_quick_to_start(self) -> None:
        """The time to load counts for whoever gave a deadline: what only nodes and tables need stays away."""
        program = (
            "import sys, txvbcast.cli.kv.command, txvbcast.cli.submit; print({'twisted', 'rich'} & sys.modules.keys())"
        )
        ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=50)
        self.assertEqual((ran.stdout, ran.stderr), ("set()\n", ""))

    async def test_a_name_server_that_does_not_answer(self) -> None:
        """It keeps nobody longer than the command may take."""
        answer, resolve = threading.Event(), socket.getaddrinfo
        self.addCleanup(answer.set)

        def slow(host: str, *args: Any, **kwargs: Any) -> Any:
            if host == "slow.example":
                if kwargs.get("flags"):
                    raise OSError("it is a name")
                answer.wait(50.0)
            return resolve(host, *args, **kwargs)

        self.patch(http_client.socket, "getaddrinfo", slow)
        says = "no name server has said in time where slow.example is"
        await self.fails(3, "kv", "put", "k", "v", "--timeout", "50ms", says=says, node="http://slow.example:1")
