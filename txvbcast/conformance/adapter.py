"""Report VM changes to the node under test through its ``command`` adapter."""

import contextlib
import json
import socket
import sys
from pathlib import Path
from typing import Any, Final

import msgspec

from txvbcast.conformance.inbox import Inbox
from txvbcast.conformance.loop import Loop, Violation
from txvbcast.conformance.ports import HOST
from txvbcast.events import ChangeOutcome

_LINE_BYTES_MAX: Final = 64 << 10


class Go(msgspec.Struct, frozen=True, tag_field="event", tag="go"):
    """The node's response to ``begin``: the VM change may proceed."""

    id: str
    confirmed: bool
    unsafe: str = ""


class Adapter(Inbox):
    """The suite's end of the adapter's JSON lines. Its inbox receives :class:`Go`.

    :ivar argv: the program that the node's configuration must name.
    """

    def __init__(self, loop: Loop, port: int) -> None:
        super().__init__(loop, "adapter")
        self.argv = [sys.executable, "-I", "-S", str(Path(__file__).with_name("relay.py")), str(port)]
        self._listener = socket.create_server((HOST, port))
        self._relay: socket.socket | None = None
        self._partial_line = b""
        loop.watch(self._listener, self._accept)

    def begin(
        self, change: str = "change", *, expected_s: float = 30.0, holdable: bool = True, **fields: object
    ) -> None:
        """Report that a VM change begins. Unless ``fields`` say otherwise, it is a freeze that can be held for 60 s."""
        defaults = {"kind": "freeze", "facts": {"expected_s": expected_s}} | ({"hold": "60s"} if holdable else {})
        self.send({"event": "begin", "id": change, "holdable": holdable, **defaults, **fields})

    def update(self, change: str = "change", *, expected_s: float) -> None:
        """Report a new estimate for a VM change."""
        self.send({"event": "update", "id": change, "facts": {"expected_s": expected_s}})

    def end(self, change: str = "change", *, outcome: ChangeOutcome = "done") -> None:
        """Report that a VM change has ended."""
        self.send({"event": "end", "id": change, "outcome": outcome})

    def send(self, event: dict[str, Any]) -> None:
        """Send one JSON line, as soon as the node has started the adapter's program."""
        relay = self._loop.wait_until("the node to run the program of its command adapter", lambda: self._relay)
        line = json.dumps(event)
        self._loop.transcript.note(f"adapter -> node: {line}")
        try:
            relay.sendall(f"{line}\n".encode())
        except OSError as error:
            raise Violation(f"the node does not read from its command adapter: {error}") from None

    def disconnect(self) -> None:
        """Close the connection to the adapter's program, which then exits."""
        if self._relay is not None:
            self._loop.discard(self._relay)
        self._relay, self._partial_line = None, b""

    def _accept(self) -> None:
        self.disconnect()
        self._relay = relay = self._listener.accept()[0]
        relay.settimeout(self._loop.timeout_s)
        relay.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._loop.watch(relay, lambda: self._read(relay))

    def _read(self, relay: socket.socket) -> None:
        data = b""
        with contextlib.suppress(OSError):
            data = relay.recv(_LINE_BYTES_MAX)
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        if len(self._partial_line) > _LINE_BYTES_MAX:
            raise Violation(f"the node wrote a line of more than {_LINE_BYTES_MAX} bytes to its command adapter")
        for line in lines:
            self._loop.transcript.note(f"node -> adapter: {line.decode(errors='backslashreplace')}")
            try:
                if msgspec.json.decode(line, type=dict).get("event") == "go":
                    self._deliver(msgspec.json.decode(line, type=Go))
            except (msgspec.MsgspecError, ValueError, RecursionError) as error:
                raise Violation(f"the node wrote an invalid line to its command adapter: {error}") from None
        if not data:
            self.disconnect()
