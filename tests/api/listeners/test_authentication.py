"""Who is wrong too often has to wait."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial import unittest

from tests.security.certified import PASSWORD, TOKEN, Users
from txvbcast.api.listeners import authentication
from txvbcast.api.listeners.authentication import CHECKS_MAX, FAILURES_MAX, PAUSE_S, Authenticator, Paused
from txvbcast.security.access import AuthContext, Unauthenticated


class Slow(Users):
    """Passwords are compared when the test says so."""

    def __init__(self) -> None:
        self.compared: list[Deferred[None]] = []

    async def by_password(self, name: str, password: str) -> AuthContext:
        self.compared.append(Deferred())
        await self.compared[-1]
        return await super().by_password(name, password)


class Attempts(unittest.SynchronousTestCase):
    """Tokens and passwords of several addresses."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.authenticator = Authenticator(Users(), self.clock)

    def guess(self, address: str, times: int) -> type[Exception]:
        """How the last of so many wrong tokens failed."""
        for _ in range(times):
            caught = self.assertRaises(Unauthenticated, self.authenticator.by_token, "x", address)
        return type(caught)

    def test_a_few_a_second(self) -> None:
        """One a second may go on for ever; more of them lead to a pause, after which all begins anew."""
        for _ in range(3 * FAILURES_MAX):
            self.assertIs(self.guess("192.0.2.1", 1), Unauthenticated)
            self.clock.advance(1)
        self.assertIs(self.guess("192.0.2.1", FAILURES_MAX + 2), Paused)
        self.clock.advance(PAUSE_S)
        self.assertIs(self.guess("192.0.2.1", 1), Unauthenticated)

    def test_others(self) -> None:
        """Another machine is not held back, and one has a whole network in IPv6; a right token always counts."""
        for first, near, far in (
            ("192.0.2.1", "192.0.2.1", "192.0.2.2"),
            ("2001:db8::1", "2001:db8::2", "2001:db9::1"),
        ):
            self.assertIs(self.guess(first, FAILURES_MAX + 2), Paused)
            self.assertIs(self.guess(near, 1), Paused)
            self.assertIs(self.guess(far, 1), Unauthenticated)
            self.assertEqual(self.authenticator.by_token(TOKEN, near).user, "bob")

    def test_many_addresses(self) -> None:
        """Of so many it is known what they did."""
        self.patch(authentication, "ADDRESSES_MAX", 3)
        for number in range(9):
            self.guess(f"192.0.2.{number}", 1)
        self.assertEqual(len(self.authenticator._attempts._failures), 3)

    def test_many_passwords_at_once(self) -> None:
        """They are compared one after the other, and no more once too many were wrong."""
        slow = Slow()
        authenticator = Authenticator(slow, self.clock)
        attempts: list[Deferred[Any]] = [
            Deferred.fromCoroutine(authenticator.by_password("bob", "x", "192.0.2.1")) for _ in range(100)
        ]
        while any(not comparing.called for comparing in slow.compared):
            self.assertLessEqual(sum(not comparing.called for comparing in slow.compared), CHECKS_MAX)
            next(comparing for comparing in slow.compared if not comparing.called).callback(None)
        self.assertLessEqual(len(slow.compared), FAILURES_MAX + 1 + CHECKS_MAX)
        kinds = [type(self.failureResultOf(attempt).value) for attempt in attempts]
        self.assertEqual(kinds.count(Paused), 100 - len(slow.compared))
        late = Deferred.fromCoroutine(authenticator.by_password("bob", PASSWORD, "192.0.2.1"))
        self.failureResultOf(late, Paused)
