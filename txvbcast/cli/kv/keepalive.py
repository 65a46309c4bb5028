"""A lease that is renewed for as long as a command runs."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable

import click

from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.failover import Failover
from txvbcast.cli.http_client import Api
from txvbcast.cli.session import to_ms
from txvbcast.config.units import format_duration


class RenewedLease:
    """A context manager that grants a lease, renews it in a background thread, and revokes it on exit.

    :ivar id: the lease's id, or 0 before it is granted.
    """

    def __init__(self, nodes: Failover, ttl_s: float) -> None:
        from txvbcast.client.keepalive import (
            LeaseKeepAlive,  # imported late: it loads Twisted, which no other command needs
        )

        self._nodes = nodes
        self._ttl_s = ttl_s
        self._on_lost: Callable[[], None] = lambda: None
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._renew_loop, daemon=True)
        self._keep_alive = LeaseKeepAlive(ttl_s, time.monotonic())
        self.id = 0

    @property
    def lost(self) -> str:
        """The reason why the lease may have been lost, or an empty string while it is held."""
        return self._keep_alive.lost

    def __enter__(self) -> RenewedLease:
        """Grant the lease and start renewing it.

        :raises CommandError: if no lease was granted.
        """
        granted = self._nodes.call(lambda api: api.send("POST", "/v1/leases", body={"ttl_s": int(self._ttl_s)}))
        self.id = granted.field("lease", int)
        self._thread.start()
        return self

    def __exit__(self, *raised: object) -> None:
        self._ended.set()
        if self.lost:
            return
        try:
            self._nodes.call(lambda api: api.send("DELETE", f"/v1/leases/{self.id}"))
        except CommandError as failed:
            if failed.code is not ExitCode.REFUSED:
                left = format_duration(self._ttl_s)
                click.echo(f"vbcast: {failed.message}; lease {self.id} will expire within {left}", err=True)

    def when_lost(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` from the renewal thread when the lease is lost, or immediately if it is already lost."""
        self._on_lost = callback
        if self.lost:
            callback()

    def _renew_loop(self) -> None:
        keep_alive = self._keep_alive
        while not keep_alive.lost and not self._ended.wait(keep_alive.pause_s(time.monotonic())):
            sent_s = time.monotonic()
            try:
                self._nodes.call(self._renew)
            except CommandError as failed:
                if failed.code is ExitCode.REFUSED:
                    keep_alive.on_gone(failed.message)
                else:
                    keep_alive.on_failed(sent_s, failed.message)
            else:
                keep_alive.on_renewed(sent_s)
        if keep_alive.lost:
            with contextlib.suppress(ProcessLookupError):
                self._on_lost()

    def _renew(self, api: Api) -> None:
        wait_s = self._keep_alive.timeout_s
        api.send("POST", f"/v1/leases/{self.id}/keep", {"timeout_ms": to_ms(wait_s)}, b"", wait_s, changes=False)
