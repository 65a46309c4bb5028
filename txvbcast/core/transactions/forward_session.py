"""Number the forwarded transactions that have no request ID, so that the log can deduplicate their resubmission."""

from collections.abc import Collection

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.wire.labels import is_deduplicated
from txvbcast.wire.messages import Label

#: Each submission skips a random count of numbers below this, so that a reverted process repeats no number.
GAP_MAX = 1 << 32
#: Beyond this value, the numbers begin again in a new session. It leaves room for further submissions below the limit
#: of a 64-bit integer.
NUMBER_MAX = 1 << 62


@attrs.define(eq=False)
class ForwardSession:
    """The session in which this process numbers the transactions that it forwards.

    :ivar name: the current session's name, or an empty string if the next transaction begins a session.
    :ivar next_number: the lowest unused number. It continues across sessions, so a name may recur.
    :ivar firsts: the lowest number in each submission that may still be resubmitted, by ticket, in ascending order.
    """

    context: ReplicaContext
    name: str = ""
    next_number: int = 1
    firsts: dict[int, int] = attrs.field(factory=dict)

    def prepare(self, committed: int, pending: Collection[int]) -> None:
        """Begin a session if there is none, and forget the submissions whose tickets are no longer ``pending``.

        A name begins with the highest seq that is known to be committed, because the log keeps the highest names.
        """
        self.firsts = {ticket: first for ticket, first in self.firsts.items() if ticket in pending}
        if self.next_number > NUMBER_MAX:
            self.name, self.next_number, self.firsts = "", 1, {}
        if not self.name:
            seq = max([committed, *(link.log.committed for link in self.context.links.values() if link.log)])
            self.name = f"{seq:016x}.{self.context.me}.{self.context.stored.start ^ self.context.random():x}"

    def end(self) -> None:
        """Use a new session for further transactions. Those that are already numbered keep theirs."""
        self.name = ""

    def numbered(self, ticket: int, label: Label) -> Label:
        """Return ``label`` with the next numbers of this session, unless the log already deduplicates it."""
        if is_deduplicated(label):
            return label
        first = self.next_number + self.context.random() % GAP_MAX
        self.next_number = first + label.count
        self.firsts.setdefault(ticket, first)
        done = next(iter(self.firsts.values())) - 1
        return Label(
            label.count,
            label.rm,
            first=first,
            done=done,
            forward_session=self.name,
            default_vote=label.default_vote,
            instances=label.instances,
        )
