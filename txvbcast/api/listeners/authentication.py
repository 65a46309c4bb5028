"""Finds out who somebody is by what he says: a token, or a name and a password.

Whoever is wrong too often has to wait.  A token cannot be guessed, so one that is right counts all the same; passwords
are not looked at meanwhile.
"""

from __future__ import annotations

import base64
import ipaddress
import math
from typing import Final

import attrs
from twisted.internet.defer import DeferredSemaphore
from twisted.logger import Logger

from txvbcast.runtime.clock import Clock
from txvbcast.security.access import Access, AuthContext, Unauthenticated
from txvbcast.security.log_once import LogOnce

log = Logger()

#: So many wrong attempts of one address are heard in one go; one is forgotten each second.
FAILURES_MAX: Final = 5

#: How long it has to wait after that.
PAUSE_S: Final = 5.0

#: Addresses of which that is known.
ADDRESSES_MAX: Final = 4096

#: Passwords that are looked at together, each of which takes a while of a processor, and those that may wait for that.
CHECKS_MAX: Final = 2
WAITING_MAX: Final = 256

#: Machines have whole networks of this size in IPv6.
_NETWORK_BITS: Final = 64


class Paused(Unauthenticated):
    """Too much that was wrong has come from there, or too much at once.

    :ivar wait_s: try again after so many seconds.
    """

    def __init__(self, why: str, wait_s: float) -> None:
        self.wait_s = max(math.ceil(wait_s), 1)
        super().__init__(f"{why}: try again in {self.wait_s} s")


@attrs.define
class _Failures:
    """Those of one address: how many count at a moment, and until when it has to wait."""

    count: float = 0.0
    since_s: float = 0.0
    paused_until_s: float = 0.0


class Attempts:
    """Counts what was wrong, by address."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._failures: dict[str, _Failures] = {}  # the address that has failed last is the last one
        self._is_new = LogOnce(clock.seconds)

    def check(self, address: str) -> None:
        """Whether it may try.

        :raises Paused: it has to wait.
        """
        failures = self._failures.get(_network(address))
        wait_s = 0.0 if failures is None else failures.paused_until_s - self._clock.seconds()
        if wait_s > 0:
            raise Paused(f"too many wrong tokens and passwords have come from {address}", wait_s)

    def fail(self, address: str) -> None:
        """It was wrong."""
        now_s, network = self._clock.seconds(), _network(address)
        if self._is_new(network):
            log.warn("a wrong token or password has come from {address}", address=address)
        failures = self._failures.pop(network, None) or _Failures(since_s=now_s)
        if len(self._failures) >= ADDRESSES_MAX:
            del self._failures[next(iter(self._failures))]
        self._failures[network] = failures
        failures.count = max(failures.count - (now_s - failures.since_s), 0.0) + 1
        failures.since_s = now_s
        if failures.count > FAILURES_MAX:
            failures.paused_until_s = now_s + PAUSE_S


def _network(address: str) -> str:
    """Whoever has one of these addresses may have all."""
    if ":" not in address:
        return address
    host = address.partition("%")[0]
    return str(ipaddress.ip_network(f"{host}/{_NETWORK_BITS}", strict=False))


class Authenticator:
    """That of one node.

    :param access: knows the users.
    """

    def __init__(self, access: Access, clock: Clock) -> None:
        self._access = access
        self._attempts = Attempts(clock)
        self._checks = DeferredSemaphore(CHECKS_MAX)

    def by_token(self, token: str, address: str) -> AuthContext:
        """Whose token that is.

        :param address: from which it came.
        :raises Unauthenticated: nobody's.
        """
        try:
            return self._access.by_token(token)
        except Unauthenticated:
            self._attempts.check(address)
            self._attempts.fail(address)
            raise

    async def by_password(self, name: str, password: str, address: str) -> AuthContext:
        """The user of that name, if that is his password.

        :raises Unauthenticated: he is not there, or it is another one.
        """
        self._attempts.check(address)
        if len(self._checks.waiting) >= WAITING_MAX:
            raise Paused("too many others log in", 1.0)
        await self._checks.acquire()
        try:
            self._attempts.check(address)  # others from there may have been wrong meanwhile
            return await self._access.by_password(name, password)
        except Paused:
            raise
        except Unauthenticated:
            self._attempts.fail(address)
            raise
        finally:
            self._checks.release()

    async def by_field(self, said: str, address: str) -> AuthContext:
        """Whom the field ``Authorization`` of HTTP names.

        :raises Unauthenticated: nobody.
        """
        scheme, _, rest = said.strip().partition(" ")
        if scheme.lower() == "bearer":
            return self.by_token(rest.strip(), address)
        if scheme.lower() != "basic":
            raise Unauthenticated("Authorization must be Bearer and a token, or Basic with a name and a password")
        try:
            name, colon, password = base64.b64decode(rest.strip(), validate=True).decode().partition(":")
        except ValueError:
            colon = ""
        if not colon:
            raise Unauthenticated("Authorization must have NAME:PASSWORD in UTF-8 and base64 behind Basic")
        return await self.by_password(name, password, address)
