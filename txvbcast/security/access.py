"""Who is at the other end of a connection to a port, and what he may do there."""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Final, Protocol

import attrs

from txvbcast.errors import Forbidden as Forbidden
from txvbcast.wire.key_range import EVERYTHING, KeyRange


class Action(enum.Enum):
    """What somebody may be allowed to do.

    ``WRITE`` has ``READ`` in it, for the same keys.  Whoever has any right may see the node's status and events.
    """

    READ = "read"
    WRITE = "write"
    OPERATE = "operate"  # announce absences, move the master, make backups
    ADMIN = "admin"  # change members, users and roles; has all others in it


class Trust(enum.Enum):
    """How it is known who somebody is."""

    OPEN = "open"  # the port is open to everybody: he came without TLS
    LOCAL = "local"  # by the socket that only the node's own user and root can use, or he is a node of the cluster
    NAMED = "named"  # he has shown a certificate, a token or a password
    NONE = "none"
    UNSAFE = "unsafe"  # he came without TLS to a port that wants it: nothing is done for him, whoever he is


_TRUSTED: Final = (Trust.OPEN, Trust.LOCAL)


@attrs.frozen
class AuthContext:
    """Somebody at the other end of a connection.

    :ivar user: his name, where :attr:`trust` is ``NAMED``; it may be one that has no roles, or none any more.
    """

    trust: Trust
    user: str = ""

    @property
    def may_everything(self) -> bool:
        """Whether nobody has to look up his roles."""
        return self.trust in _TRUSTED

    def __str__(self) -> str:
        return f"user {self.user}" if self.user else "somebody without a name"


OPEN: Final = AuthContext(Trust.OPEN)
LOCAL: Final = AuthContext(Trust.LOCAL)
NOBODY: Final = AuthContext(Trust.NONE)
WITHOUT_TLS: Final = AuthContext(Trust.UNSAFE)


class Unauthenticated(Exception):
    """A token, or a name and password, that nobody has: the text says no more than that."""


class Access(Protocol):
    """The users of a cluster and their roles, as this node knows them."""

    def may(self, auth: AuthContext, right: Action, span: KeyRange = EVERYTHING) -> bool:
        """Whether he may do that with all those keys."""

    def check(self, auth: AuthContext, right: Action, span: KeyRange = EVERYTHING) -> None:
        """Whether he may do that with all those keys.

        :raises Forbidden: he may not.
        """

    def check_some(self, auth: AuthContext, right: Action) -> None:
        """Whether he may do that with any keys.

        :raises Forbidden: he may not.
        """

    def check_known(self, auth: AuthContext) -> None:
        """Whether he may see how the node is, which everybody may who has any right.

        :raises Forbidden: he has none.
        """

    def hold(
        self, auth: AuthContext, right: Action | None, span: KeyRange, lost: Callable[[Forbidden], None]
    ) -> Callable[[], None]:
        """Check, and call ``lost`` once he may not any more; the answer ends that.

        :param right: None: any.
        :raises Forbidden: he may not now.
        """

    def by_token(self, token: str) -> AuthContext:
        """Whose token that is.

        :raises Unauthenticated: nobody's.
        """

    async def by_password(self, name: str, password: str) -> AuthContext:
        """The user of that name, if that is his password; takes a while of a processor, in a thread.

        :raises Unauthenticated: he is not there, or it is another one.
        :raises Overloaded: too many passwords wait to be compared.
        """


def _end_nothing() -> None:
    pass


class Open:
    """Everybody may everything: the access of a node without ``security``, and of tests.  Provides :class:`Access`."""

    def may(self, auth: AuthContext, right: Action, span: KeyRange = EVERYTHING) -> bool:
        """He may."""
        return True

    def check(self, auth: AuthContext, right: Action, span: KeyRange = EVERYTHING) -> None:
        """He may."""

    def check_some(self, auth: AuthContext, right: Action) -> None:
        """He may."""

    def check_known(self, auth: AuthContext) -> None:
        """He may."""

    def hold(
        self, auth: AuthContext, right: Action | None, span: KeyRange, lost: Callable[[Forbidden], None]
    ) -> Callable[[], None]:
        """He may, for ever."""
        return _end_nothing

    def by_token(self, token: str) -> AuthContext:
        """It does not matter who he is."""
        return OPEN

    async def by_password(self, name: str, password: str) -> AuthContext:
        """It does not matter who he is."""
        return OPEN
