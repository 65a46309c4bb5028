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
    """Write ``data`` to a connection's socket now, and leave whatever does not fit to the reactor.

    ``transport.write`` only buffers, which costs each hop of a transaction one reactor turn. Calling ``writeSomeData``
    directly gains up to 9 % of throughput. (Calling ``doWrite`` after ``write`` would cost two more system calls.)

    :param transport: an ITransport provider. Falls back to ``transport.write`` if it is not a plain socket (TLS, for
        example), still has buffered data, or is disconnecting.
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
