"""Failover for a command that keeps several requests outstanding on an asyncio loop."""

import asyncio
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from txvbcast.admin_client.exit_codes import CommandError, ErrorKind
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.connection.failover import HEALTH_TIMEOUT_S, Failover
from txvbcast.client.failures import BadRequest
from txvbcast.client.replacement import ReplacementEvidence
from txvbcast.errors import Aborted, Forbidden, NoQuorum, SubmissionError
from txvbcast.runtime.threads import call_in_thread

#: How long, and how often, to look for a ready node. None is ready while a master that has announced hands over.
LEAVE_S: Final = 5.0
LEAVE_RETRY_S: Final = 0.1

#: The client library's error for each kind of failure. All others are temporary, and become NoQuorum.
_ERRORS: Final[dict[ErrorKind, type[SubmissionError]]] = {
    "unauthenticated": Forbidden,
    "forbidden": Forbidden,
    "bad-request": BadRequest,
    "too-large": BadRequest,
    "aborted": Aborted,
    "not-found": Aborted,
}


class AsyncFailover:
    """A :class:`Failover` whose requests all move to another node as soon as one of them has.

    A frozen node therefore costs one timeout, and not one for each request. Each request runs in a thread of its own,
    because socket timeouts do not limit its total time.
    """

    def __init__(self, nodes: Failover, loop: asyncio.AbstractEventLoop) -> None:
        self._nodes = nodes
        self._loop = loop
        self._moved: asyncio.Future[None] = loop.create_future()
        self._distrust = ReplacementEvidence()

    @property
    def api(self) -> Api:
        """The node that is tried first."""
        return self._nodes.api

    async def call[T](self, request: Callable[[Api], T], timeout_s: float) -> T:
        """Call the idempotent, blocking ``request`` with each node in turn, and return the first result.

        :raises SubmissionError: if it fails. Its cause is the :class:`CommandError`, unless it has timed out.
        """
        until_s = self._loop.time() + timeout_s
        while True:
            nodes, moved, rejections = Failover(self._nodes.all), self._moved, list[CommandError]()
            first, outcome = nodes.api, self._in_thread(partial(nodes.call, partial(_attempt, request, rejections)))
            await self._wait(outcome, until_s - self._loop.time())
            if not outcome.cancelled():
                break
            if not moved.done() or self._loop.time() >= until_s:
                if not moved.done():
                    self._move(first, self._nodes.all[1 % len(self._nodes.all)])
                raise NoQuorum(f"{first.url} did not respond in time")
        try:
            result = outcome.result()
        except CommandError as failed:
            raise self._error(failed, rejections) from failed
        self._distrust.on_own_response()
        self._move(first, nodes.api)
        return result

    async def follow(self, stream: Callable[[Api], None], timeout_s: float | None) -> bool:
        """Wait while the blocking ``stream`` reads from the current node. Return whether that node was left."""
        moved, outcome = self._moved, self._in_thread(partial(stream, self.api))
        await self._wait(outcome, timeout_s)
        if not outcome.cancelled():
            outcome.result()
        return moved.done()

    def leave(self) -> None:
        """Move to another node in the background, if one is ready within :data:`LEAVE_S`."""
        current, *others = self._nodes.all
        self._in_thread(partial(_find_ready, others)).add_done_callback(
            lambda found: self._move(current, found.result() or current)
        )

    def check_trust(self, wait_s: float) -> None:
        """Raise Forbidden if a certificate was rejected, and no other node has responded for ``wait_s``."""
        if rejection := self._distrust.successor(self._loop.time(), wait_s):
            raise Forbidden(rejection) from CommandError("unreachable", rejection)

    def _error(self, failed: CommandError, rejections: list[CommandError]) -> SubmissionError:
        if failed.kind != "unreachable":
            self._distrust.on_own_response()
        elif len(rejections) == len(self._nodes.all):
            return Forbidden(failed.message)
        elif rejections:  # a restore with a new CA need not reuse all hosts
            self._distrust.on_successor(self._loop.time(), rejections[0].message)
        return _ERRORS.get(failed.kind, NoQuorum)(failed.message)

    def _move(self, source: Api, target: Api) -> None:
        if self.api is source and target is not source:
            self._nodes.prefer(target)
            moved, self._moved = self._moved, self._loop.create_future()
            moved.set_result(None)

    async def _wait(self, outcome: asyncio.Future[Any], timeout_s: float | None) -> None:
        """Wait for ``outcome``. Cancel it if the current node is left first, or the time is up."""
        try:
            await asyncio.wait([outcome, self._moved], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            outcome.cancel()

    def _in_thread[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        return asyncio.wrap_future(call_in_thread(function), loop=self._loop)


def _attempt[T](request: Callable[[Api], T], rejections: list[CommandError], api: Api) -> T:
    """Call ``request``. Add its failure to ``rejections`` if either side has rejected the other's certificate."""
    try:
        return request(api)
    except CommandError as failed:
        cause = failed.__cause__
        is_alert = isinstance(cause, ssl.SSLError) and "ALERT" in (getattr(cause, "reason", None) or "")
        if is_alert or isinstance(cause, ssl.SSLCertVerificationError):
            rejections.append(failed)
        raise


def _find_ready(nodes: list[Api]) -> Api | None:
    until_s = time.monotonic() + LEAVE_S
    while nodes and time.monotonic() < until_s:
        for api in nodes:
            with suppress(CommandError):
                if api.readiness(HEALTH_TIMEOUT_S) == HTTPStatus.OK:
                    return api
        time.sleep(LEAVE_RETRY_S)
    return None
