"""The client for programs that run Twisted's reactor."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.endpoints import clientFromString
from twisted.internet.interfaces import IDelayedCall, IHandshakeListener
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure as TwistedFailure
from zope.interface import implementer

from txvbcast.client import effects, forks
from txvbcast.client.async_base import LoopClient
from txvbcast.client.results import Outcomes
from txvbcast.client.session import Session
from txvbcast.client.session_driver import CONNECT_S, new_session
from txvbcast.errors import Committed
from txvbcast.runtime.clock import check_thread
from txvbcast.runtime.sockets import send
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.security.tls_errors import TLS_ERRORS
from txvbcast.security.transport import start_tls
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.codec import CLIENTS, FrameDecoder, encode_frame
from txvbcast.wire.messages import Mode

log = Logger()

_THIS: Final = "a client with Twisted"


def connect(
    *endpoints: str,
    reactor: Any = None,
    silence_timeout: float | None = None,
    cluster_id: str = "",
    timeout: float = CONNECT_S,
    program: str = "",
    patience: float | None = None,
    tls: ClientCredentials | None = None,
) -> Deferred[Client]:
    """Connect to a cluster.

    :param endpoints: client endpoint strings of Twisted, of one node or more, the best one first; the nodes tell of
        the others.
    :param reactor: by default the one that is installed.
    :param silence_timeout: how long a node may be silent while something is unanswered, in seconds; by default as long
        as the nodes wait for each other.
    :param cluster_id: refuse nodes of another cluster.
    :param timeout: for how long to try.
    :param patience: the earlier name of ``silence_timeout``.
    :param tls: speak TLS, and show these.
    :return: fails with :class:`~txvbcast.client.failures.Unreachable`.
    :raises TypeError: an argument has another type.
    :raises ValueError: no endpoint, or one that cannot be understood; a time that is not positive.
    """
    if reactor is None:
        from twisted.internet import reactor as installed

        reactor = installed
    wait_s = arguments.seconds("timeout", timeout)
    session = new_session(
        endpoints,
        partial(clientFromString, reactor),
        silence_timeout=silence_timeout,
        patience=patience,
        cluster_id=cluster_id,
        program=program,
        tls=tls,
    )
    return Client(reactor, session, tls).start(wait_s)


@implementer(IHandshakeListener)
class _Link(Protocol):
    """One connection to a node."""

    def __init__(self, client: Client, number: int, session: str) -> None:
        self._client: Client | None = client
        self._number = number
        self._session = session  # the client's when it dialled
        self._decoder = FrameDecoder(family=CLIENTS)
        self._tcp: Any = None  # provides ITCPTransport: below TLS, if there is any

    def connectionMade(self) -> None:
        """Twisted's: the connection stands."""
        self._tcp = self.transport
        if self._client is None or self._client.session != self._session:
            self.leave()  # it was dialled before this process was forked
            return
        if hasattr(self._tcp, "setTcpNoDelay"):  # a unix socket has none
            self._tcp.setTcpNoDelay(True)
        self._client.on_opened(self._number, self)
        if self._client.tls is None:
            self._client.on_ready(self._number)
        else:
            start_tls(self, self._client.tls.creator, is_client=True)

    def handshakeCompleted(self) -> None:
        """Twisted's: a node is at the other end."""
        if self._client is not None:
            self._client.on_ready(self._number)

    def dataReceived(self, data: bytes) -> None:
        """Twisted's: bytes, cut anyhow."""
        if self._client is not None:
            self._client.on_data(self._number, self._decoder, data)

    def connectionLost(self, reason: TwistedFailure = connectionDone) -> None:
        """Twisted's: the connection is gone."""
        if self._client is None:
            return
        if isinstance(reason.value, TLS_ERRORS):
            self._client.on_tls_failed(self._number, reason.value)
        else:
            self._client.on_lost(self._number, f"connection lost: {reason.getErrorMessage()}")

    def send(self, message: wire.ToNode) -> None:
        """Write a message, at once: what is submitted one by one has been gathered before."""
        send(self.transport, encode_frame(message))

    def hang_up(self) -> None:
        """Close the connection, when what was written has left."""
        tcp: Any = self.transport
        tcp.abortConnection()

    def leave(self) -> None:
        """The connection is that of the process from which this one was forked: it goes on there."""
        self._client = None
        self._tcp.stopReading()
        self._tcp.stopWriting()
        forks.disown(self._tcp.getHandle())
        self._tcp.abortConnection()


class Client(LoopClient):
    """A client of a cluster; :func:`connect` makes it.

    Everything that waits for a node is a Deferred, which fails with one of the
    :class:`~txvbcast.errors.SubmissionError`; to cancel it is to stop listening, not to undo.

    :ivar tls: what is shown to the nodes; None: TLS is not spoken.
    """

    def __init__(self, reactor: Any, session: Session, tls: ClientCredentials | None = None) -> None:
        self.tls = tls
        self._reactor = reactor
        self._dials: dict[int, Deferred[Any]] = {}
        super().__init__(session, reactor.seconds)
        forks.watch(self)

    def on_forked(self) -> None:
        """This is the child: the connections are the parent's, and so is what is under way."""
        if self._closed:
            return
        forks.give_own_epoll(self._reactor)
        links, self._links = self._links, {}
        for link in links.values():
            assert isinstance(link, _Link)
            link.leave()
        self._cancel_timer()
        if self._cancel_turn is not None:
            self._cancel_turn()
            self._cancel_turn = None
        for waiting in (self._dials, self._gathering, self._submissions, self._unanswered, self._queries):
            waiting.clear()
        self._leave_session()
        if self._connecting is not None:  # a daemon, which forks while it begins
            self._reactor.callLater(0, self._enter)

    def start(self, timeout_s: float) -> Deferred[Client]:
        """Begin to connect; fires when a node has taken this client."""
        deferred: Deferred[Client] = self._promise(self._hang_up_all)
        self._connecting = deferred
        cancel = self._call_later(timeout_s, lambda: self._cannot_connect(self._session.problems()))
        deferred.addBoth(_passing(cancel))
        self._enter()
        return deferred

    def close(self) -> Deferred[None]:
        """Hang up; whoever waits hears that the outcome is unknown.  Fires when that is done."""
        self._check_thread()
        self._hang_up_all()
        done: Deferred[None] = Deferred()
        self._reactor.callLater(0, done.callback, None)
        return done

    def submit(
        self,
        rm: str,
        payload: bytes,
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        request_id: str | None = None,
    ) -> Deferred[Committed]:
        """Have every node perform a transaction, or none.

        What is submitted within one turn of the reactor leaves in one message.

        :param timeout: in seconds.
        :param request_id: a name under which it takes effect once, whichever client submits it how often.
        :return: fails with Aborted, OutcomeUnknown (whose ``request_id`` names it), Overloaded, NoQuorum or BadRequest.
        :raises TypeError: an argument has another type, such as a payload that is a str.
        :raises ValueError: no such mode, a timeout that is not positive; as BadRequest: too long a payload.
        """
        committed: Deferred[Committed] = self._submit_one(rm, payload, mode, timeout, request_id)
        return committed

    def submit_many(
        self,
        rm: str,
        payloads: Sequence[bytes],
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        request_ids: Sequence[str] | None = None,
    ) -> Deferred[Outcomes]:
        """The same for many, each on its own; fires once all are answered, and fails only if the client is closed.

        :raises TypeError: an argument has another type.
        :raises ValueError: nothing to submit, no such mode, a timeout that is not positive, a payload above the limit.
        """
        outcomes: Deferred[Outcomes] = self._submit_together(rm, payloads, mode, timeout, request_ids)
        return outcomes

    # --- what the loop gives ---------------------------------------------------------------------------

    def _promise(self, on_cancel: Callable[[], None] = lambda: None) -> Deferred[Any]:
        return Deferred(lambda _: on_cancel())

    def _answer(self, promise: Deferred[Any], answer: object) -> None:
        if promise.called:
            return
        if isinstance(answer, Exception):
            promise.errback(answer)
        else:
            promise.callback(answer)

    def _call_later(self, delay_s: float, call: Callable[[], None]) -> Callable[[], None]:
        timer: IDelayedCall = self._reactor.callLater(delay_s, call)
        return lambda: timer.cancel() if timer.active() else None

    def _check_thread(self) -> None:
        check_thread(_THIS)

    def _sleep(self, delay_s: float) -> Deferred[None]:
        return deferLater(self._reactor, delay_s)

    def _begin_task(self, task: Coroutine[Any, Any, None]) -> Callable[[], object]:
        begun = Deferred.fromCoroutine(task)
        begun.addErrback(_passing_over, CancelledError)
        return begun.cancel

    def _using(self, effect: effects.Using) -> None:
        log.info("node in use: {node_id}", node_id=effect.node_id or "none")
        super()._using(effect)

    # --- connections -----------------------------------------------------------------------------------

    def _dial(self, effect: effects.Dial) -> None:
        factory: Factory = Factory.forProtocol(partial(_Link, self, effect.link, self.session))
        factory.noisy = False
        dial = clientFromString(self._reactor, effect.address).connect(factory)
        self._dials[effect.link] = dial
        dial.addErrback(self._on_dial_failed, effect.link, dial)

    def _on_dial_failed(self, failure: TwistedFailure, link: int, dial: Deferred[Any]) -> None:
        if self._dials.get(link) is dial:  # else it was cancelled, or begun before this process was forked
            del self._dials[link]
            self.on_lost(link, failure.getErrorMessage())

    def _hang_up(self, effect: effects.Close) -> None:
        dial = self._dials.pop(effect.link, None)
        if dial is not None:
            dial.cancel()
        link = self._links.pop(effect.link, None)
        if link is not None:
            link.hang_up()

    def on_opened(self, number: int, link: _Link) -> None:
        """A connection stands; TLS may still have to begin."""
        del self._dials[number]
        self._links[number] = link

    def on_ready(self, number: int) -> None:
        """Messages can be sent."""
        self._carry_out(self._session.opened(self._now_s(), number))


def _passing_over(failure: TwistedFailure, kind: type[Exception]) -> None:
    """An errback that expects errors of that kind."""
    failure.trap(kind)


def _passing(function: Callable[[], object]) -> Callable[[Any], Any]:
    """A callback that calls ``function`` and hands on what it got."""

    def call(result: Any) -> Any:
        function()
        return result

    return call
