"""A private D-Bus message bus for tests, and fake services on it."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jeepney import DBusAddress, HeaderFields, MessageType, new_error, new_method_return, new_signal
from jeepney.bus_messages import message_bus
from jeepney.io.blocking import DBusConnection, open_dbus_connection
from jeepney.low_level import Message
from twisted.internet.defer import Deferred

CONFIGURATION = """\
<!DOCTYPE busconfig PUBLIC "-//freedesktop//DTD D-Bus Bus Configuration 1.0//EN"
 "http://www.freedesktop.org/standards/dbus/1.0/busconfig.dtd">
<busconfig>
  <type>custom</type>
  <listen>unix:path={path}</listen>
  <auth>EXTERNAL</auth>
  <policy context="default">
    <allow user="*"/> <allow own="*"/> <allow send_destination="*"/> <allow receive_sender="*"/>
  </policy>
</busconfig>
"""


class PrivateBus:
    """A dbus-daemon in its own temporary directory, which keeps the socket path short.

    :ivar address: the bus's D-Bus address.
    """

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="bus"))
        self.path = self.folder / "bus"
        self.address = f"unix:path={self.path}"
        self._process: subprocess.Popen[str] | None = None

    def start(self) -> None:
        """Start the daemon, and wait until it is listening."""
        configuration = self.folder / "bus.conf"
        configuration.write_text(CONFIGURATION.format(path=self.path))
        words = ["dbus-daemon", f"--config-file={configuration}", "--nofork", "--nopidfile", "--print-address"]
        log = self.folder / "bus.log"
        with log.open("a") as errors:
            self._process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=errors, text=True)
        assert self._process.stdout is not None
        if not self._process.stdout.readline():
            raise AssertionError(f"dbus-daemon exited during startup: {log.read_text()}")

    def signal(self, number: int) -> None:
        """Send a signal, such as SIGSTOP, to the daemon."""
        assert self._process is not None
        self._process.send_signal(number)

    def stop(self) -> None:
        """Kill the daemon."""
        if self._process is not None:
            assert self._process.stdout is not None
            self._process.stdout.close()
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()
            self._process = None

    def remove(self) -> None:
        """Kill the daemon and remove its directory."""
        self.stop()
        shutil.rmtree(self.folder)


class Service:
    """A fake service with its own connection to the bus.

    :param methods: handlers by method name. Each takes the message and returns the reply, or None to send none.
    :ivar calls: the name and body of each call received.
    """

    def __init__(self, reactor: Any, address: str, methods: dict[str, Callable[[Message], Message | None]]) -> None:
        self.calls: list[tuple[str, tuple[Any, ...]]] = []
        self.connection: DBusConnection = open_dbus_connection(address, enable_fds=True)
        self.methods = methods
        self._reactor = reactor
        reactor.addReader(self)

    def own(self, *names: str) -> None:
        """Acquire bus names, replacing their current owners."""
        for name in names:
            self.connection.send_and_get_reply(message_bus.RequestName(name, 3), timeout=10)

    def release(self, name: str) -> None:
        """Release a bus name."""
        self.connection.send_and_get_reply(message_bus.ReleaseName(name), timeout=10)

    def emit(self, address: DBusAddress, name: str, signature: str, *body: object, to: str | None = None) -> None:
        """Send a signal, to one connection only if ``to`` is given."""
        message = new_signal(address, name, signature, body)
        if to is not None:
            message.header.fields[HeaderFields.destination] = to
        self.connection.send(message)

    def close(self) -> None:
        """Disconnect from the bus."""
        self._reactor.removeReader(self)
        self.connection.close()

    # IReadDescriptor

    def fileno(self) -> int:
        return self.connection.sock.fileno()

    def logPrefix(self) -> str:
        return "service"

    def connectionLost(self, reason: object) -> None:
        """Do nothing; :meth:`close` cleans up."""

    def doRead(self) -> None:
        """Receive one message, and reply if it is a method call."""
        try:
            message = self.connection.receive(timeout=10)
        except ConnectionResetError:  # the bus has exited
            self._reactor.removeReader(self)
            return
        if message.header.message_type is not MessageType.method_call:
            return
        member = message.header.fields[HeaderFields.member]
        self.calls.append((member, message.body))
        if member not in self.methods:
            reply: Message | None = new_error(message, "org.freedesktop.DBus.Error.UnknownMethod", "s", (member,))
        else:
            reply = self.methods[member](message)
        if reply is not None:
            self.connection.send(reply)


class Pipe:
    """A fake inhibitor lock, handed out as the write end of a pipe.

    :ivar taken: the descriptor to hand out. Close it in this process after sending it.
    :ivar released: fires when every copy of that descriptor has been closed.
    """

    def __init__(self, reactor: Any) -> None:
        self._end, self.taken = os.pipe()
        self.released: Deferred[None] = Deferred()
        self._reactor = reactor
        reactor.addReader(self)

    @property
    def is_held(self) -> bool:
        """Whether the lock is still held, as of the last reactor turn."""
        return self._end >= 0 and not self.released.called

    def close(self) -> None:
        """Stop watching the pipe."""
        if self._end >= 0:
            self._reactor.removeReader(self)
            os.close(self._end)
            self._end = -1

    def fileno(self) -> int:
        return self._end

    def logPrefix(self) -> str:
        return "pipe"

    def connectionLost(self, reason: object) -> None:
        """Fire ``released``, because every copy of the write end is closed."""
        if self.is_held:
            self.close()
            self.released.callback(None)

    def doRead(self) -> None:
        """Handle end of file, the only possible event, since nothing writes to the pipe."""
        assert os.read(self._end, 1) == b""
        self.connectionLost(None)


def reply(message: Message, signature: str | None = None, *body: object) -> Message:
    """Create the reply to a method call."""
    return new_method_return(message, signature, body)
