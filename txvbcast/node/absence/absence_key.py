"""The key by which a job identifies its absence on any node, even after the announcing node has restarted.

A job warns if its absence expired early, but it cannot do so if that node has forgotten the absence in a restart.
"""

import re
from typing import Final, Literal

import attrs

#: The state of a key's absence on one node. It is ``orphaned`` if the node does not know it, but its member is absent.
KeyState = Literal["held", "orphaned", "expired", "ended"]

_FORMAT: Final = re.compile(r"[0-9]{1,18}(\.[0-9]{1,18}){5}")


@attrs.frozen
class AbsenceKey:
    """The cluster-wide identity of an absence. It is opaque to clients, and changes with a proxy's estimate.

    :ivar announcer: the node that has announced the absence.
    :ivar change_id: its ID on that node.
    :ivar began_us: the Unix time of the announcement, because a reverted VM repeats IDs until it is re-admitted.
    :ivar incarnation: the ``incarnation`` of a proxy announcement, or 0 for the announcer's own absence.
    :ivar number: the ``change_id`` of a proxy announcement, or 0 likewise.
    """

    announcer: int
    change_id: int
    began_us: int
    member: int
    incarnation: int = attrs.field(eq=False)
    number: int = attrs.field(eq=False)

    def __str__(self) -> str:
        return ".".join(map(str, attrs.astuple(self)))

    @classmethod
    def parse(cls, text: str) -> AbsenceKey:
        """Parse the result of ``str()``.

        :raises ValueError: the text is not a key.
        """
        if not _FORMAT.fullmatch(text):
            raise ValueError("expected the key that a node has returned for an absence")
        return cls(*map(int, text.split(".")))
