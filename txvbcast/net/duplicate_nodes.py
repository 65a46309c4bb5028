"""Two processes with one node id, as a clone and its original: one of them is to stop.

**Where both come.**  A node that is linked with one of them refuses the other, and asks the first
whether it is still there: the machine of a process may be gone without having closed the link.  The
newcomer soon tries again.  By then the link is gone and it is let in, or the first has answered,
and it hears for how long that has been linked here.

**The newcomer** stops when it is linked with nobody, or when that is longer than it has been running
itself.  Two processes that are each linked with a part of the cluster thus never both stop.

**The disk that the log names.**  When just one of the two works on it, that one stays, whichever came
first: the other hears that its rival has been linked for :data:`ALWAYS_MS`, and so it stops in any case.
A node whose own log is older than that of the other cannot know which disk that is.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import attrs

from txvbcast.core.inputs import Identity
from txvbcast.net.link import Link, identity_of
from txvbcast.wire.messages import U64_MAX, Hello, HelloRefused

#: How long an answer counts; longer than any pause between two attempts to connect.
ANSWER_COUNTS_S: Final = 3.0

#: What to do about two processes with one node id.
ADVICE: Final = "a copy of a node needs an id, a name and a data_dir of its own"

#: Longer than any process has been running.
ALWAYS_MS: Final = U64_MAX


@attrs.frozen
class _Process:
    """The latest that was linked as one node: what it said last, and when it was linked first."""

    identity: Identity
    since_s: float


class DuplicateNodeDetector:
    """Tells the processes apart that come with one node id.

    :param own_id: this node, where they come.
    :param reactor: provides IReactorTime.
    :param outranks: whether only the first of two processes works on the disk that the log names for that node.
    """

    def __init__(self, own_id: int, reactor: Any, outranks: Callable[[int, Identity, Identity], bool]) -> None:
        self._own_id = own_id
        self._reactor = reactor
        self._outranks = outranks
        self._linked: dict[int, _Process] = {}

    def linked(self, peer: int, identity: Identity) -> None:
        """A process is linked now, perhaps again."""
        known = self._linked.get(peer)
        if known is None or identity.start != known.identity.start or identity.start == 0:
            known = _Process(identity, self._reactor.seconds())
        self._linked[peer] = attrs.evolve(known, identity=identity)

    def contest(self, older: Link, newer: Link, theirs: Hello) -> HelloRefused | None:
        """The refusal of a process that comes by ``newer`` while ``older`` is up; None: it is let in.

        It is when it is the same process, or may be, and when it takes over: then ``older`` is refused.
        """
        peer, known, identity = older.peer, self._linked[older.peer], identity_of(theirs)
        if identity.start in (known.identity.start, 0) or known.identity.start == 0:
            return None
        if self._outranks(peer, identity, known.identity):
            older.refuse(self._refusal(peer, newer.host, ALWAYS_MS))
            return None
        now_s = self._reactor.seconds()
        has_answered = older.answered_s is not None and now_s - older.answered_s <= ANSWER_COUNTS_S
        older.ask()
        if not has_answered:
            return HelloRefused(
                f"node {self._own_id} has a link with another process that is node {peer}, at {older.host}, "
                "and asks that whether it is still there"
            )
        is_final = self._outranks(peer, known.identity, identity)
        return self._refusal(peer, older.host, ALWAYS_MS if is_final else int(1000 * (now_s - known.since_s)))

    def _refusal(self, peer: int, host: str, rival_ms: int) -> HelloRefused:
        """What a process hears whose rival is at ``host``."""
        named = ", with the disk that the log names" if rival_ms == ALWAYS_MS else ""
        return HelloRefused(
            f"another process is node {peer}, and node {self._own_id} hears it at {host}{named}; {ADVICE}",
            rival_ms=rival_ms,
        )
