"""The exception that the simulator's invariant checks raise."""

import re

_NUMBERED = re.compile(r"invariant (\d+): ")


class Violation(AssertionError):
    """A violation of one of the invariants in docs/design/replication.md.

    The message starts with ``invariant N:`` if a numbered check found it. Other failures, such as an exception in a
    node's core, have no number.
    """

    @property
    def invariant(self) -> int:
        """The number of the violated invariant, or 0 if the message has none."""
        found = _NUMBERED.match(str(self))
        return int(found.group(1)) if found else 0
