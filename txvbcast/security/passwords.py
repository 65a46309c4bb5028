"""Password hashing. Only salted hashes are stored, and verifying a password is deliberately slow.

New passwords are hashed with scrypt. bcrypt hashes come from etcd, or from an etcd port with its access policy.
"""

import hashlib
import hmac
import re
import secrets
import time
import unicodedata
from collections.abc import Callable
from typing import Annotated, Any, Final

import bcrypt
import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from txvbcast.errors import Overloaded
from txvbcast.runtime.semaphore import Semaphore

#: The number of hashes computed concurrently, each in a thread, and the number that may be queued in addition.
AT_ONCE: Final = 2
WAITING_MAX: Final = 64
#: The size and lifetime of the cache of recently verified passwords, which need not be hashed again.
CACHE_ENTRIES_MAX: Final = 1000
CACHE_TTL_S: Final = 300.0

#: The scrypt parameters for new hashes: 16 MiB of memory and about a quarter of a second of CPU time.
_LOG_N: Final = 14
_R: Final = 8
_P: Final = 5
_BYTES: Final = 32

#: The highest bcrypt cost that is accepted. It takes about a second of CPU time, and each step doubles that.
BCRYPT_COST_MAX: Final = 14
_BCRYPT_COST_MIN: Final = 4
#: The cost of new bcrypt hashes, which is etcd's default.
_BCRYPT_COST: Final = 10
#: The version, the cost, 128 bits of salt in 22 characters, and the digest.
_BCRYPT: Final = re.compile(rb"\$2[aby]\$(\d\d)\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")
#: bcrypt ignores the rest of a longer password.
_BCRYPT_PASSWORD_BYTES: Final = 72


class Hash(msgspec.Struct, frozen=True, array_like=True):
    """A stored password hash. It includes the scrypt parameters, so that later versions can choose different ones."""

    salt: bytes
    digest: bytes
    log_n: Annotated[int, msgspec.Meta(ge=1, le=20)] = _LOG_N
    r: Annotated[int, msgspec.Meta(ge=1, le=16)] = _R
    p: Annotated[int, msgspec.Meta(ge=1, le=16)] = _P


_encode = msgspec.msgpack.Encoder().encode
_hashes = msgspec.msgpack.Decoder(Hash)

#: Checked when a user does not exist or has no password, so that the response time does not reveal either case.
_DUMMY_HASH: Final = _encode(Hash(secrets.token_bytes(_BYTES), secrets.token_bytes(_BYTES)))


def hash_of(password: str) -> bytes:
    """Hash a password with a fresh salt, and return the encoded :class:`Hash`."""
    known = Hash(secrets.token_bytes(_BYTES), b"")
    return _encode(msgspec.structs.replace(known, digest=_digest(password, known)))


def _bcrypt_of(password: str) -> bytes:
    return bcrypt.hashpw(password.encode(errors="surrogatepass")[:_BCRYPT_PASSWORD_BYTES], bcrypt.gensalt(_BCRYPT_COST))


def from_bcrypt(hashed: bytes) -> bytes:
    """Validate a bcrypt hash such as ``$2a$10$...``, and return it in the form in which it is stored.

    :raises ValueError: if the hash is malformed or too expensive to verify.
    """
    match = _BCRYPT.fullmatch(hashed)
    if match is None:
        raise ValueError("the password hash is not a bcrypt hash of version 2a, 2b or 2y")
    cost = int(match[1])
    if not _BCRYPT_COST_MIN <= cost <= BCRYPT_COST_MAX:
        raise ValueError(
            f"the password hash has bcrypt cost {cost}; it must be {_BCRYPT_COST_MIN} to {BCRYPT_COST_MAX}"
        )
    return hashed


def is_bcrypt(stored: bytes) -> bool:
    """Return whether a stored hash is a bcrypt hash. An encoded :class:`Hash` never starts like one."""
    return stored.startswith(b"$2")


def verify(password: str, stored: bytes) -> bool:
    """Return whether ``password`` matches the hash ``stored``."""
    if is_bcrypt(stored):
        return _verify_bcrypt(password, stored)
    known = _hashes.decode(stored)
    return hmac.compare_digest(_digest(password, known), known.digest)


def _verify_bcrypt(password: str, stored: bytes) -> bool:
    # Unlike for scrypt, the password is not normalized: etcd hashed the bytes that the client sent.
    try:
        return bcrypt.checkpw(password.encode(errors="surrogatepass")[:_BCRYPT_PASSWORD_BYTES], from_bcrypt(stored))
    except ValueError:
        return False


def _digest(password: str, known: Hash) -> bytes:
    n, text = 1 << known.log_n, unicodedata.normalize("NFC", password).encode(errors="surrogatepass")
    memory_bytes = 128 * known.r * (n + known.p + 2)
    return hashlib.scrypt(text, salt=known.salt, n=n, r=known.r, p=known.p, maxmem=2 * memory_bytes, dklen=_BYTES)


class _CacheEntry:
    """A fast salted digest that recognizes a recently verified password without storing the password itself."""

    __slots__ = ("_digest", "_salt", "until_s")

    def __init__(self, password: str, until_s: float) -> None:
        self.until_s = until_s
        self._salt = secrets.token_bytes(_BYTES)
        self._digest = self._of(password)

    def _of(self, password: str) -> bytes:
        return hmac.digest(self._salt, password.encode(errors="surrogatepass"), "sha256")

    def matches(self, password: str) -> bool:
        """Return whether ``password`` is the password that was verified."""
        return hmac.compare_digest(self._digest, self._of(password))


class Passwords:
    """A password hasher and verifier with limited concurrency.

    :param in_thread: runs a function in a thread.
    :param seconds: a monotonic clock.
    """

    def __init__(
        self,
        in_thread: Callable[..., Deferred[Any]] = deferToThread,
        seconds: Callable[[], float] = time.monotonic,
    ) -> None:
        self._in_thread = in_thread
        self._seconds = seconds
        self._semaphore = Semaphore(AT_ONCE)
        self._cache: dict[bytes, _CacheEntry] = {}  # keyed by stored hash, oldest first

    async def hash(self, password: str, as_etcd: bool = False) -> bytes:
        """Hash a password with a fresh salt.

        :param as_etcd: use bcrypt, so that the password counts as one of etcd's.
        :raises Overloaded: if too many hash operations are queued.
        """
        found: bytes = await self._run_limited(_bcrypt_of if as_etcd else hash_of, password)
        return found

    async def compare(self, password: str, stored: bytes) -> bool:
        """Return whether ``password`` matches the hash ``stored``.

        An empty ``stored`` (no such user, or no password) never matches, but takes just as long to check.

        :raises Overloaded: if too many hash operations are queued.
        """
        self._evict_expired(self._seconds())
        known = self._cache.get(stored)
        if known is not None and known.matches(password):
            return True
        if not await self._run_limited(verify, password, stored or _DUMMY_HASH):
            return False
        self.forget(stored)
        self._cache[stored] = _CacheEntry(password, self._seconds() + CACHE_TTL_S)
        if len(self._cache) > CACHE_ENTRIES_MAX:
            del self._cache[next(iter(self._cache))]
        return True

    def forget(self, stored: bytes) -> None:
        """Evict a hash from the cache, because its password was changed or its user was removed."""
        self._cache.pop(stored, None)

    def _evict_expired(self, now_s: float) -> None:
        while self._cache:
            stored, oldest = next(iter(self._cache.items()))
            if now_s < oldest.until_s:
                return
            del self._cache[stored]

    def _run_limited(self, work: Callable[..., Any], *args: object) -> Deferred[Any]:
        if len(self._semaphore.waiting) >= WAITING_MAX:
            raise Overloaded(f"{WAITING_MAX} password checks are already queued; use a certificate or a token instead")
        return self._semaphore.run(self._in_thread, work, *args)
