"""A D-Bus client connection for Twisted that can receive file descriptors.

Jeepney serializes and parses the messages, and Twisted's UNIX sockets carry them and the descriptors. A bus validates
every message that it forwards, so any malformed input closes the connection.
"""

import os
import struct
from collections.abc import Callable
from itertools import count
from typing import Any, Final, override

from jeepney import DBusAddress, HeaderFields, MessageType, new_method_call
from jeepney.auth import BEGIN, AuthenticationError, Authenticator
from jeepney.bus import get_connectable_addresses
from jeepney.fds import FileDescriptor
from jeepney.low_level import Message, Parser
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IFileDescriptorReceiver
from twisted.internet.protocol import Protocol
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.adapters.polling import PlatformUnreachable

#: Maximum size of an incoming message. The messages that adapters need are a few kilobytes.
MESSAGE_BYTES_MAX: Final = 1024 * 1024

#: Maximum length of a UNIX socket path on Linux.
PATH_BYTES_MAX: Final = 107

#: The address of the bus daemon's own object.
BUS: Final = DBusAddress("/org/freedesktop/DBus", "org.freedesktop.DBus", "org.freedesktop.DBus")

# The exceptions that Jeepney's parser raises for malformed input.
_MALFORMED: Final = (ValueError, LookupError, TypeError, AssertionError, RecursionError, struct.error)


class BusError(PlatformUnreachable):
    """An error reply to a method call. ``name`` is the D-Bus error name."""

    def __init__(self, name: str, text: str) -> None:
        super().__init__(f"{name}: {text}")
        self.name = name


def socket_path(address: str) -> str:
    """Return the socket path in a D-Bus address such as ``unix:path=/run/dbus/system_bus_socket``.

    :raises ValueError: the address is not a valid UNIX socket address.
    """
    try:
        path: str = next(get_connectable_addresses(address))
    except (ValueError, RuntimeError) as error:
        raise ValueError(f"expected a D-Bus address such as unix:path=/run/dbus/system_bus_socket: {error}") from error
    if len(os.fsencode(path)) > PATH_BYTES_MAX:
        raise ValueError(f"expected a path of at most {PATH_BYTES_MAX} bytes, got {path!r}")
    return path


@implementer(IFileDescriptorReceiver)
class Bus(Protocol):
    """A connection to a message bus, including the authentication handshake.

    :param on_signal: called with each signal.
    :param on_lost: called once, with the reason, when the connection ends.
    :ivar ready: fires when the bus has replied to ``Hello``, or fails with :class:`PlatformUnreachable`.
    """

    transport: Any

    def __init__(self, on_signal: Callable[[Message], None], on_lost: Callable[[str], None]) -> None:
        self._on_signal = on_signal
        self._on_lost = on_lost
        self._problem = ""
        self._authenticator = Authenticator(enable_fds=True)
        self._parser = Parser()
        self._descriptors: list[FileDescriptor] = []
        self._serials = count(1)
        self._calls: dict[int, Deferred[Message]] = {}
        self.ready: Deferred[None] = Deferred()

    # --- calls ---------------------------------------------------------------------------

    def call(self, address: DBusAddress, method: str, signature: str | None = None, *body: object) -> Deferred[Message]:
        """Call a method and return a Deferred of the reply.

        The Deferred fails with :class:`BusError` or another :class:`PlatformUnreachable`. If it is cancelled, the reply
        is dropped.
        """
        serial = next(self._serials)
        reply: Deferred[Message] = Deferred(lambda _: self._forget(serial))
        self._calls[serial] = reply
        self.transport.write(new_method_call(address, method, signature, body).serialise(serial=serial))
        return reply

    def _forget(self, serial: int) -> None:
        del self._calls[serial]

    def close(self, problem: str) -> None:
        """Abort the connection, with ``problem`` as the reason."""
        self._problem = self._problem or problem
        self.transport.abortConnection()

    # --- incoming data -------------------------------------------------------------------

    @override
    def connectionMade(self) -> None:
        """Start authenticating with this process's user ID, which the bus verifies with the kernel."""
        self.transport.write(self._authenticator.data_to_send())

    def fileDescriptorReceived(self, descriptor: int) -> None:
        """Store a received file descriptor until the message that it belongs to has been parsed."""
        os.set_inheritable(descriptor, False)
        self._descriptors.append(FileDescriptor(descriptor))

    @override
    def dataReceived(self, data: bytes) -> None:
        if self._authenticator.authenticated:
            self._read(data)
        else:
            self._authenticate(data)

    def _authenticate(self, data: bytes) -> None:
        try:
            self._authenticator.feed(data)
        except AuthenticationError as error:
            self.close(f"the bus rejected this node: {error}")
            return
        if not self._authenticator.authenticated:
            self.transport.write(self._authenticator.data_to_send())
        else:
            self.transport.write(BEGIN)
            self.call(BUS, "Hello").addCallback(lambda _: None).chainDeferred(self.ready)

    def _read(self, data: bytes) -> None:
        descriptors, self._descriptors = self._descriptors, []
        self._parser.add_data(data, descriptors)
        while not self._problem and (message := self._next_message()) is not None:
            self._on_message(message)

    def _next_message(self) -> Message | None:
        try:
            message: Message | None = self._parser.get_next_message()
        except _MALFORMED as error:
            self.close(f"received invalid D-Bus data: {error!r}")
            return None
        if (self._parser.next_msg_size or 0) > MESSAGE_BYTES_MAX:
            self.close(f"received a message of {self._parser.next_msg_size} bytes; the limit is {MESSAGE_BYTES_MAX}")
        return message

    def _on_message(self, message: Message) -> None:
        kind, fields = message.header.message_type, message.header.fields
        if kind is MessageType.signal:
            self._on_signal(message)
            return
        reply = self._calls.pop(fields.get(HeaderFields.reply_serial, 0), None)
        if reply is None:
            return  # a method call (this node exports none), or a reply to a cancelled call
        if kind is MessageType.error:
            text = message.body[0] if message.body else ""
            reply.errback(BusError(str(fields.get(HeaderFields.error_name)), str(text)))
        else:
            reply.callback(message)

    @override
    def connectionLost(self, reason: Failure) -> None:  # type: ignore[override]
        """Fail all outstanding calls and report why the connection ended."""
        problem = self._problem or f"connection closed: {reason.getErrorMessage()}"
        calls, self._calls = self._calls, {}
        for reply in calls.values():
            reply.errback(PlatformUnreachable(problem))
        if not self.ready.called:
            self.ready.errback(PlatformUnreachable(problem))
        self._on_lost(problem)


def sender(message: Message) -> str:
    """Return the unique bus name of a message's sender, which the bus guarantees to be genuine."""
    return str(message.header.fields.get(HeaderFields.sender, ""))


def member(message: Message) -> tuple[str, str]:
    """Return the interface and the name of a signal."""
    fields: dict[Any, Any] = message.header.fields
    return str(fields.get(HeaderFields.interface, "")), str(fields.get(HeaderFields.member, ""))
