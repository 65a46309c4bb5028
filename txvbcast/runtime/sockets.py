"""TCP connections of a node and its clients: how they are set up, and written to without a detour."""

from __future__ import annotations

from typing import Any

from twisted.internet.abstract import FileDescriptor

#: The most that is read from a connection at a time, and that may wait to be written before its transport calls itself
#: full: Twisted has one number for both.
READ_BYTES = 1 << 18


def prepare(transport: Any) -> None:
    """Have a new TCP connection send at once what is written, notice a dead host, and read large values in few pieces.

    :param transport: provides ITCPTransport.
    """
    transport.setTcpNoDelay(True)
    transport.setTcpKeepAlive(True)
    transport.bufferSize = READ_BYTES


def send(transport: Any, data: bytes) -> None:
    """Hand ``data`` to the socket of a connection now, as far as that takes it, and the rest to the reactor.

    ``transport.write`` alone leaves all of it to the next look at the sockets, which costs every hop of a
    transaction one round of the event loop; and to have it written right behind that, by ``doWrite``, costs two calls
    of the system more.

    :param transport: provides ITransport; one that cannot send at once, as that of TLS, or that has not sent
        what was written before, or that is about to end, is written to as always.
    """
    view = memoryview(data)
    if _is_idle(transport):
        while view:
            sent = transport.writeSomeData(view)
            if not isinstance(sent, int) or sent == 0:
                break  # an error shows again, and is told, when the reactor writes
            view = view[sent:]
    if view:
        transport.write(bytes(view))


def _is_idle(transport: Any) -> bool:
    """Whether nothing waits of what was written earlier: the reactor would have the connection among its writers."""
    return (
        isinstance(transport, FileDescriptor)
        and bool(transport.connected)
        and not transport.disconnecting
        and transport not in transport.reactor.getWriters()
    )
