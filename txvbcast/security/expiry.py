"""Report how long a node's certificates remain valid, and log warnings before they expire."""

from __future__ import annotations

import datetime
from typing import Any, Final

from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from txvbcast.security.credentials import Credentials, format_time

#: The interval between expiry checks on a running node.
POLL_INTERVAL_S: Final = 86400.0


def now() -> datetime.datetime:
    """Return the system time as a timezone-aware UTC datetime, for comparison with certificate dates."""
    return datetime.datetime.now(datetime.UTC)


class ExpiryMonitor:
    """A daily check that logs a warning for each certificate that expires soon.

    :param reactor: an IReactorTime provider.
    """

    log = Logger()

    def __init__(self, credentials: Credentials, reactor: Any) -> None:
        self._credentials = credentials
        self._loop = LoopingCall(self._check)
        self._loop.clock = reactor

    def use(self, credentials: Credentials) -> None:
        """Monitor newly loaded credentials instead of the previous ones, and log the change."""
        self._credentials = credentials
        end = format_time(credentials.chain[0].not_valid_after_utc)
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

    def to_json(self) -> dict[str, object]:
        """Return a JSON object with the expiry time of the node's certificate and its remaining validity.

        The remaining validity is negative once the certificate has expired.
        """
        end = self._credentials.chain[0].not_valid_after_utc
        remaining = end - now()
        return {"valid_until": end.isoformat(), "valid_ms": remaining // datetime.timedelta(milliseconds=1)}

    def _check(self) -> None:
        for warning in self._credentials.warnings(now()):
            self.log.warn("{notice}", notice=warning)
