"""Log link events without repeating them, and keep link problems for the node's status."""

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger, LogLevel

from txvbcast.config import Address, Config
from txvbcast.net.address_book import AddressBook
from txvbcast.net.link import Link
from txvbcast.net.rejections import OtherGenerations, PeerRejections
from txvbcast.wire.messages import Hello

#: After a rejected link, how long the next link to that peer must last before it is logged as up.
SETTLED_S: Final = 1.0

#: How long a host must keep closing connections without starting TLS before it is reported as lacking TLS. A node that
#: supports TLS does the same for a moment, when it gives up connections that were slow to open.
WITHOUT_TLS_S: Final = 2.0

#: The maximum number of distinct link problems that are remembered to avoid repeated warnings.
PROBLEMS_MAX: Final = 256

#: The state of a member with a higher ID until more is known. Only that member sees why its attempts fail.
NOT_DIALLED: Final = "it has not opened a link to this node"

_TEST_FAILED: Final = "a reopened link carried no full-size packet; check the MTU and the firewall between the nodes"


def _level(is_expected: bool) -> Any:
    return LogLevel.info if is_expected else LogLevel.warn


class LinkDiagnostics:
    """Explains to the operator why links are down. It has no influence on which links exist.

    :ivar is_absent: returns whether a member, which may be this node, is in an announced absence.
    :ivar awaits_bootstrap: returns whether the cluster is new, so that its members may not have been started yet.
    :ivar generations: the nodes of this cluster's other generations that are still running.
    :param reactor: provides IReactorTime.
    :param unlinked_above: returns the IDs and addresses of the members that should dial this node but have no link.
    """

    def __init__(
        self,
        config: Config,
        reactor: Any,
        log: Logger,
        book: AddressBook,
        unlinked_above: Callable[[], list[tuple[int, Address]]],
    ) -> None:
        self.is_absent: Callable[[int], bool] = lambda node_id: False
        self.awaits_bootstrap: Callable[[], bool] = lambda: False
        self.generations = OtherGenerations(reactor)
        self._node_id = config.node_id
        self._reactor = reactor
        self._log = log
        self._book = book
        self._unlinked_above = unlinked_above
        self._rejections = PeerRejections(config.node_id, config.protocol.heartbeat, reactor)
        self._linked: set[int] = set()
        self._errors: dict[int, str] = {}  # each member's last connection error
        self._stopped: set[int] = set()
        self._problems: dict[tuple[str, str, bool], None] = {}
        self._reset_in_absence: set[Link] = set()
        self._left_without_tls: dict[str, float] = {}  # by host: when it first did so since its last link
        self._refused: set[int] = set()  # peers whose link was rejected, until a later one has lasted
        self._stalled: set[int] = set()  # peers whose stall was logged, until a later link has passed its test
        self._settling: dict[int, IDelayedCall] = {}

    def problems(self) -> dict[int, str]:
        """Return a description of each member's rejected link or mismatched settings, by member ID."""
        return self._rejections.all()

    def connection_errors(self) -> dict[int, str]:
        """Return the last connection error of each member without a link, by member ID."""
        return {
            peer: self._errors.get(peer, NOT_DIALLED if peer > self._node_id else "this node is still connecting")
            for peer in sorted(self._book.listed.keys() - self._linked)
        }

    def contacted(self, peer: int, result: str) -> None:
        """Record the result of contacting a member that should dial this node."""
        if peer > self._node_id:
            self._record_error(peer, result)

    def stopped(self) -> list[int]:
        """Return the IDs of the members that shut down cleanly and have not returned. This is only known with TLS."""
        return sorted(self._stopped)

    def unreachable(self, peer: int, reason: str) -> None:
        """Log and record a failed attempt to connect to ``peer``."""
        self._record_error(peer, reason)
        self._log_problem(f"node {peer}", reason, self._is_loss_expected(peer) or self.awaits_bootstrap())

    def up(self, link: Link, hello: Hello) -> None:
        """Log a new link, and any mismatch of its peer's heartbeat settings."""
        self._linked.add(link.peer)
        self._stopped.discard(link.peer)
        self._left_without_tls.pop(link.host, None)
        problem = self._rejections.linked(hello)
        if problem is not None:
            self._log.warn("{problem}", problem=problem)
        if link.peer in self._refused:
            self._settling[link.peer] = self._reactor.callLater(SETTLED_S, self._settled, link)
        else:
            self._settled(link)

    def down(self, link: Link, reason: str) -> None:
        """Log the loss of a link that was up."""
        self._linked.discard(link.peer)
        self._record_error(link.peer, f"the link went down: {reason}")
        was_reset = link in self._reset_in_absence
        self._reset_in_absence.discard(link)
        self._rejections.unlinked(link.peer)
        if link.peer in self._settling:
            self._settling.pop(link.peer).cancel()
        if link.peer in self._stalled:
            self._log_problem(link.peer_name, _TEST_FAILED, self._is_loss_expected(link.peer))
        elif link.peer not in self._refused:
            is_expected = was_reset or self._is_loss_expected(link.peer)
            self._log.emit(
                _level(is_expected), "the link to node {peer} is down: {reason}", peer=link.peer, reason=reason
            )

    def peer_stopped(self, peer: int) -> None:
        """Record that ``peer`` has shut down cleanly."""
        self._stopped.add(peer)

    def refused(self, link: Link, reason: str) -> None:
        """Log and record that either side has rejected ``link``."""
        self._log_problem(link.peer_name, reason)
        known = link.dialled or link.claimed_id
        is_stranger = not link.peer and known in self._linked  # the member itself is on another connection
        if known in self._book.listed and not (is_stranger or link.was_former_disk):
            self._rejections.refused(known, reason)
        if link.peer:
            self._refused.add(link.peer)

    def gone(self, link: Link, reason: str) -> None:
        """Log why a connection has closed, if it never came up."""
        if link.left_without_tls:
            self._on_left_without_tls(link, reason)
        elif link.up_since_s is None and not self._was_contact(link):
            self._record_error(link.dialled or link.claimed_id, reason)
            self._log_problem(link.peer_name, reason, self._is_loss_expected(link.dialled or link.claimed_id))

    def resetting(self, link: Link) -> None:
        """Record that this node is about to abort ``link``, which is expected during its absence."""
        if self.is_absent(self._node_id):  # the absence may have ended by the time that the link is gone
            self._reset_in_absence.add(link)

    def test(self, link: Link, passed: Callable[[], None]) -> None:
        """Test a link that replaces a stalled one. Further links are not logged until one has passed."""

        def on_passed() -> None:
            self._stalled.discard(link.peer)
            self._forget_problems(link)
            self._log.info("the link to node {peer} works again", peer=link.peer)
            passed()

        self._stalled.add(link.peer)
        link.probe(on_passed, full_size=True)

    def forget(self, peer: int) -> None:
        """Discard the records of a removed member."""
        self._stopped.discard(peer)
        self._stalled.discard(peer)
        self._errors.pop(peer, None)

    def _record_error(self, peer: int, reason: str) -> None:
        if peer in self._book.listed:
            self._errors[peer] = reason

    def _settled(self, link: Link) -> None:
        """Log that a link is up, and clear the peer's earlier link problems, now that the link has proved stable.

        The peer can still reject a link just after it comes up. Waiting for that avoids logging every rejected attempt
        as a success.
        """
        self._settling.pop(link.peer, None)
        self._refused.discard(link.peer)
        self._rejections.settled(link.peer)
        if link.peer not in self._stalled:
            self._forget_problems(link)
            self._log.info("the link to node {peer} is up, at {host}", peer=link.peer, host=link.host)

    def _forget_problems(self, link: Link) -> None:
        self._problems = {problem: None for problem in self._problems if problem[0] != link.peer_name}

    def _was_contact(self, link: Link) -> bool:
        """Return whether a connection was only a connect probe, or a member with a lower ID reporting its address."""
        return link.was_connect_probe or link.was_address_report

    def _on_left_without_tls(self, link: Link, reason: str) -> None:
        if len(self._left_without_tls) >= PROBLEMS_MAX:
            self._left_without_tls.clear()
        now_s = self._reactor.seconds()
        if now_s - self._left_without_tls.setdefault(link.host, now_s) >= WITHOUT_TLS_S:
            self._log_problem(link.peer_name, reason)
            self._attribute_rejection(link.host, reason)

    def _attribute_rejection(self, host: str, reason: str) -> None:
        """Attribute a rejected connection from an unidentified peer to a member, based on its IP address.

        Nothing is recorded unless exactly one unconnected member is expected to dial from ``host``.
        """
        due = {peer for peer, address in self._unlinked_above() if address.host == host}
        if len(due) == 1:
            self._rejections.refused(due.pop(), reason)

    def _is_loss_expected(self, peer: int) -> bool:
        """Return whether an announced absence, on either side, explains a lost connection with ``peer``."""
        return self.is_absent(self._node_id) or self.is_absent(peer)

    def _log_problem(self, peer_name: str, reason: str, is_expected: bool = False) -> None:
        """Log why there is no link with ``peer_name``, unless the same problem was already logged."""
        if (peer_name, reason, is_expected) in self._problems:
            return
        if len(self._problems) >= PROBLEMS_MAX:
            self._problems.clear()
        self._problems[peer_name, reason, is_expected] = None
        self._log.emit(_level(is_expected), "no link with {whom}: {reason}", whom=peer_name, reason=reason)
