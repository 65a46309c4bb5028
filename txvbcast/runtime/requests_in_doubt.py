"""Remember the ``since`` of the requests whose outcome a sender has reported as unknown."""

from collections import OrderedDict
from typing import Final

#: The number of requests that a sender remembers.
DOUBTS_MAX: Final = 32_768


class RequestsInDoubt:
    """The latest requests of which an attempt may have been applied, or still may be.

    A resubmission must carry the ``since`` of that attempt. With a later one, the cluster would apply it again once it
    has forgotten the request ID.
    """

    def __init__(self) -> None:
        self._sinces: OrderedDict[str, int] = OrderedDict()

    def add(self, request_id: str, since: int) -> int:
        """Record an attempt whose outcome is unknown, and return the ``since`` of the request's first such attempt."""
        first = self._sinces[request_id] = min(since, self._sinces.get(request_id, since))
        self._sinces.move_to_end(request_id)
        if len(self._sinces) > DOUBTS_MAX:
            self._sinces.popitem(last=False)
        return first

    def since(self, request_id: str) -> int | None:
        """Return the ``since`` of a request's first attempt in doubt, or None if it has none."""
        return self._sinces.get(request_id)
