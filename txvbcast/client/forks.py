"""Fork support: after a fork, the child's client abandons the inherited connections and starts a new session.

Parent and child share sockets and epoll instances. The child must not read from such a socket, shut it down or remove
it from an epoll instance, because that would also affect the parent.

A server such as uWSGI forks without running Python's fork handlers. Whatever belongs to one process therefore records
:func:`current_process`, and compares it at each use. The handler only makes the clean-up prompt.
"""

import os
import select
import socket
import weakref
from typing import Any, Protocol


class Forkable(Protocol):
    """A client that must be notified in the child after a fork."""

    def on_forked(self) -> None:
        """Abandon the parent's connections."""


_forks = 0  # tells a child from an ancestor with the same process ID, as in another PID namespace


def current_process() -> int:
    """Return a number that differs between this process and each of its ancestors."""
    return _forks << 32 | os.getpid()


_owners: weakref.WeakKeyDictionary[Forkable, int] = weakref.WeakKeyDictionary()
_notified_pid = os.getpid()


def watch(client: Forkable) -> None:
    """Register ``client`` to be notified in the child after every future fork."""
    _owners[client] = current_process()


def notice() -> None:
    """If this process is a forked child, notify the clients that it has inherited, once."""
    global _notified_pid
    if os.getpid() != _notified_pid:
        process = current_process()
        for client, owner in list(_owners.items()):
            if owner != process:
                client.on_forked()
                _owners[client] = process
        _notified_pid = os.getpid()


def _after_fork() -> None:
    global _forks, _notified_pid
    _forks, _notified_pid = _forks + 1, 0
    notice()


os.register_at_fork(after_in_child=_after_fork)


def disown(sock: socket.socket) -> None:
    """Replace the descriptor of ``sock`` with a dead socket, so that using it cannot affect the parent's connection."""
    dead, other = socket.socketpair()
    other.close()
    os.dup2(dead.fileno(), sock.fileno(), inheritable=False)
    dead.close()


def give_own_epoll(reactor: Any) -> None:
    """Give a forked child's reactor its own epoll instance, instead of the one that it shares with the parent.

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
