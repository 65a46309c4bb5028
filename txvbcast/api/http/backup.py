"""A backup of the node, written as it is read from the disk and as fast as the client takes it."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IPushProducer, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.server import Request
from zope.interface import implementer

from txvbcast.api.http.site import cut_off
from txvbcast.api.interfaces import BackupStreamSource

_log = Logger()


@implementer(IPushProducer)
class BackupStream:
    """Writes ``backup`` to ``request``; ``done`` fires at the end.

    If it cannot be completed the connection is cut off, so that no client takes a part for the whole.

    :param still_s: for so long the client may take nothing.
    """

    def __init__(self, request: Request, backup: BackupStreamSource, still_s: float, clock: IReactorTime) -> None:
        self._request = request
        self._backup = backup
        self._still_s = still_s
        self._clock = clock
        self._giving_up: Any = None  # an IDelayedCall while the client has enough
        self._reading = False
        self._over = False
        self.done: Deferred[None] = Deferred(lambda done: self._stop())

    def start(self) -> None:
        """Begin."""
        self._request.registerProducer(self, True)
        self._read()

    def close(self) -> None:
        """End it before its end."""
        if not self._over:
            self._stop()
            cut_off(self._request)

    # --- IPushProducer ---

    def pauseProducing(self) -> None:
        """The client has enough for now."""
        if self._giving_up is None and not self._over:
            self._giving_up = self._clock.callLater(self._still_s, self._give_up)

    def resumeProducing(self) -> None:
        """The client has taken what was under way."""
        self._wait_no_longer()
        self._read()

    def stopProducing(self) -> None:
        """The client is gone."""
        self._stop()

    # --- inside ---

    def _read(self) -> None:
        if not self._reading and self._giving_up is None and not self._over:
            self._reading = True
            self._backup.read().addCallbacks(self._write, self._fail)

    def _write(self, piece: bytes) -> None:
        self._reading = False
        if self._over:
            return
        if piece:
            self._request.write(piece)
            self._read()
        else:
            self._stop()
            self._request.unregisterProducer()
            self.done.callback(None)

    def _fail(self, failure: Failure) -> None:
        _log.error("a backup cannot be completed: {reason}", reason=failure.getErrorMessage())
        self.close()

    def _give_up(self) -> None:
        self._giving_up = None
        _log.warn("a backup is given up: its client has taken nothing for {seconds} s", seconds=self._still_s)
        self.close()

    def _wait_no_longer(self) -> None:
        if self._giving_up is not None:
            self._giving_up.cancel()
            self._giving_up = None

    def _stop(self) -> None:
        if not self._over:
            self._over = True
            self._wait_no_longer()
            self._backup.close()
