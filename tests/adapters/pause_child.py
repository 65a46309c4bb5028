"""Run the ``pause`` adapter in its own process, for tests that send it SIGSTOP or uevents.

``python -m tests.adapters.pause_child DATA_DIR OPTIONS`` takes the options as JSON. It prints a JSON line for each sink
call (a list that starts with the method's name) and for each log message (``["log", TEXT]``).

Commands on stdin are ``kernel TEXT`` (make the kernel send a uevent, with ``|`` as the field separator), ``program
TEXT`` (send it from this process) and ``flood NUMBER TEXT`` (repeat ``kernel`` NUMBER times).
"""

import json
import os
import socket
import struct
import sys
from typing import Any

from twisted.internet import reactor, stdio
from twisted.logger import globalLogPublisher
from twisted.protocols.basic import LineReceiver

from tests.adapters.recording_sink import RecordingSink, adapter_context
from txvbcast.adapters import pause
from txvbcast.adapters.uevents import KERNEL_GROUP, NETLINK_KOBJECT_UEVENT

#: From linux/netlink.h: the message header, NLMSG_MIN_TYPE and NLM_F_REQUEST.
_HEADER = struct.Struct("=IHHII")
_TYPE, _REQUEST = 0x10, 1


def print_line(*words: Any) -> None:
    """Print a JSON line with a single write."""
    os.write(1, json.dumps(words).encode() + b"\n")


class PrintingSink(RecordingSink):
    """A recording sink that also prints each call."""

    def _add(self, *call: Any) -> None:
        super()._add(*call)
        print_line(*call)


class Sender(LineReceiver):
    """A protocol that sends uevents on command. The process must have its own network namespace."""

    delimiter = b"\n"

    def connectionMade(self) -> None:
        """Open a netlink socket separate from the adapter's."""
        self.socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_KOBJECT_UEVENT)
        self.socket.bind((0, 0))

    def lineReceived(self, line: bytes) -> None:
        """Run one command."""
        command, _, text = line.partition(b" ")
        if command == b"program":
            self.socket.sendto(text.replace(b"|", b"\0") + b"\0", (0, KERNEL_GROUP))
            return
        number, text = text.split(b" ", 1) if command == b"flood" else (b"1", text)
        uevent = text.replace(b"|", b"\0") + b"\0"
        request = _HEADER.pack(_HEADER.size + len(uevent), _TYPE, _REQUEST, 1, 0) + uevent
        for _ in range(int(number)):
            self.socket.sendto(request, (0, 0))

    def connectionLost(self, reason: Any = None) -> None:
        """Exit when the test closes stdin."""
        self.socket.close()
        if reactor.running:
            reactor.stop()


def log(event: Any) -> None:
    """Print the adapter's log messages."""
    if event.get("log_namespace", "").startswith("txvbcast"):
        print_line("log", event["log_format"].format(**event))


def main(data_dir: str, options: str) -> None:
    """Run the adapter until stdin is closed."""
    globalLogPublisher.addObserver(log)
    adapter = pause.make(json.loads(options), adapter_context(reactor, data_dir))
    reactor.addSystemEventTrigger("before", "shutdown", adapter.stop)
    stdio.StandardIO(Sender())
    reactor.callWhenRunning(adapter.start, PrintingSink())
    reactor.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
