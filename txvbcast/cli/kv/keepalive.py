"""A lease that a command keeps alive as long as it works."""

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
    """Begins a lease, and ends it when the block is left; in between a thread keeps it alive.

    :ivar id: of the lease.
    """

    def __init__(self, nodes: Failover, ttl_s: float) -> None:
        from txvbcast.client.keepalive import (
            LeaseKeepAlive,  # not at the top: Twisted comes along, which no other command needs
        )

        self._nodes = nodes
        self._ttl_s = ttl_s
        self._on_lost: Callable[[], None] = lambda: None
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._keep, daemon=True)
        self._keeping = LeaseKeepAlive(ttl_s, time.monotonic())
        self.id = 0

    @property
    def lost(self) -> str:
        """Why it is gone, or may be; empty as long as it is held."""
        return self._keeping.lost

    def __enter__(self) -> RenewedLease:
        """:raises CommandError: no lease was granted."""
        granted = self._nodes.ask(lambda api: api.send("POST", "/v1/leases", body={"ttl_s": int(self._ttl_s)}))
        self.id = granted.field("lease", int)
        self._thread.start()
        return self

    def __exit__(self, *raised: object) -> None:
        self._ended.set()
        if self.lost:
            return
        try:
            self._nodes.ask(lambda api: api.send("DELETE", f"/v1/leases/{self.id}"))
        except CommandError as failed:
            if failed.code is not ExitCode.REFUSED:
                left = format_duration(self._ttl_s)
                click.echo(f"vbcast: {failed.message}; lease {self.id} runs out by itself within {left}", err=True)

    def when_lost(self, callback: Callable[[], None]) -> None:
        """Have ``callback`` called once the lease is lost, from another thread; at once if it is."""
        self._on_lost = callback
        if self.lost:
            callback()

    def _keep(self) -> None:
        keeping = self._keeping
        while not keeping.lost and not self._ended.wait(keeping.pause_s(time.monotonic())):
            asked_s = time.monotonic()
            try:
                self._nodes.ask(self._ask)
            except CommandError as failed:
                if failed.code is ExitCode.REFUSED:
                    keeping.on_gone(failed.message)
                else:
                    keeping.on_failed(asked_s, failed.message)
            else:
                keeping.on_kept(asked_s)
        if keeping.lost:
            with contextlib.suppress(ProcessLookupError):
                self._on_lost()

    def _ask(self, api: Api) -> None:
        wait_s = self._keeping.timeout_s
        api.send("POST", f"/v1/leases/{self.id}/keep", {"timeout_ms": to_ms(wait_s)}, b"", wait_s, changes=False)
