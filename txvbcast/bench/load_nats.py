"""A load generator for NATS JetStream, which publishes messages to a stream and waits for acknowledgements.

The protocol is text; see https://docs.nats.io/reference/reference-protocols/nats-protocol. Once the stream has stored a
message, the server sends a JSON acknowledgement to the message's reply subject.
"""

import json
import re
import secrets
from collections.abc import Iterable

from txvbcast.bench.connections import CONNECTIONS_PER_SERVER, LoadConnection, run_over_connections
from txvbcast.bench.load import LoadResult, LoadSpec, values_of

STREAM = "bench"

_GREETING = {
    "verbose": False,
    "pedantic": False,
    "tls_required": False,
    "lang": "python",
    "version": "1",
    "protocol": 1,
}
_ACK = re.compile(rb"MSG _INBOX\.[0-9a-f]+\.([0-9]+) 1 ([0-9]+)\r\n([^\r]*)\r\n")
_OTHER = re.compile(rb"(INFO|PING|PONG|\+OK|-ERR)([^\r]*)\r\n")


class NatsConnection(LoadConnection):
    """A connection that publishes messages to NATS JetStream.

    Each outstanding message has a slot number. It is the last token of the reply subject, which matches
    acknowledgements to messages.
    """

    def __init__(self, slots: int, name: str, value: bytes) -> None:
        super().__init__(slots)
        self._inbox = f"_INBOX.{secrets.token_hex(8)}"
        self._requests = [
            b"PUB %s.%s.%d %s.%d %d\r\n%s\r\n"
            % (STREAM.encode(), name.encode(), slot, self._inbox.encode(), slot, len(value), value)
            for slot in range(slots)
        ]
        self._received = b""

    def write_slots(self, slots: Iterable[int]) -> None:
        """Publish one new message for each slot number in ``slots``."""
        self.write(b"".join([self._requests[slot] for slot in slots]))

    def data_received(self, data: bytes) -> None:
        """Handle all complete acknowledgements and control lines, and buffer the rest."""
        self._received += data
        committed: list[int] = []
        failed: list[tuple[int, str, str]] = []
        position = 0
        while found := _ACK.match(self._received, position):
            position = found.end()
            slot, ack = int(found[1]), found[3]
            if b'"error"' in ack:
                failed.append((slot, "refused", ack.decode(errors="replace")))
            else:
                committed.append(slot)
        self._received = self._received[position:]
        if committed or failed:
            self.answered(committed, failed)
        if other := _OTHER.match(self._received):
            self._received = self._received[other.end() :]
            self._on_other(other[1], other[2])
            self.data_received(b"")

    def _on_other(self, word: bytes, rest: bytes) -> None:
        if word == b"INFO" and not self.ready.done():
            self.write(f"CONNECT {json.dumps(_GREETING)}\r\nSUB {self._inbox}.* 1\r\nPING\r\n".encode())
        elif word == b"PONG":
            self.opened()
        elif word == b"PING":
            self.write(b"PONG\r\n")
        elif word == b"-ERR":
            self.give_up("refused", rest.decode(errors="replace").strip())


def run_load(spec: LoadSpec) -> LoadResult:
    """Run the NATS load that ``spec`` describes.

    :raises LoadFailed: if the load cannot be generated.
    """
    value = values_of(spec)
    return run_over_connections(spec, CONNECTIONS_PER_SERVER, lambda _, name, slots: NatsConnection(slots, name, value))
