"""A simulated client of the native client protocol."""

import secrets
import socket
from typing import Any, Final

from msgspec.structs import replace

from txvbcast.conformance.connection import Connection
from txvbcast.conformance.loop import Loop
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.client_messages import ClientHello, Committed, GetKeys, Ping, Pong, Submit, Value, Values, Welcome
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import Mode

#: The timeout in requests, which is so long that a case's own time limit passes first.
REQUEST_TIMEOUT_MS: Final = 60_000


class Client(Connection):
    """A connection to the node's client port.

    :ivar welcome: the node's response to :meth:`greet`.
    """

    welcome: Welcome

    def __init__(self, loop: Loop, name: str, connected: socket.socket) -> None:
        super().__init__(loop, name, connected, CLIENTS)
        self.session = secrets.token_hex(8)
        self._number = 0
        self._next_request = 1

    def next_number(self) -> int:
        """Return a number for a batch or a query that is higher than all earlier ones."""
        self._number += 1
        return self._number

    def hello(self, **changes: Any) -> ClientHello:
        """Return this client's ClientHello, with the given fields replaced."""
        return replace(ClientHello(1, 1, self.session, program="conformance"), **changes)

    def greet(self, **changes: Any) -> Welcome:
        """Send ClientHello with the given fields replaced, and wait for Welcome."""
        hello = self.hello(**changes)
        self.session = hello.session
        self.send(hello)
        self.welcome = self.expect(Welcome)
        return self.welcome

    def submit(self, *payloads: bytes, mode: Mode = Mode.BROADCAST, **changes: Any) -> Submit:
        """Send and return a batch for the ``kv`` resource manager, without waiting. By default it puts one new key."""
        batch = self.next_number()
        payloads = payloads or (put_payload(f"key-{self.session}-{batch}", b"value"),)
        submit = replace(Submit(batch, "kv", mode, REQUEST_TIMEOUT_MS, self._next_request, 0, payloads), **changes)
        self._next_request += len(payloads)
        self.send(submit)
        return submit

    def put(self, key: str, value: bytes, mode: Mode = Mode.BROADCAST) -> Committed:
        """Write a key, and wait until the transaction is committed."""
        return self.expect(Committed, batch=self.submit(put_payload(key, value), mode=mode).batch)

    def ask(self, *keys: str, linearizable: bool = False) -> int:
        """Send GetKeys without waiting, and return the number of the query."""
        query = self.next_number()
        self.send(GetKeys(query, "kv", keys, linearizable, REQUEST_TIMEOUT_MS))
        return query

    def get(self, key: str, *, linearizable: bool = False) -> Value:
        """Read a key, and return its value and version."""
        query = self.ask(key, linearizable=linearizable)
        return self.expect(Values, query=query, values=lambda values: len(values) == 1).values[0]

    def sync(self) -> None:
        """Wait until the node has read everything that was sent, by exchanging Ping and Pong."""
        number = self.next_number()
        self.send(Ping(number))
        self.expect(Pong, number=number)
