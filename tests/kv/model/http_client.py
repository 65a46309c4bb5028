"""The model's client of the HTTP port, with one connection for each command and each watch."""

import json
from typing import Any

import attrs

from tests.kv.model.client import Client
from tests.kv.model.nodes import Connection
from tests.kv.model.reference import KeyState, Mismatch
from tests.kv.model.subscription import Subscription
from txvbcast.wire.key_names import range_of
from txvbcast.wire.kv_operations import DeleteRangeOp, GrantLease, PutOp, RevokeLease

#: A missing key or lease, an aborted command, no quorum, and an unknown outcome.
EXPECTED_ERRORS = (404, 409, 503, 504)


def operation_of(step: Any) -> dict[str, Any]:
    if isinstance(step, PutOp):
        return {"put": step.key.decode(), "value": step.value.decode(), "lease": step.lease}
    return {"delete" if (step.key, step.end) == range_of(step.key) else "delete_prefix": step.key.decode()}


def request_of(command: Any) -> tuple[str, bytes | dict[str, Any]]:
    """Return the method and target, and the body, of the request for a command."""
    if isinstance(command, PutOp):
        return f"PUT /v1/kv/{command.key.decode()}" + f"?lease={command.lease}" * bool(command.lease), command.value
    if isinstance(command, DeleteRangeOp):
        operation = operation_of(command)
        if "delete" in operation:
            return f"DELETE /v1/kv/{command.key.decode()}", b""
        return "POST /v1/kv", {"then": [operation]}
    if isinstance(command, GrantLease):
        return "POST /v1/leases", {"lease": command.lease, "ttl_s": command.ttl_s}
    if isinstance(command, RevokeLease):
        return f"DELETE /v1/leases/{command.lease}", b""
    choice, *steps = command.steps
    conditions = [{"key": each.key.decode(), "relation": ">", "writes": each.operand} for each in choice.compares]
    operations = [operation_of(step) for step in steps]
    return "POST /v1/kv", {"if": conditions, "then": operations[: choice.then], "else": operations[choice.then :]}


def state_of(change: dict[str, Any]) -> KeyState:
    numbers = [change.get(name, 0) for name in ("create_revision", "writes", "lease")]
    return KeyState(change["key"].encode(), change["revision"], change.get("value", "").encode(), *numbers)


@attrs.define(eq=False)
class Exchange:
    """A request and its response. HTTP/1.0 is used, so that the body is not chunked and ends with the connection.

    :ivar status: the response's status, or 0 until its headers have arrived.
    :ivar data: the bytes that have arrived but have not been parsed.
    """

    connection: Connection
    status: int = 0
    data: bytes = b""

    def read(self, size_bytes: int) -> None:
        self.data += self.connection.exchange(size_bytes)
        if not self.status and b"\r\n\r\n" in self.data:
            head, self.data = self.data.split(b"\r\n\r\n", 1)
            self.status = int(head.split()[1])
        if self.status not in (0, 200, 201, *EXPECTED_ERRORS):
            raise Mismatch(f"unexpected error: {self.status} {self.data!r}")


class HttpClient(Client):
    port, unit = "http", "seq"

    def _connect(self) -> None:
        self._commands: dict[Exchange, tuple[Any, int]] = {}
        self._watches: dict[Subscription, Exchange] = {}

    def _disconnect(self) -> None:
        for exchange in (*self._commands, *self._watches.values()):
            exchange.connection.close()

    def _request(self, line: str, body: bytes = b"", header: str = "") -> Exchange:
        connection = self._open()
        connection.send(f"{line} HTTP/1.0\r\nHost: node\r\n{header}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        return Exchange(connection)

    def submit(self, command: Any) -> None:
        line, body = request_of(command)
        if isinstance(body, bytes):
            exchange = self._request(line, body)
        else:
            exchange = self._request(line, json.dumps(body).encode(), "Content-Type: application/json\r\n")
        self._commands[exchange] = command, len(self.reference.outcomes)

    def _watch(self, subscription: Subscription) -> None:
        subscription.part = []
        header = f"Last-Event-ID: {subscription.next - 1}\r\n" if subscription.next else ""
        line = f"GET /v1/kv?watch=1&prefix={subscription.prefix.decode()}"
        self._watches[subscription] = self._request(line, header=header)

    def _cancel(self, subscription: Subscription) -> None:
        self._watches.pop(subscription).connection.close()

    def poll(self) -> None:
        for exchange in tuple(self._commands):
            exchange.read(self.read_bytes)
            if exchange.connection.is_closed and self.node.running:
                self._on_response(exchange)
        for subscription, exchange in self._watches.items():
            exchange.read(self.read_bytes)
            if exchange.status == 200:
                *events, exchange.data = exchange.data.split(b"\n\n")
                for event in events:
                    self._on_event(subscription, dict(line.split(b": ", 1) for line in event.split(b"\n")))
        if not self.node.running or any(exchange.connection.is_closed for exchange in self._watches.values()):
            self.move()

    def _on_response(self, exchange: Exchange) -> None:
        command, since = self._commands.pop(exchange)
        exchange.connection.close()
        if exchange.status not in EXPECTED_ERRORS:
            document = json.loads(exchange.data)
            reported = {name: document[name] for name in ("seq", "revision", "succeeded") if name in document}
            self._acknowledged(command, since, **reported)

    def _on_event(self, subscription: Subscription, fields: dict[bytes, bytes]) -> None:
        if b"data" not in fields:
            subscription.next = subscription.next or int(fields[b"id"]) + 1
            subscription.on_progress(int(fields[b"id"]))
            return
        document = json.loads(fields[b"data"])
        if document["kind"] == "gap":
            subscription.on_gap(document["oldest"])
        elif document["kind"] == "change":
            subscription.on_events(document["seq"], [*map(state_of, document["changes"])], not document.get("more"))
            if b"id" in fields:
                subscription.on_progress(int(fields[b"id"]))
