"""Clients in a forked process: they leave the connections to the parent, and begin a session of their own.

Parent and child have the same sockets and the same epoll instances.  So a child must neither read from such a socket,
nor shut it down, nor take it out of an epoll instance: each of these would be done to the parent.
"""

from __future__ import annotations

import os
import select
import socket
import weakref
from typing import Any, Protocol


class Forkable(Protocol):
    """Who has connections."""

    def on_forked(self) -> None:
        """This process is the child: nobody else's thread runs yet."""


_watched: weakref.WeakSet[Forkable] = weakref.WeakSet()


def watch(client: Forkable) -> None:
    """Have ``client`` told in every child that this process forks from now on."""
    _watched.add(client)


def _tell_child() -> None:
    for client in tuple(_watched):
        client.on_forked()


os.register_at_fork(after_in_child=_tell_child)


def disown(sock: socket.socket) -> None:
    """Put a dead socket in the place of one that the parent goes on with: what is done to it ends here."""
    dead, other = socket.socketpair()
    other.close()
    os.dup2(dead.fileno(), sock.fileno(), inheritable=False)
    dead.close()


def give_own_epoll(reactor: Any) -> None:
    """Replace the epoll instance that the reactor shares with the parent process by a new one.

    Twisted has no public way to reach that instance, so this reads the private ``_poller``. Without the replacement,
    closing a connection in the child would remove it from the parent's reactor.
    """
    poller = getattr(reactor, "_poller", None)
    if not isinstance(poller, select.epoll):
        return  # another kind of reactor shares nothing
    readers = {each.fileno() for each in reactor.getReaders()}
    writers = {each.fileno() for each in reactor.getWriters()}
    with select.epoll() as own:
        for number in readers | writers:
            own.register(number, select.EPOLLIN * (number in readers) | select.EPOLLOUT * (number in writers))
        os.dup2(own.fileno(), poller.fileno(), inheritable=False)
