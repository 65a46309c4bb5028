"""Send a request sequence to two servers, and find the first response that differs."""

import time
from collections.abc import Callable, Sequence
from typing import Any

import attrs

from tests.api.etcd.requests import Call, OpenWatch, Request, SendWatch
from tests.api.etcd.side import Side


@attrs.frozen
class Difference:
    """A request to which the two servers responded differently."""

    request: Request
    responses: tuple[Any, Any]


class Comparison:
    """A differential test of two servers."""

    def __init__(self, one: Side, other: Side) -> None:
        self._sides = (one, other)

    def run(self, requests: Sequence[Request]) -> Difference | None:
        """Reset both servers, send the requests to both, and return the first difference."""
        for side in self._sides:
            side.begin()
        for request in requests:
            if _ends_watches(request) and (difference := self._compare_watches(requests)):
                return difference
            for side in self._sides:
                side.send(request)
            one, other = (side.receive(request) for side in self._sides)
            if one != other:
                return Difference(request, (one, other))
        return self._compare_watches(requests)

    def _compare_watches(self, requests: Sequence[Request]) -> Difference | None:
        """Wait for the events of all watches, and compare the two servers' watch logs."""
        keys = sorted(set().union(*(side.watched_keys() for side in self._sides)))
        if keys:
            for side in self._sides:
                side.change(keys)
            for side in self._sides:
                side.wait_for_events()
        one, other = ({number: stream.log() for number, stream in side.streams.items()} for side in self._sides)
        for request in requests:
            if isinstance(request, OpenWatch) and one.get(request.number) != other.get(request.number):
                return Difference(request, (one[request.number], other[request.number]))
        return None


def _ends_watches(request: Request) -> bool:
    """Return whether this request could discard events that a watch has not sent yet."""
    match request:
        case Call(path="kv/compaction"):
            return True
        case SendWatch(body={"cancel_request": _}):
            return True
    return False


def shrink(requests: Sequence[Request], fails: Callable[[Sequence[Request]], bool], seconds: float) -> list[Request]:
    """Shrink a failing sequence by removing blocks of requests, largest first, as long as it still fails.

    :param seconds: the time limit, after which the shortest sequence so far is returned.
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
    """Drop the watch requests whose stream is not opened by any of the remaining requests."""
    opened = [request.stream for request in requests if isinstance(request, OpenWatch)]
    return [request for request in requests if not isinstance(request, SendWatch) or request.stream in opened]
