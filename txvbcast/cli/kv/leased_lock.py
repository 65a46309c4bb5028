"""Hold a lock by running the client library's lock and keep-alive recipes over the HTTP API."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import SHORT_S, ApiResponse
from txvbcast.cli.connection.failover import RETRY_S, Failover
from txvbcast.cli.kv.watch import KeyEvents
from txvbcast.cli.session import to_ms
from txvbcast.cli.submit import new_request_id
from txvbcast.client import recipes
from txvbcast.client.failures import LockNotFree
from txvbcast.client.keepalive import LeaseKeepAlive
from txvbcast.client.kv_results import FoundKeys, KeyInfo
from txvbcast.client.session_driver import describe_holder
from txvbcast.config.units import format_duration
from txvbcast.errors import Aborted, NoQuorum
from txvbcast.runtime.threads import wait_interruptibly
from txvbcast.wire.client_messages import AskChanges, AskLease, LeaseLeft

#: The longest time for which a waiter keeps one watch open. It is less than the interval of the stream's keep-alives,
#: so that the read timeout ends the watch.
WATCH_S_MAX: Final = 10.0
#: The recipes name a resource manager, but the HTTP routes always use the node's first key-value store.
_RM: Final = ""


class LeasedLock:
    """A context manager that grants a lock's lease, renews it in a background thread, and revokes it on exit."""

    def __init__(self, nodes: Failover, name: str, ttl_s: float) -> None:
        self._nodes = nodes
        self._name = name
        self._ttl_s = ttl_s
        self._on_lost: Callable[[float | None], None] = lambda within_s: None
        self._ended = threading.Event()
        self._held: recipes.HeldLock | None = None

    @property
    def key(self) -> str:
        """The key that represents this process in the lock's queue."""
        return self._claim.key

    @property
    def lost(self) -> str:
        """The reason why the lock may have been lost, or an empty string while it is held."""
        return self._schedule.lost

    def __enter__(self) -> LeasedLock:
        """Grant the lease and start renewing it.

        :raises CommandError: if no lease was granted.
        """
        self._schedule = LeaseKeepAlive(self._ttl_s, time.monotonic())
        granted = self._nodes.call(lambda api: api.send("POST", "/v1/leases", body={"ttl_s": int(self._ttl_s)}))
        self._claim = recipes.LockClaim(_RM, self._name, granted.field("lease", int), self._ttl_s, describe_holder())
        threading.Thread(target=self._renew_periodically, daemon=True).start()
        return self

    def __exit__(self, *raised: object) -> None:
        self._schedule.is_released = True
        self._ended.set()
        if self.lost:
            return
        try:
            self._nodes.call(lambda api: api.send("DELETE", f"/v1/leases/{self._claim.lease}"))
        except CommandError as failed:
            if failed.code is not ExitCode.REFUSED:
                left = format_duration(self._ttl_s)
                click.echo(f"vbcast: {failed.message}; lease {self._claim.lease} will expire within {left}", err=True)

    def acquire(self, wait_s: float | None) -> int:
        """Wait for the lock, and return its fencing token.

        :raises CommandError: if the lock is not free within ``wait_s``, or the lease is lost.
        """
        began_s = time.monotonic()

        def left_s() -> float | None:
            return None if wait_s is None else began_s + wait_s - time.monotonic()

        try:
            token = recipes.run(recipes.acquire(self._claim, SHORT_S, left_s, lambda: self.lost), self._execute)
        except LockNotFree as error:
            raise CommandError("aborted", error.reason, {"lock": self._name, "holder": error.holder}) from error
        except Aborted as error:
            raise CommandError("aborted", error.reason) from error
        self._held = recipes.HeldLock(self._claim, token)
        return token

    def when_lost(self, callback: Callable[[float | None], None]) -> None:
        """Call ``callback`` from the renewal thread when the lock is lost, or immediately if it is already lost.

        Its argument is the time left to stop working, or None if the lease may have ended already.
        """
        self._on_lost = callback
        self._report_loss()

    def _report_loss(self) -> None:
        if self.lost:
            self._on_lost(self._schedule.stop_within_s(time.monotonic()))

    def _renew_periodically(self) -> None:
        while not self.lost and not self._ended.wait(self._schedule.pause_s(time.monotonic())):
            renewal = recipes.renew(_RM, self._claim.lease, self._schedule, time.monotonic, self._held)
            recipes.run(renewal, self._execute)
        self._report_loss()

    # --- the recipes' steps as HTTP requests -------------------------------------------------------

    def _execute(self, step: recipes.RecipeStep) -> Any:
        match step:
            case recipes.QueryStep(message=AskLease(lease=lease), timeout_s=float(timeout_s)):
                return self._renew(lease, timeout_s)
            case recipes.QueryStep(message=AskChanges(prefix=key, first=first), timeout_s=float(timeout_s)):
                return self._await_change(key, first, min(timeout_s, WATCH_S_MAX))
            case recipes.LockQueueStep():
                return self._list_queue(step)
            case recipes.LockCheckStep():
                return self._is_held(step)
            case recipes.SleepStep():
                return time.sleep(step.delay_s)
        raise TypeError(f"cannot execute {step} over HTTP")

    def _renew(self, lease: int, timeout_s: float) -> LeaseLeft:
        """Renew the lease. The request has its own thread, because socket timeouts do not limit its total time."""
        first = self._nodes.api
        outcome: Future[LeaseLeft] = Future()

        def send() -> None:
            query = {"timeout_ms": to_ms(timeout_s)}
            try:
                response = self._nodes.send("POST", f"/v1/leases/{lease}/keep", query, b"", timeout_s, changes=False)
                outcome.set_result(LeaseLeft(1, response.field("ttl_s", int), response.field("left_ms", int)))
            except CommandError as failed:
                is_gone = failed.code is ExitCode.REFUSED and failed.kind != "overloaded"
                outcome.set_exception((Aborted if is_gone else NoQuorum)(failed.message))

        threading.Thread(target=send, daemon=True).start()
        try:
            return outcome.result(timeout_s)
        except TimeoutError:
            self._nodes.skip(first)
            raise NoQuorum("no node responded in time") from None

    def _is_held(self, step: recipes.LockCheckStep) -> bool:
        """Read the lock's key on the node that has just renewed the lease, in a thread like a renewal."""
        api, query = self._nodes.api, {"timeout_ms": to_ms(step.timeout_s)}
        body = {"if": [{"key": step.held.claim.key, "create_revision": step.held.token}]}
        outcome: Future[bool] = Future()

        def send() -> None:
            try:
                response = api.send("POST", "/v1/kv", query, body, step.timeout_s, changes=False)
                outcome.set_result(response.field("succeeded", bool))
            except CommandError as failed:
                outcome.set_exception(NoQuorum(failed.message))

        threading.Thread(target=send, daemon=True).start()
        try:
            return outcome.result(step.timeout_s)
        except TimeoutError:
            raise NoQuorum("the node did not respond in time") from None

    def _await_change(self, key: str, first: int | None, timeout_s: float) -> None:
        """Wait until ``key`` may have changed, the lease is lost, or the time is up."""
        over = threading.Event()

        def follow() -> None:
            with suppress(CommandError):
                for _ in KeyEvents(self._nodes.api, key, first, silence_s=timeout_s):
                    over.set()
                    return
            over.wait(RETRY_S)  # the watch has failed: do not ask again at once
            over.set()

        threading.Thread(target=follow, daemon=True).start()
        self.when_lost(lambda within_s: over.set())
        wait_interruptibly(over, timeout_s)

    def _list_queue(self, step: recipes.LockQueueStep) -> tuple[int, FoundKeys]:
        claim, listing = step.claim, {"list": f"{step.claim.name}/"}
        join = [{"put": claim.key, "value": claim.holder, "lease": claim.lease}] if step.joins else []
        body = {"if": [{"key": claim.key, "version": 0}], "then": [*join, listing], "else": [listing]}
        query = {"request_id": new_request_id(), "timeout_ms": to_ms(step.timeout_s)}
        try:
            response = self._nodes.call(lambda api: api.send("POST", "/v1/kv", query, body, step.timeout_s, step.joins))
        except CommandError as failed:
            if step.joins or failed.code is not ExitCode.UNREACHABLE:
                raise
            raise NoQuorum(failed.message) from failed
        return response.field("seq", int), FoundKeys(listed_queue(response, claim.name), more=False)


def listed_queue(response: ApiResponse, name: str) -> tuple[KeyInfo, ...]:
    """Return the keys in the response to a transaction whose last operation lists the queue of the lock ``name``.

    :raises CommandError: if the listing is incomplete.
    """
    listed = response.objects("results")[-1]
    if listed.get("more"):
        raise CommandError("overloaded", f"too many clients are waiting for the lock {name!r}: try again later")
    return tuple(map(_key_info, listed["items"]))


def _key_info(item: Mapping[str, Any]) -> KeyInfo:
    key, value = item.get("key", item.get("key_b64")), item.get("value", "").encode()
    return KeyInfo(
        key, value, item["version"], item["revision"], item["create_revision"], item["writes"], item.get("lease", 0)
    )
