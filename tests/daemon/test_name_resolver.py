"""The daemon's name resolver."""

import socket
from types import SimpleNamespace

from twisted.internet import reactor
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred
from twisted.trial import unittest

from txvbcast.daemon import name_resolver


class ResolverTests(unittest.TestCase):
    def setUp(self) -> None:
        self.resolver = name_resolver.DaemonThreadResolver(reactor)
        self.resolver.pool.start()
        self.addCleanup(self.resolver.pool.stop)

    def resolve(self, host: str, *more: object) -> Deferred[list[object]]:
        found, done = [], Deferred()
        receiver = SimpleNamespace(
            resolutionBegan=lambda resolution: self.assertEqual(resolution.name, host),
            addressResolved=found.append,
            resolutionComplete=lambda: done.callback(found),
        )
        self.resolver.resolveHostName(receiver, host, 80, *more)
        return done

    async def test_addresses_have_the_requested_family_and_transport(self) -> None:
        self.assertEqual(await self.resolve("::1"), [IPv6Address("TCP", "::1", 80)])
        self.assertEqual(await self.resolve("::1", [IPv4Address]), [])
        self.assertIn(IPv4Address("UDP", "127.0.0.1", 80), await self.resolve("localhost", [IPv4Address], "UDP"))

    async def test_invalid_name_completes_without_an_address(self) -> None:
        self.assertRaises(UnicodeError, socket.getaddrinfo, "x" * 64, 80)
        self.assertEqual(await self.resolve("x" * 64), [])

    async def test_lookup_beyond_the_limit_fails_at_once(self) -> None:
        self.patch(name_resolver, "LOOKUPS_MAX", 1)
        for _ in range(2):
            first = self.resolve("127.0.0.1")
            self.assertEqual(self.successResultOf(self.resolve("127.0.0.1")), [])
            self.assertEqual(len(await first), 1)
