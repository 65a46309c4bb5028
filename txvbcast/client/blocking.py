"""The client for programs without a reactor: the same names, as plain calls that wait.

What a node says is read while a call waits.  Between calls nothing is heard, which no node is blamed
for; the next call first reads what has come.  A client may be used by several threads: their calls are under way
together, and one of the threads that wait listens for all of them.
"""

from __future__ import annotations

import errno
import os
import selectors
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

import attrs

from txvbcast.client import effects, forks, recipes, results
from txvbcast.client.blocking_kv import Lease, Lock, Watch
from txvbcast.client.effects import Event
from txvbcast.client.endpoints import host_and_port
from txvbcast.client.external_manager import Serving, give_state, next_work, offer_state
from txvbcast.client.failures import ClientClosed, Unreachable
from txvbcast.client.keepalive import full_time_s
from txvbcast.client.kv_results import Transacted, Watching
from txvbcast.client.query import Question
from txvbcast.client.recipes import Flow, KeyStep, Pause, Submission, Wanted
from txvbcast.client.results import KeyValue, Outcomes
from txvbcast.client.session import Session
from txvbcast.client.session_driver import CLOSED, CONNECT_S, SessionDriver, new_lease_id, new_session
from txvbcast.client.subscriptions import Waiting
from txvbcast.client.tls_channel import TlsChannel
from txvbcast.errors import Committed, SubmissionError
from txvbcast.interfaces import IResourceManager
from txvbcast.security.client_credentials import ProgramCredentials
from txvbcast.security.tls_errors import explain
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.codec import CLIENTS, FrameDecoder, encode_frame
from txvbcast.wire.kv import KvResult, decode_result, delete_payload, put_payload
from txvbcast.wire.kv_operations import Compare
from txvbcast.wire.messages import Mode

_READ_BYTES: Final = 256 * 1024

T = TypeVar("T")


def connect(
    *endpoints: str,
    silence_timeout: float | None = None,
    cluster_id: str = "",
    timeout: float = CONNECT_S,
    program: str = "",
    patience: float | None = None,
    tls: ProgramCredentials | None = None,
) -> Client:
    """Connect to a cluster.

    :param endpoints: of one node or more, the best one first, each ``tcp:HOST:PORT`` (an IPv6 host in brackets or
        with its colons quoted); the nodes tell of the others.
    :param silence_timeout: how long a node may be silent while something is unanswered, in seconds; by default as long
        as the nodes wait for each other.
    :param cluster_id: refuse nodes of another cluster.
    :param timeout: for how long to try, in seconds.
    :param patience: the earlier name of ``silence_timeout``.
    :param tls: speak TLS, and show these.
    :raises Unreachable: no node takes this client.
    :raises TypeError: an argument has another type.
    :raises ValueError: no endpoint, or one of another kind; a time that is not positive.
    """
    wait_s = arguments.seconds("timeout", timeout)
    session = new_session(
        endpoints,
        host_and_port,
        silence_timeout=silence_timeout,
        patience=patience,
        cluster_id=cluster_id,
        program=program,
        tls=tls,
    )
    client = Client(session, tls)
    client.start(wait_s)
    return client


@attrs.define(eq=False)
class _Link:
    """One connection to a node.

    :ivar addresses: those that are left to try while it is being dialled.
    :ivar waiting: bytes that the kernel has not taken yet.
    :ivar tls: None: there is none, or it has still to begin.
    """

    number: int
    addresses: deque[tuple[Any, ...]] = attrs.field(factory=deque)
    decoder: FrameDecoder[wire.ClientMessage] = attrs.field(factory=lambda: FrameDecoder(family=CLIENTS))
    sock: socket.socket | None = None
    opened: bool = False
    waiting: bytearray = attrs.field(factory=bytearray)
    problem: str = ""
    tls: TlsChannel | None = None

    @property
    def connected(self) -> socket.socket:
        """Its socket, which it has from the moment it is dialled until it is dropped."""
        assert self.sock is not None
        return self.sock


@attrs.define(eq=False)
class _Waiter:
    """A thread that waits in a call, until ``over``."""

    over: Callable[[], bool]
    woken: threading.Condition


@attrs.define(eq=False)
class _Question:
    """A query that waits for its answer."""

    answer: effects.Answer | SubmissionError | None = None


class Client(SessionDriver):
    """A client of a cluster; :func:`connect` makes it.

    Calls raise one of the :class:`~txvbcast.errors.SubmissionError`.
    """

    def __init__(self, session: Session, tls: ProgramCredentials | None = None) -> None:
        self._tls = tls
        self._followers: dict[int, Waiting] = {}
        carry_out: dict[type, Callable[[Any], None]] = {
            effects.Dial: self._dial,
            effects.HangUp: self._hang_up,
            effects.Send: self._send,
            effects.SetTimer: self._set_timer,
            effects.Using: lambda effect: None,
            effects.AllRefused: self._all_refused,
            effects.TellCommitted: self._tell_committed,
            effects.TellFailed: self._tell_failed,
            effects.TellAnswer: self._tell_answer,
            effects.TellQueryFailed: self._tell_query_failed,
            effects.TellEvent: self._tell_event,
        }
        super().__init__(session, time.monotonic, carry_out)
        self._begin()
        forks.watch(self)

    def _begin(self) -> None:
        """There is no connection, and nobody who waits."""
        self._lock = threading.RLock()
        self._selector = selectors.DefaultSelector()
        self._bell, self._bell_rope = socket.socketpair()  # wakes the thread that listens
        for end in (self._bell, self._bell_rope):
            end.setblocking(False)
        self._selector.register(self._bell, selectors.EVENT_READ)
        self._waiters: list[_Waiter] = []
        self._listener = 0  # the thread that listens for all
        self._links: dict[int, _Link] = {}
        self._timer_s: float | None = None
        self._submissions: dict[int, Outcomes] = {}
        self._questions: dict[int, _Question] = {}
        self._refused = ""
        self._busy = False

    def on_forked(self) -> None:
        """This is the child: the connections are the parent's, and so is what is under way."""
        if self._closed:
            return
        for link in self._links.values():
            if link.sock is not None:
                link.sock.close()
        self._dispose()
        self._leave_session()
        self._begin()

    def _dispose(self) -> None:
        self._selector.close()
        self._bell.close()
        self._bell_rope.close()

    def start(self, timeout_s: float) -> None:
        """Connect.

        :raises Unreachable: no node takes this client.
        """
        until_s = self._now_s() + timeout_s
        with self._lock:
            self._enter()
            self._wait(lambda: bool(self._session.node_id or self._refused), until_s)
            if not self._session.node_id:
                problems = self._refused or self._session.problems()
                self.close()
                raise Unreachable(f"no node takes this client: {problems}")

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Hang up."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            self._carry_out(self._session.close(self._now_s(), CLOSED))
            self._wake_answered()
            if self._listener:
                self._ring()  # whoever listens disposes of it all
            else:
                self._dispose()

    # --- transactions ----------------------------------------------------------------------------

    def submit(
        self,
        rm: str,
        payload: bytes,
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        request_id: str | None = None,
    ) -> Committed:
        """Have every node perform a transaction, or none.

        :param timeout: in seconds.
        :param request_id: a name under which it takes effect once, whichever client submits it how often.
        :raises SubmissionError: Aborted, OutcomeUnknown (whose ``request_id`` names it), Overloaded, NoQuorum or
            BadRequest.
        :raises TypeError: an argument has another type, such as a payload that is a str.
        :raises ValueError: no such mode, a timeout that is not positive, a payload above the limit.
        """
        one = arguments.data("payload", payload)
        names = None if request_id is None else [arguments.text("request_id", request_id)]
        (outcome,) = self.submit_many(rm, [one], mode, timeout, names)
        if isinstance(outcome, SubmissionError):
            raise outcome
        return outcome

    def submit_many(
        self,
        rm: str,
        payloads: Sequence[bytes],
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        request_ids: Sequence[str] | None = None,
    ) -> Outcomes:
        """The same for many, each on its own; returns once all are answered.

        :raises TypeError: an argument has another type.
        :raises ValueError: nothing to submit, no such mode, a timeout that is not positive, a payload above the limit.
        """
        many = arguments.many_data("payloads", payloads)
        outcomes = Outcomes(len(many))
        with self._lock:
            self._enter()
            ticket = next(self._tickets)
            self._submissions[ticket] = outcomes
            try:
                now_s = self._catch_up()
                wanted = self._session.submit(now_s, ticket, rm, many, arguments.mode(mode), timeout, request_ids)
                self._carry_out(wanted)
                self._wait(lambda: outcomes.complete)
            finally:
                del self._submissions[ticket]
        return outcomes

    def _tell_committed(self, effect: effects.TellCommitted) -> None:
        outcomes = self._submissions.get(effect.ticket)
        if outcomes is not None:  # else its call was interrupted
            outcomes.on_committed(effect)

    def _tell_failed(self, effect: effects.TellFailed) -> None:
        outcomes = self._submissions.get(effect.ticket)
        if outcomes is not None:
            outcomes.on_failed(effect)

    # --- keys and values -----------------------------------------------------------------------------

    def put(
        self,
        key: str,
        value: bytes | str,
        if_version: int | None = None,
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        rm: str = "kv",
    ) -> KvResult:
        """Set a key; with ``if_version`` only if the key has that version, 0 for "is not there".

        :param value: text is stored as UTF-8.
        :return: whose ``ok`` is False when the version was another one.
        """
        return decode_result(self.submit(rm, put_payload(key, value, if_version), mode, timeout).result)

    def delete(
        self,
        key: str,
        if_version: int | None = None,
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        rm: str = "kv",
    ) -> KvResult:
        """Remove a key, under the same condition."""
        return decode_result(self.submit(rm, delete_payload(key, if_version), mode, timeout).result)

    def get(self, key: str, consistency: str = "linearizable", timeout: float = 5.0, rm: str = "kv") -> KeyValue | None:
        """A key's value, None if there is no such key.

        :param consistency: ``linearizable``: it sees every write that was answered before; ``local``: what the node
            in use has performed.
        """
        return results.key_value(self._ask(results.get_keys(rm, key, consistency), timeout))

    def items(
        self, prefix: str = "", consistency: str = "linearizable", timeout: float = 5.0, rm: str = "kv"
    ) -> results.Items:
        """Keys, values and versions of all keys that start with ``prefix``, in order.

        A long listing comes in parts, each of its own moment, and ``timeout`` is for each of them.  A watch from behind
        the ``applied`` of the result misses nothing.
        """
        listing = results.Listing(rm, prefix, consistency)
        while not listing.complete:
            listing.add(self._ask(listing.question, timeout))
        return listing.items

    # --- several keys, watches, leases and locks -----------------------------------------------------

    def txn(
        self,
        conditions: Sequence[Compare] = (),
        then: Sequence[KeyStep] = (),
        otherwise: Sequence[KeyStep] = (),
        timeout: float = 5.0,
        request_id: str | None = None,
        rm: str = "kv",
    ) -> Transacted:
        """Do the steps ``then`` if all conditions hold, else ``otherwise``, as one change.

        :mod:`txvbcast.client.steps` makes conditions and steps.
        """
        return self.run(recipes.transact(rm, conditions, then, otherwise, timeout, request_id))

    def watch(self, prefix: str = "", since: int | None = None, rm: str = "kv") -> Watch:
        """What becomes of the keys that start with ``prefix``, for ``for``; to leave the loop ends it.

        :param since: begin with that entry of the log; 0: the first that is known.  By default from now on.
        """
        watching = Watching(rm, prefix, since)
        if since is None:
            watching.add(self._ask(watching.question, None))  # which is answered at once
        return Watch(self._ask, watching)

    def lease(self, ttl: int = 20, timeout: float = 5.0, rm: str = "kv") -> Lease:
        """Begin a lease that runs out when nobody has kept it for ``ttl`` seconds.

        ``with`` keeps it until the block is left, from a thread of its own, and ends it then.
        """
        lease = Lease(self, new_lease_id(), full_time_s(ttl), timeout, rm)
        self.run(recipes.grant(rm, lease.id, lease.ttl, timeout))
        return lease

    def lock(self, name: str, ttl: int = 20, wait: float | None = None, timeout: float = 5.0, rm: str = "kv") -> Lock:
        """A lock, for ``with``: nobody else has it in the block.

        A lock alone makes nothing safe, see ``docs/kv.md``: send its ``token`` with whatever you do.

        :param ttl: it is free so many seconds after its holder has died.
        :param wait: seconds to wait for it, then Aborted; by default for ever.
        """
        return Lock(self, recipes.lock_name(name), full_time_s(ttl), wait, timeout, rm)

    def serve(self, manager: IResourceManager) -> None:
        """Have ``manager`` vote on the transactions of its name, and perform them in order.

        Returns when another thread closes the client.  The nodes need ``plugin: program`` for it, see
        ``docs/serving.md``.

        :raises BadRequest: the nodes have no such resource manager, or the state of ``manager`` is not theirs.
        """
        serving = Serving(manager)
        try:
            while True:
                work = self.run(next_work(serving))
                votes = [serving.vote(tx, serving.ask(tx)) for tx in serving.take(work)]
                wanted = [vote for vote in votes if vote is not None]
                if wanted:
                    self._ask(serving.ballot(wanted), None)
                if work.state_above:
                    self.run(
                        give_state(self.run(offer_state(serving, work.state_above, self._session.payload_bytes_max)))
                    )
        except ClientClosed:
            return
        finally:
            serving.release()

    def run(self, flow: Flow[T]) -> T:
        """Carry out what a flow wants, until it is done."""
        answer: Any = None
        error: SubmissionError | None = None
        while True:
            try:
                wanted = flow.send(answer) if error is None else flow.throw(error)
            except StopIteration as done:
                result: T = done.value
                return result
            answer = error = None
            try:
                answer = self._give(wanted)
            except SubmissionError as failure:
                error = failure

    def _give(self, wanted: Wanted) -> Any:
        if isinstance(wanted, Submission):
            return self.submit(wanted.rm, wanted.payload, Mode.BROADCAST, wanted.timeout_s, wanted.request_id)
        if isinstance(wanted, Pause):
            return time.sleep(wanted.delay_s)
        return self._ask(wanted.question, wanted.timeout_s)

    # --- questions -----------------------------------------------------------------------------------

    def outcome(self, request_id: str, timeout: float = 5.0) -> Committed | None:
        """What became of a transaction, as far as the node in use knows; None is not a No."""
        return results.committed_or_none(self._ask(results.ask_outcome(request_id), timeout))

    def status(self, timeout: float = 5.0) -> dict[str, Any]:
        """What the node in use says of itself and of the cluster, as ``GET /v1/status``."""
        return results.status_document(self._ask(wire.AskStatus(1), timeout))

    def _ask(self, message: Question, timeout_s: float | None) -> Any:
        question = _Question()
        with self._lock:
            self._enter()
            ticket = next(self._tickets)
            self._questions[ticket] = question
            try:
                self._carry_out(self._session.ask(self._catch_up(), ticket, message, timeout_s))
                self._wait(lambda: question.answer is not None)
            finally:
                del self._questions[ticket]
                if question.answer is None and not self._closed:  # the call was interrupted
                    self._carry_out(self._session.forget(self._now_s(), ticket))
        if isinstance(question.answer, SubmissionError):
            raise question.answer
        return question.answer

    def _tell_answer(self, effect: effects.TellAnswer) -> None:
        question = self._questions.get(effect.ticket)
        if question is not None:  # else its call was interrupted
            question.answer = effect.answer

    def _tell_query_failed(self, effect: effects.TellQueryFailed) -> None:
        follower = self._followers.get(effect.ticket)
        question = self._questions.get(effect.ticket)
        error = self._query_error(effect)
        if follower is not None:
            follower.error = error
        elif question is not None:
            question.answer = error

    # --- events ------------------------------------------------------------------------------------------

    def events(self, after: int | None = None) -> Events:
        """What happens in the cluster, from now on; goes on by itself when the client changes over.

        :param after: begin with the first event that the node in use has numbered higher; 0: with all that it keeps.
        """
        with self._lock:
            self._enter()
            ticket = next(self._tickets)
            wanted = self._session.follow(self._catch_up(), time.time(), ticket, after)
            waiting = self._followers[ticket] = Waiting()
            self._carry_out(wanted)
        return Events(self, ticket, waiting)

    def next_event(self, waiting: Waiting, timeout_s: float | None) -> Event | None:
        """Wait for the next one; None when the client was closed or the time is over.

        :raises SubmissionError: the node does not tell any more.
        """
        until_s = None if timeout_s is None else self._now_s() + arguments.wait("timeout", timeout_s)
        with self._lock:
            if not self._closed:
                self._enter()
                self._catch_up()  # which is all if there is no time to wait
                self._wait(lambda: self._closed or waiting.ready, until_s)
            return None if self._closed else waiting.take()

    def unfollow(self, ticket: int) -> None:
        """Nobody follows any more."""
        with self._lock:
            if self._followers.pop(ticket, None) is not None and not self._closed:
                self._carry_out(self._session.forget(self._now_s(), ticket))

    def _tell_event(self, effect: effects.TellEvent) -> None:
        self._followers[effect.ticket].add(effect.event)

    # --- what the session wants ------------------------------------------------------------------------

    def _enter(self) -> None:
        """A call begins; the first one in this process connects.

        :raises ClientClosed: there are no calls any more.
        :raises RuntimeError: it comes in the middle of another one, from a signal handler.
        """
        if self._closed:
            raise ClientClosed(CLOSED)
        if self._busy:
            raise RuntimeError("a signal handler calls this client in the middle of a call: connect another one for it")
        if not self._started:
            self._start_session(self._followers)

    def _set_timer(self, effect: effects.SetTimer) -> None:
        self._timer_s = effect.at_s
        if self._listener:
            self._ring()

    def _all_refused(self, effect: effects.AllRefused) -> None:
        self._refused = effect.reason

    # --- waiting, with the lock held -------------------------------------------------------------------

    def _catch_up(self) -> float:
        """Hear what came between two calls; the time."""
        if not self._listener:
            self._hear(self._selector.select(0.0))
        return self._now_s()

    def _wait(self, over: Callable[[], bool], until_s: float | None = None) -> None:
        """Wait until ``over``, or until that time."""
        waiter, this = _Waiter(over, threading.Condition(self._lock)), threading.get_ident()
        self._waiters.append(waiter)
        try:
            while not over() and (until_s is None or self._now_s() < until_s):
                if self._listener not in (0, this):
                    waiter.woken.wait(None if until_s is None else until_s - self._now_s())
                else:
                    self._listen(until_s)
        finally:
            self._waiters.remove(waiter)
            if self._listener == this:
                self._ring()  # a signal handler has called: the call that it interrupts may be over
            elif self._waiters and not self._listener:
                self._waiters[0].woken.notify()  # to listen in our stead

    def _listen(self, until_s: float | None) -> None:
        """Deal with what comes next, for all who wait; meanwhile others may hand in."""
        times = [time_s for time_s in (self._timer_s, until_s) if time_s is not None]
        timeout_s = max(0.0, min(times) - self._now_s()) if times else None
        interrupted, self._listener = self._listener, threading.get_ident()
        self._lock.release()
        try:
            ready = self._selector.select(timeout_s)
        finally:
            self._lock.acquire()
            self._listener = interrupted
            if self._closed and not interrupted:
                self._dispose()
        if self._closed:
            return
        self._hear(ready)
        if self._timer_s is not None and self._now_s() >= self._timer_s:
            self._timer_s = None
            self._carry_out(self._session.due(self._now_s()))
        self._wake_answered()

    def _wake_answered(self) -> None:
        for waiter in self._waiters:
            if waiter.over():
                waiter.woken.notify()

    def _ring(self) -> None:
        """Have the thread that listens look at what has changed."""
        with suppress(BlockingIOError):  # it is rung already
            self._bell_rope.send(b"\0")

    def _hear(self, ready: list[tuple[selectors.SelectorKey, int]]) -> None:
        for key, events in ready:
            link: _Link | None = key.data
            if link is None:
                with suppress(BlockingIOError):  # a signal handler has heard it
                    self._bell.recv(_READ_BYTES)
                continue
            if events & selectors.EVENT_WRITE and link.number in self._links:
                self._on_writable(link)
            if events & selectors.EVENT_READ and link.number in self._links:
                self._on_readable(link)

    # --- connections -----------------------------------------------------------------------------------

    def _dial(self, effect: effects.Dial) -> None:
        host, port = host_and_port(effect.address)
        link = self._links[effect.link] = _Link(effect.link)
        try:
            numeric = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        except OSError:
            threading.Thread(target=self._resolve, args=(link, host, port), daemon=True).start()
            return
        link.addresses.extend(numeric)
        self._dial_next(link)

    def _resolve(self, link: _Link, host: str, port: int) -> None:
        """Find the addresses of a name, in a thread: a name server may take longer than a call may."""
        found: list[tuple[Any, ...]] = []
        try:
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError as error:
            link.problem = f"{host} is not known: {error.strerror}"
        with self._lock:
            if self._links.get(link.number) is link:
                link.addresses.extend(found)
                self._dial_next(link)
                self._ring()

    def _dial_next(self, link: _Link) -> None:
        """Try the next of the addresses that a host has."""
        while link.addresses:
            family, kind, protocol, _, address = link.addresses.popleft()
            sock = socket.socket(family, kind, protocol)
            sock.setblocking(False)
            error = sock.connect_ex(address)
            if error in (0, errno.EINPROGRESS):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                link.sock = sock
                self._selector.register(sock, selectors.EVENT_WRITE, link)
                return
            sock.close()
            link.problem = os.strerror(error)
        self._lost(link, link.problem)

    def _on_writable(self, link: _Link) -> None:
        sock = link.connected
        if link.opened:
            self._flush(link)
            return
        error = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error:
            link.problem = os.strerror(error)
            self._drop(link)
            self._dial_next(link)
            return
        link.opened = True
        self._selector.modify(sock, selectors.EVENT_READ, link)
        if self._tls is None:
            self._carry_out(self._session.opened(self._now_s(), link.number))
        else:
            link.tls = TlsChannel(self._tls)
            self._write(link, link.tls.take())

    def _on_readable(self, link: _Link) -> None:
        try:
            data = link.connected.recv(_READ_BYTES)
        except BlockingIOError:
            return  # a signal handler has read it
        except OSError as error:
            self._lost(link, f"connection lost: {error.strerror}")
            return
        if not data:
            self._lost(link, "connection lost: the node closed it")
            return
        if link.tls is None:
            self.on_data(link.number, link.decoder, data)
        else:
            self._on_encrypted(link, link.tls, data)

    def _on_encrypted(self, link: _Link, tls: TlsChannel, data: bytes) -> None:
        was_open, said = tls.is_open, b""
        problem: ssl.SSLError | None = None
        try:
            said = tls.receive(data)
        except ssl.SSLError as error:
            problem = error
        self._write(link, tls.take())  # also the alert that tells the node why
        if link.number not in self._links:
            return
        if problem is not None:
            self._carry_out(self._session.refused(self._now_s(), link.number, explain(problem)))
            return
        if tls.is_open and not was_open:
            self._carry_out(self._session.opened(self._now_s(), link.number))
        if said:
            self.on_data(link.number, link.decoder, said)

    def _send(self, effect: effects.Send) -> None:
        link = self._links.get(effect.link)
        if link is None:
            return  # it was lost with the message before
        data = encode_frame(effect.message)
        if link.tls is not None:
            link.tls.write(data)
            data = link.tls.take()
        self._write(link, data)

    def _write(self, link: _Link, data: bytes) -> None:
        is_first = not link.waiting
        link.waiting += data
        if data and is_first:
            self._flush(link)

    def _flush(self, link: _Link) -> None:
        """Give the kernel what it takes, and the rest when it has room again."""
        try:
            sent = link.connected.send(link.waiting)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            self._lost(link, f"connection lost: {error.strerror}")
            return
        del link.waiting[:sent]
        more = selectors.EVENT_WRITE if link.waiting else 0
        self._selector.modify(link.connected, selectors.EVENT_READ | more, link)

    def _lost(self, link: _Link, reason: str) -> None:
        self._drop(link)
        self._links.pop(link.number, None)
        self._carry_out(self._session.closed(self._now_s(), link.number, reason))

    def _hang_up(self, effect: effects.HangUp) -> None:
        link = self._links.pop(effect.link, None)
        if link is not None:
            self._drop(link)

    def _drop(self, link: _Link) -> None:
        if link.sock is not None:
            self._selector.unregister(link.sock)
            link.sock.close()
            link.sock = None


class Events:
    """Events as they come, for ``for``; :meth:`Client.events` makes it.

    Ends when the client is closed.
    """

    def __init__(self, client: Client, ticket: int, waiting: Waiting) -> None:
        self._client = client
        self._ticket = ticket
        self._waiting = waiting
        self._closed = False

    def close(self) -> None:
        """Follow no longer.  To leave the loop does not do it."""
        self._closed = True
        self._client.unfollow(self._ticket)

    def __iter__(self) -> Events:
        return self

    def __next__(self) -> Event:
        event = self.wait()
        if event is None:
            raise StopIteration
        return event

    def wait(self, timeout: float | None = None) -> Event | None:
        """The next event; None when ``timeout`` seconds are over, or there will be no more.

        :raises SubmissionError: the node does not tell any more.
        """
        return None if self._closed else self._client.next_event(self._waiting, timeout)
