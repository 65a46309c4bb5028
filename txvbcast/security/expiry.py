"""How long a node's certificates are valid, and a word in its log before they are no more."""

from __future__ import annotations

import datetime
from typing import Any, Final

from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from txvbcast.security.credentials import Credentials, told

#: How often a node that runs looks.
POLL_INTERVAL_S: Final = 86400.0


def now() -> datetime.datetime:
    """The time by the clock of this machine, as certificates have it."""
    return datetime.datetime.now(datetime.UTC)


class ExpiryMonitor:
    """Warns of certificates that expire soon, once a day.

    :param reactor: provides IReactorTime.
    """

    log = Logger()

    def __init__(self, credentials: Credentials, reactor: Any) -> None:
        self._credentials = credentials
        self._looking = LoopingCall(self._look)
        self._looking.clock = reactor

    def use(self, credentials: Credentials) -> None:
        """These have taken their place."""
        self._credentials = credentials
        end = told(credentials.chain[0].not_valid_after_utc)
        self.log.info(
            "new links have the certificate in {file}, until {end}", file=str(credentials.files.certificate), end=end
        )

    def start(self) -> None:
        """Look now, and then once a day."""
        self._looking.start(POLL_INTERVAL_S)

    def stop(self) -> None:
        """Look no more."""
        if self._looking.running:
            self._looking.stop()

    def to_json(self) -> dict[str, object]:
        """Until when the node's own certificate is valid, and how long that is; less than 0: it has expired."""
        end = self._credentials.chain[0].not_valid_after_utc
        remaining = end - now()
        return {"valid_until": end.isoformat(), "valid_ms": remaining // datetime.timedelta(milliseconds=1)}

    def _look(self) -> None:
        for said in self._credentials.warnings(now()):
            self.log.warn("{said}", said=said)
