"""Tests of rate limiting for failed authentication attempts."""

import traceback
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial import unittest

from tests.security.certified import PASSWORD, TOKEN, Users
from txvbcast.api.listeners import authentication
from txvbcast.api.listeners.authentication import CHECKS_MAX, FAILURES_MAX, PAUSE_S, Authenticator, Paused
from txvbcast.security.access import AuthContext, Unauthenticated


class Slow(Users):
    """A user database whose password checks complete only when the test fires them."""

    def __init__(self) -> None:
        self.compared: list[Deferred[None]] = []

    async def by_password(self, name: str, password: str) -> AuthContext:
        self.compared.append(Deferred())
        await self.compared[-1]
        return await super().by_password(name, password)


class RateLimitTests(unittest.SynchronousTestCase):
    """Wrong tokens and passwords from several addresses."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.authenticator = Authenticator(Users(), self.clock)

    def guess(self, address: str, times: int) -> type[Exception]:
        """Present a wrong token ``times`` times, and return the type of the last error."""
        for _ in range(times):
            caught = self.assertRaises(Unauthenticated, self.authenticator.by_token, "x", address)
        return type(caught)

    def test_one_failure_per_second_is_allowed_and_a_burst_is_blocked_temporarily(self) -> None:
        for _ in range(3 * FAILURES_MAX):
            self.assertIs(self.guess("192.0.2.1", 1), Unauthenticated)
            self.clock.advance(1)
        self.assertIs(self.guess("192.0.2.1", FAILURES_MAX + 2), Paused)
        self.clock.advance(PAUSE_S)
        self.assertIs(self.guess("192.0.2.1", 1), Unauthenticated)

    def test_block_covers_one_address_or_ipv6_network_and_spares_valid_tokens(self) -> None:
        for first, near, far in (
            ("192.0.2.1", "192.0.2.1", "192.0.2.2"),
            ("2001:db8::1", "2001:db8::2", "2001:db9::1"),
        ):
            self.assertIs(self.guess(first, FAILURES_MAX + 2), Paused)
            self.assertIs(self.guess(near, 1), Paused)
            self.assertIs(self.guess(far, 1), Unauthenticated)
            self.assertEqual(self.authenticator.by_token(TOKEN, near).user, "bob")

    def test_invalid_tokens_do_not_block_a_login(self) -> None:
        self.guess("192.0.2.1", 2 * FAILURES_MAX)
        login = Deferred.fromCoroutine(self.authenticator.by_password("bob", PASSWORD, "192.0.2.1"))
        self.assertEqual(self.successResultOf(login).user, "bob")

    def test_number_of_tracked_addresses_is_limited(self) -> None:
        self.patch(authentication, "ADDRESSES_MAX", 3)
        for number in range(9):
            self.guess(f"192.0.2.{number}", 1)
        self.assertEqual(len(self.authenticator._token_attempts._failures), 3)

    def test_concurrent_password_checks_are_queued_and_stop_after_too_many_failures(self) -> None:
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

    def test_queued_logins_that_find_the_password_cached_all_succeed_at_the_same_stack_depth(self) -> None:
        hashing: list[Deferred[None]] = [Deferred() for _ in range(CHECKS_MAX)]
        uncached, depths = list(hashing), set()

        class Caching(Users):
            async def by_password(self, name: str, password: str) -> AuthContext:
                if uncached:
                    await uncached.pop()
                else:
                    depths.add(sum(1 for _ in traceback.walk_stack(None)))
                return await super().by_password(name, password)

        authenticator = Authenticator(Caching(), self.clock)
        logins = [
            Deferred.fromCoroutine(authenticator.by_password("bob", PASSWORD, "192.0.2.1"))
            for _ in range(CHECKS_MAX + authentication.WAITING_MAX)
        ]
        for each in hashing:
            each.callback(None)
        self.assertEqual(len(depths), 1)
        self.assertEqual({self.successResultOf(login).user for login in logins}, {"bob"})
