"""Keep a running node's certificate current: use files that were replaced, and renew the certificate when it is due."""

import os
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from txvbcast.config import Config
from txvbcast.errors import ConfigError
from txvbcast.runtime.callbacks import periodic
from txvbcast.runtime.disk_calls import DiskCalls
from txvbcast.security import etcd_credentials, renewal
from txvbcast.security.credentials import Credentials
from txvbcast.security.expiry import now
from txvbcast.security.files import check_complete
from txvbcast.service.components import Components, load_credentials
from txvbcast.service.lifecycle import Started
from txvbcast.service.reload import needed_authorities, use_credentials, use_etcd_credentials

log = Logger()

#: The interval between checks of the files and of the certificate's remaining life.
POLL_INTERVAL_S: Final = 2.0
#: The longest pause before a failed renewal is repeated.
RETRY_S_MAX: Final = 600.0
#: The interval at which a lasting problem is logged again.
REMINDER_S: Final = 86400.0

_Stamps = list[tuple[int, int, int, int] | None]


class _Task:
    """A periodic task that never overlaps itself, and makes its blocking calls in a thread.

    :param started: returns the running parts of the node.
    :ivar problem: why the task fails, or an empty string.
    """

    def __init__(self, components: Components, started: Callable[[], Started]) -> None:
        self._components = components
        self._started = started
        self._calls = DiskCalls(components.reactor)
        self._loop = periodic(components.reactor, self._poll)
        self._is_busy = False
        self._remind_s = 0.0
        self.problem = ""

    def start(self) -> None:
        """Start polling, if the node has a certificate."""
        if self._components.credentials is not None:
            self._loop.start(POLL_INTERVAL_S, now=False)

    def stop(self) -> None:
        """Stop polling. The result of a call in progress is ignored."""
        if self._loop.running:
            self._loop.stop()

    def _step(self, current: Credentials) -> Coroutine[Any, Any, None]:
        raise NotImplementedError

    def _poll(self) -> None:
        if not self._is_busy:
            self._is_busy = True
            Deferred.fromCoroutine(self._run())

    async def _run(self) -> None:
        assert self._components.credentials is not None
        with log.failuresHandled("unexpected error while updating the certificate"):
            await self._step(self._components.credentials)
        self._is_busy = False

    def _report(self, problem: str) -> None:
        now_s = self._components.reactor.seconds()
        if problem != self.problem or now_s >= self._remind_s:
            log.warn("{problem}", problem=problem)
            self.problem, self._remind_s = problem, now_s + REMINDER_S


class CertificateReloader(_Task):
    """Switches to new credential files once they are valid and have been unchanged for one poll interval."""

    _seen: _Stamps | None = None
    _used: tuple[_Stamps, Credentials] | None = None

    async def _step(self, current: Credentials) -> None:
        config, files = self._components.config, current.files
        paths = files.ca, files.certificate, files.key, files.ca_key
        before, self._seen = self._seen, await self._calls.run(lambda: _stamps(paths))
        if self._seen != before:
            return
        if self._used == (self._seen, current):
            return
        self._used = None
        try:
            found = await self._calls.run(lambda: _complete(load_credentials(config)))
        except ConfigError as error:
            self._report(f"keeping the previous certificate: {error}")
            return
        if not self._loop.running or self._components.credentials is not current:  # stopped, or overtaken by a reload
            return
        # A renewed certificate is used even while a CA must be kept.
        needed, why = needed_authorities(current, found, self._started().node.network)
        wanted = attrs.evolve(found, authorities=(*found.authorities, *needed))
        if wanted != current:
            use_credentials(self._components, self._started(), wanted)
        if needed:
            self._report(why)
        else:
            self._used, self.problem = (self._seen, wanted), ""


class EtcdCertificateReloader(_Task):
    """A :class:`CertificateReloader` for the etcd port's files, so that neither set can block the other."""

    _seen: _Stamps | None = None
    _used: _Stamps | None = None

    async def _step(self, current: Credentials) -> None:
        components, config = self._components, self._components.config
        paths = etcd_credentials.files_of(config)
        if not any(paths):
            self.problem = ""
            return
        before, self._seen = self._seen, await self._calls.run(lambda: _stamps(paths))
        if self._seen != before or self._seen == self._used:
            return
        self._used = None
        try:
            found = await self._calls.run(lambda: etcd_credentials.load(config))
        except ConfigError as error:
            self._report(f"keeping the etcd port's previous certificates: {error}")
            return
        if not self._loop.running or components.config is not config:  # stopped, or overtaken by a reload
            return
        if found != components.etcd_credentials:
            use_etcd_credentials(components, self._started(), found)
            log.info("using the etcd port's new certificates for new connections")
        self._used, self.problem = self._seen, ""


class Renewer(_Task):
    """Renews the certificate file in the last third of its life. :class:`CertificateReloader` then loads it."""

    _pause_s = 0.0
    _retry_s = 0.0

    async def _step(self, current: Credentials) -> None:
        config, reactor = self._components.config, self._components.reactor
        if not renewal.is_due(config, current):
            self.problem, self._pause_s, self._retry_s = "", 0.0, 0.0
            return
        if reactor.seconds() < self._retry_s:
            return
        addresses = self._addresses()
        try:
            await self._calls.run(lambda: _renew(config, addresses))
            self.problem = ""
        except ConfigError as error:
            self._report(f"cannot renew {current.files.certificate}: {error}")
        finally:
            left_s = abs((current.chain[0].not_valid_after_utc - now()).total_seconds())
            self._pause_s = min(2 * self._pause_s + 1, left_s / 10, RETRY_S_MAX)
            self._retry_s = reactor.seconds() + self._pause_s

    def _addresses(self) -> list[str]:
        """Return the other members' HTTP addresses, those of linked members first."""
        node = self._started().node
        known, links = node.driver.view.addresses(), node.network.links()
        others = sorted((each for each in links if each in known), key=lambda each: not links[each])
        return [known[node_id].http for node_id in others]


def _stamps(paths: Iterable[Path | None]) -> _Stamps:
    stamps: _Stamps = []
    for path in paths:
        stamps.append(None)
        if path is not None:
            with suppress(OSError):
                found = os.stat(path)
                stamps[-1] = found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
    return stamps


def _complete(credentials: Credentials | None) -> Credentials:
    assert credentials is not None
    check_complete(credentials.files.ca)
    check_complete(credentials.files.certificate)
    return credentials


def _renew(config: Config, addresses: Iterable[str]) -> None:
    on_disk = _complete(renewal.load_renewable(config))
    if renewal.is_due(config, on_disk):
        renewal.renew(config, on_disk, addresses)
