"""Detect two processes with the same node ID, such as a clone and its original, and make one of them stop.

**At a third node that both connect to.** That node rejects the second process, and sends the first a liveness check,
because its machine may have died without closing the link. The second process soon retries. By then either the old link
is gone and the second process is accepted, or the first process has responded, and the rejection says how long it has
been linked. Only a check that was sent after the second process first connected counts, so a node is never taken for a
duplicate of its own former process.

**The rejected process** stops if it has no links, or if its duplicate has been linked for longer than the rejected
process has been running. Two processes that are each linked with part of the cluster therefore never both stop.

**The registered disk.** If only one of the two uses the disk that the log registers for the member, that process stays,
whichever came first. Its duplicate is sent a link time of :data:`ALWAYS_MS`, and so always stops. This rule is not
applied by a node whose log is older than the duplicate's, because it cannot know which disk is registered.
"""

from collections.abc import Callable
from typing import Any, Final

import attrs

from txvbcast.core.base.inputs import Identity
from txvbcast.net.link import Link, identity_of
from txvbcast.wire.messages import INT64_MAX, Hello, HelloRefused

#: How long a response to a liveness check stays valid; longer than any delay between connection attempts.
RESPONSE_VALID_S: Final = 3.0

#: The remedy that is appended to errors about a duplicate node.
ADVICE: Final = "a copy of a node needs its own id, name and data_dir"

#: A value for ``HelloRefused.rival_ms`` that is longer than any process has been running, so that the rejected process
#: always stops.
ALWAYS_MS: Final = INT64_MAX

#: The most processes that are remembered as rivals of one link. One that was forgotten needs one more attempt.
RIVALS_MAX: Final = 16


@attrs.frozen
class _Process:
    """The identity and first connection time of the latest process that connected with a given node ID.

    :ivar rivals: for each other process with that ID, by its ``start``, the number of liveness checks that the current
        link had sent when that process first connected.
    """

    identity: Identity
    since_s: float
    rivals: dict[int, int] = attrs.field(factory=dict)


class DuplicateNodeDetector:
    """Decides which of two processes with the same node ID keeps its link to this node.

    :param own_id: the ID of this node.
    :param reactor: provides IReactorTime.
    :param outranks: given a node ID and two identities, returns whether only the first uses that node's registered
        disk.
    :param rejected: called with the node ID and the IP address of each duplicate that is rejected.
    """

    def __init__(
        self,
        own_id: int,
        reactor: Any,
        outranks: Callable[[int, Identity, Identity], bool],
        rejected: Callable[[int, str], None],
    ) -> None:
        self._rejected = rejected
        self._own_id = own_id
        self._reactor = reactor
        self._outranks = outranks
        self._linked: dict[int, _Process] = {}

    def linked(self, peer: int, identity: Identity) -> None:
        """Record that a link to ``peer`` has come up."""
        known = self._linked.get(peer)
        if known is None or identity.start != known.identity.start or identity.start == 0:
            known = _Process(identity, self._reactor.seconds())
        self._linked[peer] = attrs.evolve(known, identity=identity, rivals={})

    def contest(self, older: Link, newer: Link, theirs: Hello) -> HelloRefused | None:
        """Resolve a conflict between two connections that claim the same node ID.

        Return the rejection to send to ``newer``, or None to accept it.

        ``newer`` is accepted if it may come from the same process as ``older``. It is also accepted if only its process
        uses the member's registered disk, in which case ``older`` is rejected.
        """
        peer, known, identity = older.peer, self._linked[older.peer], identity_of(theirs)
        if _may_be_same(identity, known.identity):
            return None
        if self._outranks(peer, identity, known.identity):
            older.refuse(self._rejection(peer, newer.host, ALWAYS_MS))
            self._rejected(peer, older.host)
            return None
        now_s = self._reactor.seconds()
        has_responded = older.answered_s is not None and now_s - older.answered_s <= RESPONSE_VALID_S
        are_both_running = self._has_responded_since(older, identity)
        older.check_alive()
        if not (has_responded and are_both_running):
            return HelloRefused(
                f"node {self._own_id} is linked with another process running as node {peer}, at {older.host}, "
                "and is checking whether that process is still alive"
            )
        self._rejected(peer, newer.host)
        is_final = self._outranks(peer, known.identity, identity)
        return self._rejection(peer, older.host, ALWAYS_MS if is_final else int(1000 * (now_s - known.since_s)))

    def contacted(self, older: Link, contact: Link, theirs: Hello) -> HelloRefused | None:
        """Check a process that reports its address, although another one has the link ``older`` under its node ID.

        Such a connection never becomes a link, so ``older`` stays in any case. Return the rejection that stops an
        untrusted copy, or None for any other process: a replaced original must keep reporting its address. A process
        counts as such a copy if it has a ``was``, and ``older`` has the registered disk.
        """
        peer, known, identity = older.peer, self._linked[older.peer], identity_of(theirs)
        if _may_be_same(identity, known.identity):
            return None
        if not self._has_responded_since(older, identity):
            older.probe()
            return None
        self._rejected(peer, contact.host)
        is_copy = identity.was and self._outranks(peer, known.identity, identity)
        return self._rejection(peer, older.host, ALWAYS_MS) if is_copy else None

    def _has_responded_since(self, older: Link, rival: Identity) -> bool:
        """Record a rival, and return whether ``older`` has passed a check that was sent after it first connected."""
        rivals, (sent, answered) = self._linked[older.peer].rivals, older.probe_counts()
        sent_before = rivals.setdefault(rival.start, sent)
        if len(rivals) > RIVALS_MAX:
            del rivals[next(iter(rivals))]
        return answered > sent_before

    def _rejection(self, peer: int, host: str, rival_ms: int) -> HelloRefused:
        """Return the message that rejects a process because another one at ``host`` has the same node ID."""
        named = ", which has the registered disk" if rival_ms == ALWAYS_MS else ""
        return HelloRefused(
            f"another process is running as node {peer}: node {self._own_id} sees it at {host}{named}; {ADVICE}",
            rival_ms=rival_ms,
        )


def _may_be_same(one: Identity, other: Identity) -> bool:
    """Return whether two identities may belong to one process. The oldest versions send no ``start``."""
    return one.start in (other.start, 0) or other.start == 0
