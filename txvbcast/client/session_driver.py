"""What the Twisted client and the blocking one have in common: both drive a session.

The node's counterpart is :mod:`txvbcast.node.driver`.
"""

from __future__ import annotations

import itertools
import os
import secrets
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

import attrs

from txvbcast.client import effects
from txvbcast.client.effects import Effect
from txvbcast.client.session import Session
from txvbcast.errors import RemoteProtocolError, SubmissionError
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.codec import CLIENTS, FrameDecoder

#: How long ``connect`` tries.
CONNECT_S: Final = 10.0
#: What calls after ``close`` are told.
CLOSED: Final = "the client is closed"
#: Ids of leases are numbers that every reader of JSON can hold.
LEASE_IDS: Final = (1 << 53) - 1


def new_session(
    endpoints: tuple[str, ...],
    check_endpoint: Callable[[str], object],
    *,
    silence_timeout: float | None,
    patience: float | None,
    cluster_id: str,
    program: str,
    tls: ClientCredentials | None,
) -> Session:
    """A session with the options of ``connect``.

    :param check_endpoint: raises ValueError for what the client cannot dial.
    :param patience: the earlier name of ``silence_timeout``; counts if it is given.
    :raises TypeError: an argument has another type.
    :raises ValueError: no endpoint, or one that cannot be dialled; a time that is not positive.
    """
    if not isinstance(tls, ClientCredentials | None):
        raise TypeError(f"tls must be txvbcast.client.Credentials, got {type(tls).__name__}")
    for endpoint in arguments.many_texts("endpoints", endpoints):
        check_endpoint(endpoint)
    return Session(
        endpoints,
        _new_name(),
        silence_timeout_s=silence_timeout if patience is None else patience,
        cluster_id=cluster_id,
        program=program,
        token="" if tls is None else tls.token,
    )


def _new_name() -> str:
    return secrets.token_urlsafe(16)


def new_lease_id() -> int:
    """One that nobody has."""
    return secrets.randbelow(LEASE_IDS) + 1


def this_program() -> str:
    """Who has a lock, for those who wait for it."""
    return f"{socket.gethostname()}, process {os.getpid()}"


class SessionDriver:
    """Tells a session what happens, and carries out the effects that it returns, in their order.

    :param now_s: the clock that the session lives by.
    :param carry_out: how each kind of effect is carried out.
    """

    def __init__(
        self, session: Session, now_s: Callable[[], float], carry_out: dict[type, Callable[[Any], None]]
    ) -> None:
        self._session = session
        self._now_s = now_s
        self._do = carry_out
        self._tickets = itertools.count(1)
        self._effects: deque[Effect] = deque()
        self._busy = False
        self._started = False
        self._closed = False

    @property
    def node_id(self) -> int:
        """The node in use, 0 when there is none now."""
        return self._session.node_id

    @property
    def cluster_id(self) -> str:
        """The cluster's id."""
        return self._session.cluster_id

    @property
    def session(self) -> str:
        """This client's name in request ids, which are ``session#number``, with numbers from 1."""
        return self._session.name

    def on_data(self, number: int, decoder: FrameDecoder[wire.ClientMessage], data: bytes) -> None:
        """A node has sent something."""
        try:
            for message in decoder.feed(data):
                self._carry_out(self._session.received(self._now_s(), number, message))
        except RemoteProtocolError as error:
            self._carry_out(self._session.broken(self._now_s(), number, _not_understood(error, data)))

    def _start_session(self, followers: Iterable[int]) -> None:
        """Connect.

        :param followers: tickets of those who followed events before this process was forked: they go on.
        """
        self._started = True
        self._carry_out(self._session.start(self._now_s()))
        for ticket in followers:
            self._carry_out(self._session.follow(self._now_s(), time.time(), ticket))

    def _leave_session(self) -> None:
        """This process was forked, and the session is the parent's: the next call starts one of its own."""
        self._effects.clear()
        self._session.begin_anew(_new_name())
        self._started = False

    def _carry_out(self, wanted: list[Effect]) -> None:
        self._effects.extend(wanted)
        if self._busy:
            return  # an effect has led to these: they follow in their turn
        self._busy = True
        try:
            while self._effects:
                effect = self._effects.popleft()
                self._do[type(effect)](effect)
        finally:
            self._busy = False

    def _query_error(self, effect: effects.DeliverQueryFailed) -> SubmissionError:
        """What whoever asked is told."""
        return attrs.evolve(effect.failure, closed=self._closed).error()


def _not_understood(error: RemoteProtocolError, data: bytes) -> str:
    """Why a connection makes no sense, on which ``data`` came."""
    if data.startswith(b"HTTP/"):
        return f"it is a port for HTTP (listen.http of a node?), and this is a client for {CLIENTS.port}"
    return str(error)
