"""Sends a sequence of requests to two servers, and finds where their answers differ."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

import attrs

from tests.api.etcd.requests import Call, OpenWatch, Request, SendWatch
from tests.api.etcd.side import Side


@attrs.frozen
class Difference:
    """Two answers to one request that should be the same."""

    request: Request
    answers: tuple[Any, Any]


class Comparison:
    """Two servers, side by side."""

    def __init__(self, one: Side, other: Side) -> None:
        self._sides = (one, other)

    def run(self, requests: Sequence[Request]) -> Difference | None:
        """Send these to both servers, which begin with nothing; the first difference."""
        for side in self._sides:
            side.begin()
        for request in requests:
            if _ends_watches(request) and (difference := self._settle(requests)):
                return difference
            for side in self._sides:
                side.send(request)
            one, other = (side.receive(request) for side in self._sides)
            if one != other:
                return Difference(request, (one, other))
        return self._settle(requests)

    def _settle(self, requests: Sequence[Request]) -> Difference | None:
        """Wait for the events of all watches, and compare what was said of each."""
        keys = sorted(set().union(*(side.watched_keys() for side in self._sides)))
        if keys:
            for side in self._sides:
                side.change(keys)
            for side in self._sides:
                side.settle()
        one, other = ({number: stream.log() for number, stream in side.streams.items()} for side in self._sides)
        for request in requests:
            if isinstance(request, OpenWatch) and one.get(request.number) != other.get(request.number):
                return Difference(request, (one[request.number], other[request.number]))
        return None


def _ends_watches(request: Request) -> bool:
    """Whether events that a watch has not sent yet could be lost by this request."""
    match request:
        case Call(path="kv/compaction"):
            return True
        case SendWatch(body={"cancel_request": _}):
            return True
    return False


def shrink(requests: Sequence[Request], fails: Callable[[Sequence[Request]], bool], seconds: float) -> list[Request]:
    """A short part of a failing sequence that fails, too: portions are left out, the largest first.

    :param seconds: after this time it ends with what it has.
    """
    until_s = time.monotonic() + seconds
    left = list(requests)
    size = len(left)
    while size := size // 2:
        begin = 0
        while begin < len(left):
            if time.monotonic() > until_s:
                return left
            shorter = _with_streams(left[:begin] + left[begin + size :])
            if fails(shorter):
                left = shorter
            else:
                begin += size
    return left


def _with_streams(requests: Sequence[Request]) -> list[Request]:
    """Those that are not sent on a stream that none of them opens."""
    opened = [request.stream for request in requests if isinstance(request, OpenWatch)]
    return [request for request in requests if not isinstance(request, SendWatch) or request.stream in opened]
