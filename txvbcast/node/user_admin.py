"""Has the cluster change its users and roles, for whichever interface asks."""

from __future__ import annotations

import secrets
from hashlib import sha256
from typing import Protocol

from twisted.internet.defer import Deferred

from txvbcast.errors import Committed
from txvbcast.security.users import Token, Users
from txvbcast.wire.messages import USERS_LEVEL, Mode
from txvbcast.wire.users import (
    USERS_MANAGER,
    AddToken,
    Command,
    UserFailure,
    UserOutcome,
    decode_outcome,
    encode_command,
    why,
)

#: So long the cluster may take, if nobody says otherwise.
CHANGE_S = 5.0


class NotChanged(Exception):
    """A command was refused; the text says why.

    :ivar failure: None: a node may be there that would not understand it.
    """

    def __init__(self, text: str, failure: UserFailure | None = None) -> None:
        super().__init__(text)
        self.failure = failure


class UserAdminHost(Protocol):
    """The driver, as far as it is used here."""

    def submit(self, rm: str, payload: bytes, mode: Mode = ..., timeout_s: float = ..., /) -> Deferred[Committed]:
        """Have every member perform a transaction."""

    def behind(self, level: int, /) -> str:
        """Why the log may have nothing of that level yet; empty: it may."""


class UserAdmin:
    """Makes hashes of what is secret, and hands in the commands.

    :ivar users: as this node knows them.
    :param is_witness: this node only tells who there is: nobody hands it transactions.
    """

    def __init__(self, node: UserAdminHost, users: Users, is_witness: bool = False) -> None:
        self.users = users
        self._node = node
        self._is_witness = is_witness

    async def perform(self, command: Command, timeout_s: float = CHANGE_S) -> None:
        """Have a command performed.

        :raises NotChanged: it has changed nothing.
        :raises SubmissionError: nobody has put it in order, or nobody knows.
        """
        if self._is_witness:
            raise NotChanged("this node is a witness, where nothing can be changed: ask another node")
        behind = self._node.behind(USERS_LEVEL)
        if behind:
            raise NotChanged(f"users and roles cannot change yet: {behind}")
        committed = await self._node.submit(USERS_MANAGER, encode_command(command), Mode.BROADCAST, timeout_s)
        outcome: UserOutcome = decode_outcome(committed.result)
        if outcome.failure:
            raise NotChanged(why(outcome), outcome.failure)

    async def hash(self, password: str) -> bytes:
        """What is kept of a password; nothing of an empty one, with which nobody can log in.

        :raises Overloaded: too many wait to be hashed.
        """
        return await self.users.passwords.hash(password) if password else b""

    async def add_token(self, user: str, note: str, timeout_s: float = CHANGE_S) -> tuple[str, Token]:
        """A new token for a user, which nobody can be told again; errors are as for :meth:`perform`."""
        secret = secrets.token_urlsafe(32)
        token = Token(sha256(secret.encode()).digest(), note)
        await self.perform(AddToken(user, token.digest, note), timeout_s)
        return secret, token
