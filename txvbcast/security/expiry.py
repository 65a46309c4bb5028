"""Report how long a node's certificate chain remains valid and whether it has the node's addresses."""

import datetime
from collections.abc import Callable, Sequence
from typing import Any, Final

from twisted.logger import Logger

from txvbcast.config import Config
from txvbcast.config.addresses import is_wildcard
from txvbcast.runtime.callbacks import periodic
from txvbcast.security.ca import format_time, life_of
from txvbcast.security.credentials import Credentials, subject_of
from txvbcast.wire.status import CertificateStatus

#: The interval between expiry checks on a running node.
POLL_INTERVAL_S: Final = 86400.0

_MS: Final = datetime.timedelta(milliseconds=1)


def now() -> datetime.datetime:
    """Return the system time as a timezone-aware UTC datetime, for comparison with certificate dates."""
    return datetime.datetime.now(datetime.UTC)


def client_hosts(config: Config) -> list[str]:
    """Return the host names and addresses by which clients reach a node, and which its certificate should contain."""
    own = [member.peer for member in config.members if member.id == config.node_id]
    listen, advertise = config.listen, config.advertise
    addresses = [listen.client, listen.http, advertise.client, advertise.http]
    if config.etcd.cert is None:
        addresses += [*listen.etcd_addresses, advertise.etcd]
    hosts = [address.host for address in addresses if address is not None]
    return list(dict.fromkeys(own[0].host if is_wildcard(host) else host for host in hosts))


def renewal_advice(hosts: Sequence[str], where: str = "the node's host") -> str:
    """Return the advice for a node whose certificate lacks some of its addresses."""
    options = " ".join(f"--host {host}" for host in hosts)
    return (
        f"run 'vbcast cert renew {options}' on {where}, or 'vbcast cert renew DIR NODE {options}' where the CA key is"
    )


def new_key_advice(node_id: int) -> str:
    """Return the advice for a node that cannot authenticate a renewal. It needs no quorum."""
    name = f"node{node_id}"
    return (
        f"copy {name}.pem into the directory DIR that has ca-key.pem, run 'vbcast cert renew DIR {name} --new-key', "
        f"and move {name}.pem and {name}-key.pem back, with the old files' owner and mode"
    )


def host_warnings(credentials: Credentials, hosts: Sequence[str]) -> list[str]:
    """Return a warning if a node's certificate lacks one of the node's ``hosts``."""
    missing = credentials.missing_hosts(hosts)
    if not missing:
        return []
    problem = f"the certificate lacks the address {', '.join(missing)}, so clients that check host names reject it"
    return [f"{credentials.files.certificate}: {problem}; {renewal_advice(hosts)}"]


class ExpiryMonitor:
    """A daily check that logs a warning for each certificate that expires soon or lacks one of the node's addresses.

    :param reactor: an IReactorTime provider.
    :param hosts: the host names and addresses by which clients reach the node.
    :param other_warnings: returns the warnings about the node's other certificates.
    """

    log = Logger()

    def __init__(
        self,
        credentials: Credentials,
        reactor: Any,
        hosts: Sequence[str] = (),
        other_warnings: Callable[[], list[str]] = list,
    ) -> None:
        self._other_warnings = other_warnings
        self._credentials = credentials
        self._hosts = hosts
        self._loop = periodic(reactor, self._check)

    def use(self, credentials: Credentials) -> None:
        """Monitor newly loaded credentials instead of the previous ones, and log the change."""
        self._credentials = credentials
        end = format_time(credentials.first_to_expire.not_valid_after_utc)
        self.log.info(
            "using the certificate in {file} for new links; valid until {end}",
            file=str(credentials.files.certificate),
            end=end,
        )

    def start(self) -> None:
        """Check the certificates now, and then once a day."""
        self._loop.start(POLL_INTERVAL_S)

    def stop(self) -> None:
        """Stop the daily check."""
        if self._loop.running:
            self._loop.stop()

    def to_json(self) -> CertificateStatus:
        """Return a JSON object with the validity of the node's certificate chain, and the addresses that it lacks.

        The remaining validity is negative once the chain has expired.
        """
        first = self._credentials.first_to_expire
        end = first.not_valid_after_utc
        return {
            "valid_until": end.isoformat(),
            "valid_ms": (end - now()) // _MS,
            "expiring_ca": None if first == self._credentials.chain[0] else subject_of(first),
            "missing_hosts": self._credentials.missing_hosts(self._hosts),
            "lifetime_ms": life_of(self._credentials.chain[0]) // _MS,
            "ca_valid_ms": (self._credentials.ca_end - now()) // _MS,
        }

    def _check(self) -> None:
        own = [*self._credentials.warnings(now()), *host_warnings(self._credentials, self._hosts)]
        for warning in own + self._other_warnings():
            self.log.warn("{notice}", notice=warning)
