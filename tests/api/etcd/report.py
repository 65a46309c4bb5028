"""Format a difference between two servers as a readable report."""

import base64
import difflib
import json
from collections.abc import Sequence
from typing import Any, Final

import attrs

from tests.api.etcd.comparison import Comparison, Difference, shrink
from tests.api.etcd.requests import AwaitExpiry, Call, OpenWatch, Request, SendWatch, Verbatim
from tests.api.etcd.side import SetupFailed

#: The time limit for shrinking a sequence.
SHRINK_S: Final = 30.0
#: Longer values are truncated.
_SHOWN_BYTES: Final = 80
#: The number of context lines in a diff.
_CONTEXT_LINES: Final = 12
_BYTES: Final = ("key", "value", "range_end")


def report(comparison: Comparison, requests: Sequence[Request], difference: Difference) -> str:
    """Describe the request, the diff of the two responses, and the shortest sequence found that reproduces it."""
    note = ""
    try:
        shortest = shrink(requests, lambda part: comparison.run(part) is not None, SHRINK_S)
        if repeated := comparison.run(shortest):
            difference = repeated
        else:
            note = " (not reproducible)"
    except (SetupFailed, OSError) as error:
        shortest = [request for request in requests if request.number <= difference.request.number]
        note = f", and a server stopped responding: {error}"
    one, other = (json.dumps(_readable(response), indent=1).splitlines() for response in difference.responses)
    lines = difflib.unified_diff(one, other, "one", "other", n=_CONTEXT_LINES, lineterm="")
    sent = [f"  {describe(request)}" for request in shortest]
    return "\n".join([f"the responses to {describe(difference.request)} differ{note}:", *lines, "after", *sent])


def describe(request: Request) -> str:
    """Describe a request in one line."""
    match request:
        case Call():
            what = f"{request.path} {_short(request.body)}"
        case OpenWatch():
            what = f"watch {', '.join(str(_short(body)) for body in request.bodies)}"
        case SendWatch():
            what = f"watch, on the stream of {request.stream}: {_short(request.body)}"
        case Verbatim():
            what = f"{request.method} {request.path} {request.text!r}"
        case AwaitExpiry():
            what = f"wait until {request.key!r} is gone"
    return f"{request.number}: {what}"


def _short(value: Any) -> Any:
    match value:
        case dict():
            return {name: _short(each) for name, each in value.items()}
        case list():
            return [_short(each) for each in value]
        case bytes() if len(value) > _SHOWN_BYTES:
            return f"{value[:8]!r}... of {len(value)} bytes"
    return value


def _readable(value: Any) -> Any:
    """Return a response with its base64 keys and values decoded for display."""
    if attrs.has(type(value)):
        value = attrs.asdict(value)
    match value:
        case dict():
            return {name: _readable(_decoded(each) if name in _BYTES else each) for name, each in value.items()}
        case list():
            return [_readable(each) for each in value]
    return value


def _decoded(text: Any) -> str:
    return repr(base64.b64decode(text)) if isinstance(text, str) else text
