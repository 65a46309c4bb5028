"""One of the two servers in a comparison."""

import time
from collections.abc import Sequence
from typing import Final, Protocol

import attrs

from tests.api.etcd.over_json import Response
from tests.api.etcd.requests import AwaitExpiry, Call, Document, OpenWatch, Request, SendWatch, Verbatim
from tests.api.etcd.translation import Translator
from tests.api.etcd.watching import Stream, Watch, WatchStream

_EVERYTHING = {"key": "AA==", "range_end": "AA=="}
#: The polling interval and the timeout when waiting for a lease to expire.
_POLL_INTERVAL_S = 0.05
_EXPIRY_MAX_S = 30.0
#: The result for a watch request that got no response.
MISSING: Final = "a response is missing"


class SetupFailed(Exception):
    """A request that prepares a server for a sequence has failed."""


class Connection(Protocol):
    """A connection that sends requests as JSON or over gRPC."""

    def send(self, path: str, body: Document) -> None:
        """Start a call. :meth:`receive` returns its response."""

    def send_verbatim(self, method: str, path: str, text: str) -> None:
        """Start a call with an arbitrary HTTP method and raw body."""

    def receive(self) -> Response:
        """Wait for the response to the last request."""

    def watch(self, bodies: Sequence[Document]) -> Stream:
        """Open a watch stream."""

    def close(self) -> None:
        """Close the connection."""


class Side:
    """A server under comparison, and its state in the current sequence.

    :ivar streams: the watch streams, by the number of the request that opened each.
    """

    def __init__(self, connection: Connection) -> None:
        self.streams: dict[int, WatchStream] = {}
        self._connection = connection
        self._translator = Translator(0)

    def begin(self) -> None:
        """Reset the server: remove all keys, leases and key history."""
        self.end()
        for lease in self.call("lease/leases", {}).get("leases", ()):
            self.call("lease/revoke", lease)
        self.call("kv/put", {"key": "AA=="})
        revision = self.call("kv/deleterange", _EVERYTHING)["header"]["revision"]
        self.call("kv/compaction", {"revision": revision, "physical": True})
        self._translator = Translator(int(revision))

    def end(self) -> None:
        """Close the streams."""
        for stream in self.streams.values():
            stream.close()
        self.streams.clear()

    def close(self) -> None:
        """Close all connections."""
        self.end()
        self._connection.close()

    def call(self, path: str, body: Document) -> Document:
        """Send a request that is not part of the sequence, and return its response.

        :raises SetupFailed: if the request fails.
        """
        self._connection.send(path, body)
        response = self._connection.receive()
        if response.is_error:
            raise SetupFailed(f"{path} {body} failed between two sequences: {response}")
        document: Document = response.document
        return document

    def send(self, request: Request) -> None:
        """Send a request. :meth:`receive` returns its response."""
        match request:
            case Call():
                self._connection.send(request.path, self._translator.to_server(request.body))
            case Verbatim():
                self._connection.send_verbatim(request.method, request.path, request.text)
            case OpenWatch():
                self._bodies = self._comparable(self._translator.to_server(request.bodies), [])
                stream = self._connection.watch(self._bodies)
                self.streams[request.number] = WatchStream(stream, self._translator)
            case SendWatch():
                opened = self.streams[request.stream]
                self._bodies = self._comparable(self._translator.to_server([request.body]), opened.watches)
                for body in self._bodies:
                    opened.send(body)

    def _comparable(self, bodies: list[Document], watches: Sequence[Watch]) -> list[Document]:
        """Leave out the progress requests that etcd may not answer.

        etcd drops them if the stream has no watch, or one that has not caught up. txvbcast answers as soon as it can.
        """
        new = [body["create_request"] for body in bodies if "create_request" in body]
        has_watch = any(watch.is_open for watch in watches) or any("range_end" not in body for body in new)
        if has_watch and not any("start_revision" in body for body in (*new, *(watch.body for watch in watches))):
            return bodies
        return [body for body in bodies if "progress_request" not in body]

    def receive(self, request: Request) -> Response | str | None:
        """Return the normalized response. For a watch request, return only :data:`MISSING` or None; see its log."""
        match request:
            case OpenWatch() | SendWatch():
                stream = self.streams[request.stream]
                stream.await_responses(self._bodies)
                return None if stream.is_complete else MISSING
            case AwaitExpiry():
                self._await_expiry(self._translator.to_server(request.key))
                return None
        response = self._connection.receive()
        if isinstance(request, Verbatim) and not request.compares_text:
            return _without_text(response)
        if _chooses_lease(request) and not response.is_error:
            self._translator.lease_granted(request.number, response.document)
        if isinstance(request, Call) and request.path == "kv/compaction" and not response.is_error:
            self._translator.compacted = int(self._translator.to_server(request.body["revision"]))
        if "leader" in response.document:
            self._translator.elected(request.number, response.document)
        return attrs.evolve(response, document=self._translator.from_server(response.document))

    def _await_expiry(self, key: str) -> None:
        until_s = time.monotonic() + _EXPIRY_MAX_S
        while "kvs" in self.call("kv/range", {"key": key}) and time.monotonic() < until_s:
            time.sleep(_POLL_INTERVAL_S)

    # --- watches ---

    def watched_keys(self) -> set[str]:
        """Return one key from the range of each open watch, in base64."""
        return {watch.key for stream in self.streams.values() for watch in stream.watches if watch.is_open}

    def change(self, keys: Sequence[str]) -> None:
        """Put and delete these keys, so that each watch has a final event for :meth:`wait_for_events` to await."""
        puts = [{"request_put": {"key": key}} for key in keys]
        deletions = [{"request_delete_range": {"key": key}} for key in keys]
        responses = [self.call("kv/txn", {"success": operations}) for operations in (puts, deletions)]
        self._changed_at = [int(response["header"]["revision"]) for response in responses]
        self._translator.newest = self._changed_at[-1]

    def wait_for_events(self) -> None:
        """Wait until all watch events have arrived."""
        for stream in self.streams.values():
            stream.wait_for_events(*self._changed_at)


def _chooses_lease(request: Request) -> bool:
    """Return whether the request lets the server choose the ID of a new lease."""
    return isinstance(request, Call) and request.path == "lease/grant" and "ID" not in request.body


def _without_text(response: Response) -> Response:
    """Return the response with its error text masked."""
    document = response.document
    if isinstance(document, dict):
        document = {name: "some text" if isinstance(value, str) else value for name, value in document.items()}
    return attrs.evolve(response, document=document)
