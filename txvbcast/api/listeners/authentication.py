"""Authenticate callers by token or password, and rate-limit failed attempts.

After too many wrong passwords, an address is blocked for a few seconds, during which its passwords are not checked.
Invalid tokens are counted separately, because a client whose token has ended must be able to log in again.  A valid
token is always accepted, because tokens cannot be guessed.
"""

import base64
import ipaddress
import math
from collections.abc import Callable
from typing import Final

import attrs
from twisted.logger import Logger

from txvbcast.errors import NoQuorum
from txvbcast.runtime.clock import Clock
from txvbcast.runtime.semaphore import Semaphore
from txvbcast.security.access import Access, AuthContext, CredentialKind, Unauthenticated
from txvbcast.security.log_once import LogOnce

log = Logger()

#: Number of failed attempts allowed per address in a burst.  One failure is forgotten each second.
FAILURES_MAX: Final = 5

#: How long an address is blocked after too many failures.
PAUSE_S: Final = 5.0

#: Maximum number of addresses whose failures are tracked.
ADDRESSES_MAX: Final = 4096

#: Maximum number of concurrent password checks, which are CPU-intensive, and of checks that wait in the queue.
CHECKS_MAX: Final = 2
WAITING_MAX: Final = 256

#: Prefix length by which IPv6 addresses are grouped, because one machine typically has a whole /64.
_NETWORK_BITS: Final = 64


class Paused(Unauthenticated):
    """Authentication is temporarily blocked by too many failed attempts or too many concurrent logins.

    :ivar wait_s: the number of seconds to wait before retrying.
    """

    def __init__(self, reason: str, wait_s: float) -> None:
        self.wait_s = max(math.ceil(wait_s), 1)
        super().__init__(f"{reason}: try again in {self.wait_s} s")


@attrs.define
class _Failures:
    """One address's failure count as of ``since_s``, and the time until which it is blocked."""

    count: float = 0.0
    since_s: float = 0.0
    paused_until_s: float = 0.0


class Attempts:
    """A per-address rate limiter for failed authentication attempts."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._failures: dict[str, _Failures] = {}  # ordered by latest failure
        self._is_new = LogOnce(clock.seconds)

    def check(self, address: str) -> None:
        """Check that ``address`` may attempt to authenticate.

        :raises Paused: if the address is blocked.
        """
        failures = self._failures.get(_network(address))
        wait_s = 0.0 if failures is None else failures.paused_until_s - self._clock.seconds()
        if wait_s > 0:
            raise Paused(f"too many failed authentication attempts from {address}", wait_s)

    def fail(self, address: str) -> None:
        """Record a failed attempt, and block the address if it has too many."""
        now_s, network = self._clock.seconds(), _network(address)
        if self._is_new(network):
            log.warn("authentication failed: wrong token or password from {address}", address=address)
        failures = self._failures.pop(network, None) or _Failures(since_s=now_s)
        if len(self._failures) >= ADDRESSES_MAX:
            del self._failures[next(iter(self._failures))]
        self._failures[network] = failures
        failures.count = max(failures.count - (now_s - failures.since_s), 0.0) + 1
        failures.since_s = now_s
        if failures.count > FAILURES_MAX:
            failures.paused_until_s = now_s + PAUSE_S


def _network(address: str) -> str:
    """Return the key for rate limiting: an IPv4 address itself, or the /64 network of an IPv6 address."""
    if ":" not in address:
        return address
    host = address.partition("%")[0]
    return str(ipaddress.ip_network(f"{host}/{_NETWORK_BITS}", strict=False))


class Authenticator:
    """Verifies tokens and passwords, and rate-limits failed attempts.

    :param access: verifies the credentials against the stored users.
    :param may_use_password: returns whether a password and its sessions count, given their user and whether they are
        presented as etcd's clients do.
    """

    def __init__(
        self, access: Access, clock: Clock, may_use_password: Callable[[str, bool], bool] = lambda *_: True
    ) -> None:
        self._may_use_password = may_use_password
        self._access = access
        self._attempts = Attempts(clock)
        self._token_attempts = Attempts(clock)
        self._checks = Semaphore(CHECKS_MAX)

    def by_token(self, token: str, address: str, is_etcd_port: bool = False) -> AuthContext:
        """Authenticate a caller by token. A session is valid only where its password is.

        :param address: the client's address.
        :raises Unauthenticated: if the token is invalid.
        :raises Paused: if the token is invalid, and the address has presented too many invalid tokens.
        """
        try:
            auth = self._access.by_token(token)
            is_session = auth.credential is not None and auth.credential.kind is CredentialKind.SESSION
            if is_session and not self._may_use_password(auth.user, is_etcd_port):
                raise Unauthenticated("invalid token: it is valid only on an etcd port with etcd.authentication")
            return auth
        except Unauthenticated:
            self._token_attempts.check(address)
            self._token_attempts.fail(address)
            raise

    async def by_password(self, name: str, password: str, address: str, is_etcd_login: bool = True) -> AuthContext:
        """Authenticate a caller by user name and password.

        :raises Unauthenticated: if the user is unknown or the password is wrong.
        :raises Paused: if the address is blocked, or too many checks are queued.
        """
        self._attempts.check(address)
        if len(self._checks.waiting) >= WAITING_MAX:
            raise Paused("too many concurrent logins", 1.0)
        await self._checks.acquire()
        try:
            self._attempts.check(address)  # the address may have been blocked while we waited
            # No user has the empty name, so the failure does not reveal whether the password was correct.
            return await self._access.by_password(name if self._may_use_password(name, is_etcd_login) else "", password)
        except Paused:
            raise
        except Unauthenticated, NoQuorum:  # either response reveals that the password did not match
            self._attempts.fail(address)
            raise
        finally:
            self._checks.release()

    async def by_header(self, header: str, address: str, is_etcd_port: bool = False) -> AuthContext:
        """Authenticate a caller by the value of an HTTP ``Authorization`` header.

        :raises Unauthenticated: if the header is malformed or the credentials are invalid.
        """
        scheme, _, rest = header.strip().partition(" ")
        if scheme.lower() == "bearer":
            return self.by_token(rest.strip(), address, is_etcd_port)
        if scheme.lower() != "basic":
            raise Unauthenticated("Authorization must be Bearer with a token, or Basic with a name and a password")
        try:
            name, colon, password = base64.b64decode(rest.strip(), validate=True).decode().partition(":")
        except ValueError:
            colon = ""
        if not colon:
            raise Unauthenticated("Basic authorization must be NAME:PASSWORD in base64-encoded UTF-8")
        return await self.by_password(name, password, address, is_etcd_login=False)
