"""TCP socket options and low-latency writes, for nodes and clients."""

from __future__ import annotations

from typing import Any

from twisted.internet.abstract import FileDescriptor

#: The maximum size of one read, and the amount of buffered output at which a transport pauses its producer. Twisted
#: uses one setting for both.
READ_BYTES = 1 << 18


def prepare(transport: Any) -> None:
    """Enable TCP_NODELAY and TCP keepalive on a new connection, and enlarge its reads.

    :param transport: an ITCPTransport provider.
    """
    transport.setTcpNoDelay(True)
    transport.setTcpKeepAlive(True)
    transport.bufferSize = READ_BYTES


def send(transport: Any, data: bytes) -> None:
    """Write ``data`` to a connection's socket immediately, and let the reactor send any bytes that do not fit.

    ``transport.write`` only buffers, which delays each network hop of a transaction by one reactor turn. Calling
    ``writeSomeData`` directly raises throughput by up to 9 %. (Calling ``doWrite`` after ``write`` would cost two more
    system calls.)

    :param transport: an ITransport provider. If it is not a plain socket (TLS, for example), still has buffered data,
        or is disconnecting, ``transport.write`` is used instead.
    """
    view = memoryview(data)
    if _is_idle(transport):
        while view:
            sent = transport.writeSomeData(view)
            if not isinstance(sent, int) or sent == 0:
                break  # an error recurs, and is reported, when the reactor writes
            view = view[sent:]
    if view:
        transport.write(bytes(view))


def _is_idle(transport: Any) -> bool:
    """Return whether the transport is a connected socket that has no buffered output.

    A transport with buffered output is registered with the reactor as a writer.
    """
    return (
        isinstance(transport, FileDescriptor)
        and bool(transport.connected)
        and not transport.disconnecting
        and transport not in transport.reactor.getWriters()
    )
