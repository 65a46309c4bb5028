"""Stream a backup from disk to an HTTP client, with back-pressure."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IPushProducer, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.server import Request
from zope.interface import implementer

from txvbcast.api.http.site import abort_connection
from txvbcast.api.interfaces import BackupStreamSource

_log = Logger()


@implementer(IPushProducer)
class BackupStream:
    """A producer that writes a backup to an HTTP response.

    If the backup cannot be completed, the connection is aborted, so that the client cannot mistake a truncated backup
    for a complete one.

    :param stall_s: how long the client may stop reading before it is disconnected.
    :ivar done: fires when the whole backup has been written.
    """

    def __init__(self, request: Request, backup: BackupStreamSource, stall_s: float, clock: IReactorTime) -> None:
        self._request = request
        self._backup = backup
        self._stall_s = stall_s
        self._clock = clock
        self._stall_timer: Any = None  # an IDelayedCall while the producer is paused
        self._reading = False
        self._finished = False
        self.done: Deferred[None] = Deferred(lambda done: self._stop())

    def start(self) -> None:
        """Start streaming the backup."""
        self._request.registerProducer(self, True)
        self._read()

    def close(self) -> None:
        """Abort the backup and its connection, unless it has finished."""
        if not self._finished:
            self._stop()
            abort_connection(self._request)

    # --- IPushProducer ---

    def pauseProducing(self) -> None:
        """Stop reading the backup, and start the stall timer."""
        if self._stall_timer is None and not self._finished:
            self._stall_timer = self._clock.callLater(self._stall_s, self._on_stalled)

    def resumeProducing(self) -> None:
        """Cancel the stall timer, and continue reading the backup."""
        self._cancel_stall_timer()
        self._read()

    def stopProducing(self) -> None:
        """Release the backup, because the client has disconnected."""
        self._stop()

    # --- internals ---

    def _read(self) -> None:
        if not self._reading and self._stall_timer is None and not self._finished:
            self._reading = True
            self._backup.read().addCallbacks(self._write, self._fail)

    def _write(self, chunk: bytes) -> None:
        self._reading = False
        if self._finished:
            return
        if chunk:
            self._request.write(chunk)
            self._read()
        else:
            self._stop()
            self._request.unregisterProducer()
            self.done.callback(None)

    def _fail(self, failure: Failure) -> None:
        _log.error("backup failed: {reason}", reason=failure.getErrorMessage())
        self.close()

    def _on_stalled(self) -> None:
        self._stall_timer = None
        _log.warn("aborting backup: the client has read nothing for {seconds} s", seconds=self._stall_s)
        self.close()

    def _cancel_stall_timer(self) -> None:
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None

    def _stop(self) -> None:
        if not self._finished:
            self._finished = True
            self._cancel_stall_timer()
            self._backup.close()
