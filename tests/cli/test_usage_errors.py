"""Tests of common mistakes with ``vbcast``, such as the wrong port or payload, and of its timeouts."""

import socket
import threading
from typing import Any

from twisted.internet.threads import deferToThread

from tests.cli.cli_case import CliCase
from tests.embedded_case import EmbeddedCase
from tests.patience import WAIT_S
from txvbcast.admin_client import http_client
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api


class WrongPortTests(EmbeddedCase):
    """Tests against the ports of a real node."""

    async def test_peer_and_client_ports_are_identified_in_the_error(self) -> None:
        await self.start()
        listen = self.configs[0].listen
        for address, name in ((listen.peer, "the peer port (listen.peer)"),
                              (listen.client, "the client port (listen.client)")):  # fmt: skip
            with self.assertRaises(CommandError) as caught:
                await deferToThread(Api(f"http://{address}").get, "/v1/status")
            self.assertIn(f"{name}; --node needs a node's HTTP address", caught.exception.message)
            self.assertTrue(caught.exception.message.isprintable())


class CommandTests(CliCase):
    """Tests against a fake node or server."""

    async def test_non_http_response_is_quoted_escaped_and_truncated(self) -> None:
        message = await self.fails(3, "status", says=r"it sent '\x1b[2J\xff", node=self.canned(b"\x1b[2J\xff" * 50))
        self.assertTrue(message.strip().isprintable())
        self.assertLess(len(message), 400)

    async def test_committed_payload_that_the_store_rejects_is_a_failure(self) -> None:
        message = await self.fails(1, "submit", "kv", "hello", says="nothing was changed: the payload is not an oper")
        self.assertIn("vbcast kv put", message)

    async def test_short_timeout_expires_with_little_grace(self) -> None:
        """A 500 ms timeout must expire within a second, including the command's startup time."""
        self.patience.restore()
        self.assertLessEqual(http_client.GRACE_S, 0.25)
        url, wait, waits_s = self.canned(None, closes=False), http_client._wait, list[float]()
        self.patch(http_client, "_wait", lambda connection, wait_s: (waits_s.append(wait_s), wait(connection, wait_s)))
        for words in ("kv", "put", "k", "v"), ("submit", "kv", "x"):
            waits_s.clear()
            await self.fails(4, *words, "--timeout", "500ms", says="did not respond in time", node=url)
            self.assertTrue(0.5 < sum(waits_s) / 2 < 0.8, waits_s)  # the command has run with and without --json

    async def test_dns_lookup_is_limited_by_the_timeout(self) -> None:
        answer, resolve = threading.Event(), socket.getaddrinfo
        self.addCleanup(answer.set)

        def slow(host: str, *args: Any, **kwargs: Any) -> Any:
            if host == "slow.example":
                if kwargs.get("flags"):
                    raise OSError("it is a name")
                answer.wait(WAIT_S)
            return resolve(host, *args, **kwargs)

        self.patience.restore()
        self.patch(http_client.socket, "getaddrinfo", slow)
        says = "DNS lookup of slow.example timed out"
        await self.fails(3, "kv", "put", "k", "v", "--timeout", "50ms", says=says, node="http://slow.example:1")
