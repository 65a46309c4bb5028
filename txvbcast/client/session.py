"""The sans-I/O core of the client, which uses no Twisted, sockets, clocks or threads.

A driver calls a method for each input, passing the current time, and executes the returned effects in order. The
Twisted, asyncio and blocking clients and the simulator are such drivers.

A session uses one node and keeps a standby link to a second. It fails over when the node announces that it is leaving,
the link is lost, or the node is silent or has no quorum. Unanswered transactions are then resent. Each is applied only
once, because its request ID consists of the session's name and a number.
"""

import copy
import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from txvbcast.client.barriers import Barriers, MemberBarriers
from txvbcast.client.effects import DeliverFailed, Effect, Event, SetTimer, Using
from txvbcast.client.failures import BadRequest, CallFailure
from txvbcast.client.link import LinkState, NodeLink
from txvbcast.client.link_pool import LinkPool
from txvbcast.client.queries import Queries
from txvbcast.client.query import Barrier, Query, QueryMessage
from txvbcast.client.targets import DialTargets
from txvbcast.client.transactions import Numbering, Transactions
from txvbcast.errors import RemoteProtocolError
from txvbcast.runtime.requests_in_doubt import RequestsInDoubt
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.limits import REQUEST_ID_CHARS_MAX, VERSION
from txvbcast.wire.messages import Mode

#: The maximum number of transactions queued while no node is in use, and the maximum size of all unanswered payloads.
WAITING_MAX: Final = 10_000
WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
#: A timer that fires later than this indicates that this process was paused.
LATE_S: Final = 0.1

_REVERTED: Final = "the cluster has already seen this client's request numbers, so its VM may have been reverted"
_UNANSWERED: Final = "no response; is this a node's native client port (listen.client)?"


class Submission(msgspec.Struct, frozen=True):
    """The validated arguments of a submit call.

    :ivar with_reads: the offsets of the key-value transactions whose reads should arrive with their commits.
    """

    rm: str
    payloads: tuple[bytes, ...]
    mode: Mode
    timeout_s: float
    request_ids: tuple[str, ...] | None
    with_reads: frozenset[int] = frozenset()


class Session:
    """The protocol state of one client of a cluster.

    :param addresses: the addresses of nodes, in order of preference.
    :param new_name: returns the next name if this one's numbers were already used. By default, the name is kept.
    :param are_http: whether the addresses are those of the nodes' HTTP ports; see :meth:`wrong_port`.
    :param session: the name in this session's request IDs. It must be unique and never reused.
    :param silence_timeout_s: how long a node may stay silent while a request is outstanding, or None for the timeout
        that the nodes use for each other.
    :param cluster_id: the expected cluster ID, or an empty string to accept any.
    :param program: the client's name in the nodes' logs.
    :param token: the authentication token.
    :param waiting_max: the maximum number of transactions queued while no node is in use.
    :param waiting_bytes_max: the maximum total size of unanswered payloads.
    :raises ValueError: there is no address, or the timeout is not positive.
    """

    def __init__(
        self,
        addresses: Iterable[str],
        session: str,
        *,
        new_name: Callable[[], str] | None = None,
        are_http: bool = False,
        silence_timeout_s: float | None = None,
        cluster_id: str = "",
        program: str = "",
        token: str = "",
        waiting_max: int = WAITING_MAX,
        waiting_bytes_max: int = WAITING_BYTES_MAX,
    ) -> None:
        self._silence_timeout_s = (
            None if silence_timeout_s is None else arguments.seconds("silence_timeout", silence_timeout_s)
        )
        self._program = arguments.text("program", program)
        self._token = token
        self._new_name = new_name
        self._limits = waiting_max, waiting_bytes_max
        self._payload_bytes_max: int | None = None  # None until a node has reported it
        self._closed = ""
        self._in_doubt = RequestsInDoubt()
        self._link_numbers = itertools.count(1), itertools.count(-1, -1)  # a closed link's late events match no other
        self._begin(session, arguments.text("cluster_id", cluster_id), DialTargets(addresses, session, are_http))

    def _begin(self, name: str, cluster_id: str, targets: DialTargets) -> None:
        self.name = name
        self._out: list[Effect] = []
        hello = wire.ClientHello(
            VERSION,
            VERSION,
            name,
            self._program,
            cluster_id,
            token=self._token,
            require_quorum=True,
            wants_applied=True,
        )
        self._links = LinkPool(targets, hello, self._silence_timeout_s, self._link_numbers[0], self._out)
        self._transactions = Transactions(name, *self._limits, self._in_doubt, self._out)
        self._queries = Queries(self._out)
        self._barriers = Barriers(self._links, self._link_numbers[1], self._out)
        self._timer_s: float | None = None

    def restart(self, name: str) -> None:
        """Drop all links and outstanding requests, without any effect, and continue under the new name ``name``."""
        self._begin(name, self.cluster_id, self._links.targets)

    def copy(self, name: str) -> Session:
        """Return a session with the new name ``name``, which knows the same nodes and has no links or requests."""
        other = copy.copy(self)
        other._closed = ""
        other._begin(name, self.cluster_id, copy.deepcopy(self._links.targets))
        return other

    # --- properties ----------------------------------------------------------------------------

    @property
    def node_id(self) -> int:
        """The ID of the node to which requests are sent, or 0 if there is none."""
        return self._links.in_use.node_id if self._links.in_use is not None else 0

    @property
    def payload_bytes_max(self) -> int:
        """The largest payload that the cluster accepts, or 0 until a node has reported it."""
        return self._payload_bytes_max or 0

    @property
    def cluster_id(self) -> str:
        """The cluster ID reported by the nodes or, until then, the expected one."""
        return self._links.cluster_id

    @property
    def unanswered(self) -> int:
        """The number of transactions whose outcome has not been reported to the application."""
        return self._transactions.unanswered

    @property
    def done(self) -> int:
        """The transaction number up to which the client has received all the results that it needs.

        Nodes may discard those results.
        """
        return self._transactions.done()

    def problems(self) -> str:
        """Return a message that explains why no node could be reached."""
        return self._links.targets.problems()

    def successor(self, now_s: float, wait_s: float) -> str:
        """Return the cluster ID of a later generation if only it has responded for ``wait_s``, or an empty string."""
        return self._links.replacement.successor(now_s, wait_s)

    # --- calls from the application --------------------------------------------------------------

    def start(self, now_s: float) -> list[Effect]:
        """Start connecting."""
        return self._update_links(now_s)

    def submit(
        self,
        now_s: float,
        ticket: int,
        rm: str,
        payloads: Sequence[bytes],
        mode: Mode = Mode.BROADCAST,
        timeout_s: float = 5.0,
        request_ids: Sequence[str] | None = None,
    ) -> list[Effect]:
        """Submit transactions: :meth:`check_submission`, followed by :meth:`accept`."""
        return self.accept(now_s, ticket, self.check_submission(rm, payloads, mode, timeout_s, request_ids))

    def check_submission(
        self, rm: str, payloads: Sequence[bytes], mode: Mode, timeout_s: float, request_ids: Sequence[str] | None
    ) -> Submission:
        """Validate the arguments of a submit call, and change nothing.

        :param payloads: the payloads, which the caller has already checked to be bytes.
        :param request_ids: one request ID for each payload. By default, IDs consist of the session name and a number.
        :raises TypeError: another argument has the wrong type.
        :raises ValueError: there are no payloads, the timeout is not positive, or the number of request IDs is wrong.
        :raises BadRequest: a payload or a request ID is too long.
        """
        wait_s = arguments.seconds("the timeout", timeout_s)
        many = tuple(payloads)
        names = arguments.many_texts("request_ids", request_ids) if request_ids is not None else None
        if not many:
            raise ValueError("no transactions to submit: the list of payloads is empty")
        if names is not None and len(names) != len(many):
            raise ValueError(f"got {len(names)} request IDs for {len(many)} payloads")
        self.check_lengths(max(map(len, many)), names or ())
        return Submission(arguments.text("rm", rm), many, mode, wait_s, names)

    def accept(self, now_s: float, ticket: int, new: Submission) -> list[Effect]:
        """Submit transactions. Each gets exactly one DeliverCommitted or DeliverFailed effect with ``ticket``."""
        self._transactions.submit(
            now_s, ticket, new.rm, new.mode, new.timeout_s, new.payloads, new.request_ids, new.with_reads
        )
        self._transactions.send(now_s)
        return self._effects_with_timer(now_s, self._links.in_use_check_s(), self._transactions.next_s())

    def numbering(self) -> Numbering:
        """Return what :meth:`give_up` needs to know about the transactions that are accepted next."""
        return self._transactions.numbering()

    def give_up(
        self,
        ticket: int,
        places: tuple[int, ...],
        numbering: Numbering | None,
        request_ids: Sequence[str] | None,
        reason: str,
    ) -> DeliverFailed:
        """Return the failure of transactions that an earlier session has left without an outcome.

        :param places: their offsets in the submission.
        :param numbering: None if no session has seen them.
        """
        if numbering is None:
            return DeliverFailed(ticket, places, CallFailure(wire.FailureKind.NO_QUORUM, f"{reason}: nothing was sent"))
        session, first, since = numbering
        names = tuple(request_ids[place] if request_ids else f"{session}#{first + place}" for place in places)
        since = min(self._in_doubt.add(name, since) for name in names)
        return DeliverFailed(ticket, places, CallFailure(wire.FailureKind.OUTCOME_UNKNOWN, reason), names, since)

    def check_lengths(self, payload_bytes: int, request_ids: Iterable[str]) -> None:
        """Check the lengths of a payload and its request ID before sending them.

        A node would reject the whole message, including the other transactions in it.

        :raises BadRequest: the payload exceeds the cluster's limit, or a request ID is empty or too long.
        """
        if self._payload_bytes_max is not None and payload_bytes > self._payload_bytes_max:
            raise BadRequest(
                f"a payload of {payload_bytes} bytes exceeds limits.payload ({self._payload_bytes_max} bytes)"
            )
        for name in request_ids:
            if not 1 <= len(name) <= REQUEST_ID_CHARS_MAX:
                raise BadRequest(f"request ID must be 1 to {REQUEST_ID_CHARS_MAX} characters, got {len(name)}")

    def ask(self, now_s: float, ticket: int, message: QueryMessage, timeout_s: float | None = 5.0) -> list[Effect]:
        """Send a query. It results in a DeliverResponse or DeliverQueryFailed effect with ``ticket``.

        :param message: the query. Its ``query`` and ``timeout_ms`` fields are filled in here.
        :param timeout_s: the timeout. None means no limit, and is allowed only for messages without ``timeout_ms``.
        :raises TypeError: the timeout is not a number.
        :raises ValueError: the timeout is not positive.
        """
        wait_s = None if timeout_s is None else arguments.seconds("the timeout", timeout_s)
        if isinstance(message, Barrier):
            self._barriers.ask(now_s, ticket, message, wait_s)
            self._barriers.update(now_s)
            return self._effects(now_s)
        moved: list[Effect] = []
        if isinstance(message, wire.AskWork) and not self._links.targets.has_adopted_home:
            self._links.targets.adopt_home()
            moved = self._update_links(now_s)
        self._queries.ask(now_s, ticket, message, wait_s, self._links.in_use)
        return moved + self._effects_with_timer(now_s, self._links.in_use_check_s(), self._queries.next_s())

    def subscribe(self, now_s: float, wall_s: float, ticket: int, after: int | None = None) -> list[Effect]:
        """Subscribe to events, starting now or after the event with ID ``after`` on the connected node.

        :param wall_s: the current wall-clock time in seconds since the Unix epoch, for comparison with event times.
        :raises TypeError: ``after`` is not an integer.
        :raises ValueError: ``after`` is negative.
        """
        since = None if after is None else arguments.count("after", after)
        self._queries.subscribe(now_s, wall_s, ticket, since, self._links.in_use)
        return self._effects(now_s)

    def subscription(self, ticket: int) -> Query:
        """Return the record of a subscription that has just begun, for :meth:`resume`."""
        return self._queries.find(ticket)

    def resume(self, now_s: float, subscription: Query, delivered: Event | None) -> list[Effect]:
        """Continue an earlier session's subscription after the event ``delivered``. No link may be in use yet."""
        self._queries.resume(subscription, delivered)
        return self._effects(now_s)

    def forget(self, now_s: float, ticket: int) -> list[Effect]:
        """Cancel a query or subscription."""
        self._queries.forget(ticket, self._links.in_use)
        self._barriers.forget(ticket)
        return self._effects(now_s)

    def close(self, now_s: float, reason: str = "the client was closed") -> list[Effect]:
        """Fail all outstanding requests, and close all links."""
        self._closed = reason
        self._transactions.close(reason)
        self._queries.close(reason)
        self._barriers.close(reason)
        for link in self._links.of_state(*LinkState):
            self._links.disconnect(link, reason)
        self._links.in_use = None
        return self._drain_effects()

    # --- network and timer inputs ----------------------------------------------------------------

    def opened(self, now_s: float, number: int) -> list[Effect]:
        """Handle a connection that has been established."""
        if number < 0:
            return self._on_barrier_link(now_s, number, MemberBarriers.on_opened)
        link = self._links.find(number)
        if link is not None:
            self._links.on_opened(link)
        return self._effects(now_s)

    def closed(self, now_s: float, number: int, reason: str) -> list[Effect]:
        """Handle a connection that was lost or could not be established."""
        if number < 0:
            return self._on_barrier_link(now_s, number, lambda owner, _: owner.drop(now_s, reason, is_open=False))
        link = self._links.find(number)
        if link is not None:
            self._lose(now_s, link, reason)
        return self._update_links(now_s)

    def refused(self, now_s: float, number: int, reason: str) -> list[Effect]:
        """Handle a connection that either side has rejected, for example in the TLS handshake.

        Retrying soon would fail again, so the address gets a long backoff.
        """
        if number < 0:
            return self.received(now_s, number, wire.Refused(reason))
        link = self._links.find(number)
        if link is not None:
            self._links.on_refused(now_s, link, wire.Refused(reason))
            self._forget(link)
        return self._update_links(now_s)

    def received(self, now_s: float, number: int, message: wire.ClientMessage) -> list[Effect]:
        """Handle a message from a node."""
        if number < 0:
            return self._on_barrier_link(now_s, number, lambda owner, link: owner.on_message(now_s, link, message))
        link = self._links.find(number)
        if link is None:
            return []
        self._links.on_heard(now_s, link)
        try:
            return self._received(now_s, link, message)
        except RemoteProtocolError as error:
            return self._break(now_s, link, str(error))

    def _received(self, now_s: float, link: NodeLink, message: wire.ClientMessage) -> list[Effect]:
        greeted = link.state is not LinkState.GREETING
        if greeted == isinstance(message, wire.Welcome) and not isinstance(message, wire.Refused):
            raise RemoteProtocolError(
                f"unexpected {type(message).__name__} message {'after' if greeted else 'before'} the handshake"
            )
        match message:
            case wire.Committed():
                self._transactions.on_committed(link, message)
            case wire.Failed():
                is_reused = self._transactions.is_number_reused(link, message)
                self._transactions.on_failed(now_s, link, message)
                if is_reused and self._new_name is not None:
                    return self._rename(now_s, self._new_name())
                if message.kind is wire.FailureKind.NO_QUORUM:
                    self._links.on_no_quorum(now_s, link)
                    return self._update_links(now_s)
            case wire.Values() | wire.Items():
                link.applied = max(link.applied, message.applied)  # a client that keeps reading sends no Ping
                self._queries.on_answer(link, message)
            case wire.Outcome() | wire.Settled() | wire.Status() | wire.ManagerResult() | wire.LastSeq():
                self._queries.on_answer(link, message)
            case wire.Changes() | wire.Spans() | wire.LeaseLeft() | wire.Work() | wire.VotesCast():
                self._queries.on_answer(link, message)
            case wire.QueryFailed(kind=wire.FailureKind.NO_QUORUM):
                self._links.on_no_quorum(now_s, link)
                self._queries.on_no_quorum(now_s, link, message, self._links.may_reach_quorum(now_s))
                link.busy_s = None if link.idle else link.busy_s
                return self._update_links(now_s)
            case wire.QueryFailed():
                self._queries.on_failed(link, message)
            case wire.Following():
                self._queries.on_following(link, message)
            case wire.Event():
                if self._queries.on_event(link, message):
                    self._links.on_no_quorum(now_s, link)
                    return self._update_links(now_s)
            case wire.Pong(nodes=nodes):
                link.applied = max(link.applied, message.applied or 0)
                if nodes:
                    self._links.on_nodes(link, nodes)
                    return self._update_links(now_s)
            case wire.Welcome():
                self._payload_bytes_max = message.payload_bytes_max
                self._links.on_welcome(now_s, link, message)
                return self._update_links(now_s)
            case wire.Refused():
                self._links.on_refused(now_s, link, message)
                self._forget(link)
                return self._update_links(now_s)
            case wire.Leaving():
                self._links.on_leaving(now_s, link, message)
                return self._update_links(now_s)
            case _:
                raise RemoteProtocolError(
                    f"received a {type(message).__name__} message from a node, but only clients may send it"
                )
        return self._answered(now_s, link)

    def _answered(self, now_s: float, link: NodeLink) -> list[Effect]:
        """Send queued transactions, because a response on ``link`` may have freed capacity for more."""
        if link.idle:
            link.busy_s = None
            if link.leaving:
                return self._update_links(now_s)
        if self._transactions.send(now_s) or self._transactions.has_retries:
            return self._effects(now_s)
        return self._drain_effects()  # no deadline has moved earlier, so the timer stays as it is

    def broken(self, now_s: float, number: int, reason: str) -> list[Effect]:
        """Close a connection on which malformed data was received."""
        if number < 0:
            return self._on_barrier_link(now_s, number, lambda owner, _: owner.drop(now_s, reason))
        link = self._links.find(number)
        return self._break(now_s, link, reason) if link is not None else []

    def wrong_port(self, now_s: float, number: int, reason: str, address: str) -> list[Effect]:
        """Close a connection to a node's HTTP port, which has responded with the ``address`` of the native port.

        If the client dialled the HTTP port on purpose, as with ``$VBCAST_NODE``, it uses ``address`` from now on.
        Otherwise the application gave the wrong port, and the connection fails with ``reason``.
        """
        link = self._links.find(number)
        if link is None or not link.target.is_http:
            return self.broken(now_s, number, reason)
        self._links.disconnect(link, reason)
        self._links.targets.redirect(link.target, address)
        return self._update_links(now_s)

    def _break(self, now_s: float, link: NodeLink, reason: str) -> list[Effect]:
        self._links.disconnect(link, reason)
        self._lose(now_s, link, reason)
        return self._update_links(now_s)

    def due(self, now_s: float) -> list[Effect]:
        """Handle the expiry of the timer: check for silent nodes, send due retries, and fail requests that have timed
        out.
        """
        late_s = now_s - self._timer_s if self._timer_s is not None else 0.0
        self._timer_s = None
        if late_s > LATE_S:
            self._links.on_process_paused(now_s)
        for link in self._links.silent(now_s):
            reason = f"node {link.node_id} is silent" if link.node_id else _UNANSWERED
            self._links.disconnect(link, reason)
            self._lose(now_s, link, reason)
        self._transactions.on_time(now_s)
        self._barriers.on_time(now_s, was_paused=late_s > LATE_S)
        in_use = self._links.in_use
        if in_use is not None and self._queries.is_renewal_overdue(now_s, in_use):
            self._links.on_no_quorum(now_s, in_use)
        self._queries.on_time(now_s, in_use if in_use is not None and self._links.find(in_use.number) else None)
        return self._update_links(now_s)

    # --- internals ---------------------------------------------------------------------------------

    def _on_barrier_link(
        self, now_s: float, number: int, call: Callable[[MemberBarriers, NodeLink], None]
    ) -> list[Effect]:
        self._barriers.handle(number, call)
        self._barriers.update(now_s)
        return self._effects(now_s)

    def _rename(self, now_s: float, name: str) -> list[Effect]:
        """Continue under another name, on new links, because a link is bound to the name in its ClientHello."""
        self.name = name
        self._links.rename(name)
        self._transactions.rename(name, _REVERTED)
        for link in self._links.of_state(*LinkState):
            self._links.disconnect(link, _REVERTED)
            self._forget(link)
        return self._update_links(now_s)

    def _lose(self, now_s: float, link: NodeLink, reason: str) -> None:
        self._links.lose(now_s, link, reason)
        self._forget(link)

    def _forget(self, link: NodeLink) -> None:
        """Stop expecting responses on ``link``."""
        self._transactions.on_lost(link)
        self._queries.on_lost(link)

    def _update_links(self, now_s: float) -> list[Effect]:
        """Choose the active connection, open more connections if needed, and return the resulting effects.

        Called whenever the set of connections changes.
        """
        if self._closed:
            return self._drain_effects()
        before = self._links.in_use
        was_guest = before is not None and before.is_guest
        link = self._links.choose(now_s)
        if link is not before:
            self._out.append(Using(link.node_id if link is not None else 0))
            self._transactions.use(link)
        if link is not before or link is not None and link.is_guest != was_guest:  # polls must resend is_guest
            if before is not None and self._links.find(before.number) is before:
                self._queries.leave(before)
            if link is not None:
                self._queries.use(now_s, link)
        self._transactions.send(now_s)
        self._links.retire(self._links.of_state(LinkState.LEAVING))
        self._links.dial(now_s)
        self._barriers.update(now_s)
        return self._effects(now_s)

    def _effects(self, now_s: float) -> list[Effect]:
        """Return the pending effects, with a SetTimer if the timer must fire earlier than scheduled."""
        return self._effects_with_timer(
            now_s, self._links.next_s(), self._transactions.next_s(), self._queries.next_s(), self._barriers.next_s()
        )

    def _effects_with_timer(self, now_s: float, *times: float | None) -> list[Effect]:
        wanted_s = min([time_s for time_s in times if time_s is not None], default=None)
        if wanted_s is not None and (self._timer_s is None or wanted_s < self._timer_s):
            self._timer_s = max(wanted_s, now_s)
            self._out.append(SetTimer(self._timer_s))
        return self._drain_effects()

    def _drain_effects(self) -> list[Effect]:
        taken = self._out[:]
        self._out.clear()
        return taken
